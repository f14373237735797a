"""These tests use the real compiler and libraries, and need no GPU. CI runs them with several versions of CUDA."""

import pytest
from support import nvrtc


@pytest.fixture(autouse=True)
def expected_compiler(request):
    """With ``--nvrtc``, an environment that has got another version fails."""
    expected = request.config.getoption("--nvrtc")
    if expected is not None:
        assert nvrtc.version() == expected
