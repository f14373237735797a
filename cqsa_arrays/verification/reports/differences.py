"""The differences of elements, of which all checks make their errors."""

from __future__ import annotations

import math

import numpy as np

from .error_report import Index


def differences(got: np.ndarray, expected: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the absolute differences, and the mismatches, whose difference is inf.

    Two elements mismatch if they are neither both finite, nor the same NaN or infinity.
    """
    alike = (got == expected) | (np.isnan(got) & np.isnan(expected))
    mismatch = ~alike & ~(np.isfinite(got) & np.isfinite(expected))
    with np.errstate(invalid="ignore", over="ignore"):  # inf - inf, replaced here; a difference beyond float64 is inf
        difference = np.where(alike, 0.0, np.abs(got - expected))
    return np.where(mismatch, np.inf, difference), mismatch


def are_long_integers(got: np.ndarray, expected: np.ndarray) -> bool:
    """Whether both arrays hold integers, and float64 may round those of one."""
    return got.dtype.kind in "iu" and expected.dtype.kind in "iu" and 8 in (got.itemsize, expected.itemsize)


def stored_differences(got: np.ndarray, expected: np.ndarray) -> np.ndarray:
    """Return the absolute ``differences`` of arrays of any real types. Integers are subtracted before any rounding.

    >>> stored_differences(np.array([2**62 + 1, -(2**63)]), np.array([2**62, 2**63], "u8")).tolist() == [1, 2**64]
    True
    """
    if not are_long_integers(got, expected):
        return differences(got.astype(np.float64), expected.astype(np.float64))[0]
    got_high, got_low = _halves(got)
    expected_high, expected_low = _halves(expected)
    return np.abs((got_high - expected_high) * 2.0**32 + (got_low - expected_low))


def _halves(integers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the upper and the lower 32 bits in float64."""
    wide = integers.astype(f"{integers.dtype.kind}8")
    return (wide >> 32).astype(np.float64), (wide & 0xFFFFFFFF).astype(np.float64)


def ratio(error: float, size: float) -> float:
    """Return the relative error: absolute if the reference is 0; NaN, which fails, if its norm overflows float64."""
    if size == 0:
        return error
    return error / size if math.isfinite(size) else math.nan


def argmax(values: np.ndarray) -> Index:
    """Return the index of the largest element."""
    return tuple(int(i) for i in np.unravel_index(np.argmax(values), values.shape))
