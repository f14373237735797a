"""The fixtures that all tests of the engine use."""

from support.engine_fixtures import own_threads, two_processors  # noqa: F401
