"""Fixtures that make tests independent of the machine, and of the tests before them. Importing them applies them."""

import pytest

from support.our_threads import only_new_threads


@pytest.fixture(autouse=True)
def two_processors(monkeypatch):
    """Plans and their least budgets depend on the number of threads."""
    monkeypatch.setattr("cqsa_arrays.calls.arguments.processors", lambda: 2)


@pytest.fixture(autouse=True)
def own_threads():
    with only_new_threads():
        yield
