"""Skip what needs a feature that this operating system lacks, and name the feature."""

import platform
import sys

import pytest

IS_WINDOWS = sys.platform == "win32"
IS_LINUX = sys.platform == "linux"


def needs_posix(feature):
    """A mark for tests that use a ``feature`` that Windows lacks."""
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows lacks {feature}")


def needs_linux(feature):
    """A mark for tests that use a ``feature`` that only Linux has."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"{platform.system()} lacks {feature}")


def require_posix(feature):
    """Like ``needs_posix``, within a test, a helper or a module."""
    if IS_WINDOWS:
        pytest.skip(f"Windows lacks {feature}", allow_module_level=True)


def require_linux(feature):
    """Like ``needs_linux``, within a test, a helper or a module."""
    if not IS_LINUX:
        pytest.skip(f"{platform.system()} lacks {feature}", allow_module_level=True)
