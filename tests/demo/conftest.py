"""Set-up of the tests of the demonstration."""

import pytest


@pytest.fixture(scope="module", autouse=True)
def two_processors():
    """Each thread takes memory, so the small budgets of these tests would not fit a machine with many processors."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqsa_arrays.calls.arguments.processors", lambda: 2)
        yield
