"""Warn of cells that are too large for the type to which they are rounded."""

from __future__ import annotations

import logging
from functools import cache

import ml_dtypes
import numpy as np

from ..base.dtypes import dtype_name

logger = logging.getLogger("cqsa_arrays")


@cache
def largest_number(dtype: np.dtype) -> float:
    """Return the largest finite number of a type of floats, integers or booleans."""
    if dtype.kind == "b":
        return 1.0
    return float(np.iinfo(dtype).max if dtype.kind in "iu" else ml_dtypes.finfo(dtype.type).max)


def overflows(numbers: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Return which finite ``numbers`` become infinite in ``dtype``."""
    with np.errstate(over="ignore", invalid="ignore"):
        return np.isinf(numbers.astype(dtype)) & np.isfinite(numbers)


class OverflowWatch:
    """Logs one warning, for the first cell that overflows in ``dtype``."""

    def __init__(self, dtype: np.dtype) -> None:
        self._dtype = dtype
        self._largest = largest_number(dtype)
        self._has_warned = False

    def check(self, elements: np.ndarray) -> None:
        if self._has_warned or largest_number(elements.dtype) <= self._largest:
            return
        with np.errstate(invalid="ignore"):  # signaling NaN
            least = float(np.fmin.reduce(elements, axis=None))
            greatest = float(np.fmax.reduce(elements, axis=None))
        if -self._largest <= least and greatest <= self._largest:
            return
        too_large = elements[overflows(elements, self._dtype)]
        if too_large.size:
            self._has_warned = True
            logger.warning(
                "patches have cells such as %g, which overflow to infinity in %s, whose largest number is %g. Choose a"
                " wider dtype", float(too_large[0]), dtype_name(self._dtype), self._largest,
            )  # fmt: skip
