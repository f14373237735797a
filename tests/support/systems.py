"""Skip what needs a feature that this operating system lacks, and name the feature."""

import platform
import sys

import pytest
from llvmlite import binding

IS_WINDOWS = sys.platform == "win32"
IS_LINUX = sys.platform == "linux"


def needs_posix(feature):
    """A mark for tests that use a ``feature`` that Windows lacks."""
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows lacks {feature}")


def needs_linux(feature):
    """A mark for tests that use a ``feature`` that only Linux has."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"{platform.system()} lacks {feature}")


def has_wide_long_double():
    """Whether long double is wider than float64. It is not on Windows, nor on Apple silicon."""
    import numpy as np  # only now: conftest.py sets the threads of BLAS after it has imported this module

    return np.finfo(np.longdouble).nmant > np.finfo(np.float64).nmant


def needs_wide_long_double():
    return pytest.mark.skipif(not has_wide_long_double(), reason="long double is float64 here")


def processor_features():
    """Whether this processor has each feature that LLVM knows; empty on Apple silicon, where LLVM cannot tell."""
    try:
        return dict(binding.get_host_cpu_features())
    except RuntimeError:
        return {}


def require_posix(feature):
    """Like ``needs_posix``, within a test, a helper or a module."""
    if IS_WINDOWS:
        pytest.skip(f"Windows lacks {feature}", allow_module_level=True)


def require_linux(feature):
    """Like ``needs_linux``, within a test, a helper or a module."""
    if not IS_LINUX:
        pytest.skip(f"{platform.system()} lacks {feature}", allow_module_level=True)
