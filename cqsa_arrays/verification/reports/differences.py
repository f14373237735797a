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


def ratio(error: float, size: float) -> float:
    """Return the relative error: absolute if the reference is 0; NaN, which fails, if its norm overflows float64."""
    if size == 0:
        return error
    return error / size if math.isfinite(size) else math.nan


def argmax(values: np.ndarray) -> Index:
    """Return the index of the largest element."""
    return tuple(int(i) for i in np.unravel_index(np.argmax(values), values.shape))
