"""Find cells that are too large for the type to which they are rounded."""

from __future__ import annotations

import logging
from functools import cache

import ml_dtypes
import numpy as np

from ...system.errors import ArgumentError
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


def _first_overflow(elements: np.ndarray, dtype: np.dtype) -> str:
    """Describe the first of the ``elements`` that overflows in ``dtype``; return "" if none does."""
    largest = largest_number(dtype)
    if largest_number(elements.dtype) <= largest:
        return ""
    with np.errstate(invalid="ignore"):  # signaling NaN
        least = float(np.fmin.reduce(elements, axis=None))
        greatest = float(np.fmax.reduce(elements, axis=None))
    if -largest <= least and greatest <= largest:
        return ""
    too_large = elements[overflows(elements, dtype)]
    if not too_large.size:
        return ""
    cells = f"cells such as {float(too_large[0]):g}"
    return f"{cells}, which overflow to infinity in {dtype_name(dtype)}, whose largest number is {largest:g}"


def refuse_overflow(dtype: np.dtype, elements: np.ndarray) -> None:
    """Raise ArgumentError if one of the ``elements`` overflows in ``dtype``."""
    found = _first_overflow(elements, dtype)
    if found:
        raise ArgumentError("patches", found, "cells that fit", "Choose a wider dtype.", sentence=f"they have {found}")


class OverflowWatch:
    """Logs one warning for values that overflow in the ``dtype`` of the result. Their means may still fit."""

    def __init__(self, dtype: np.dtype) -> None:
        self._dtype = dtype
        self._has_warned = False

    def check(self, elements: np.ndarray) -> None:
        found = "" if self._has_warned else _first_overflow(elements, self._dtype)
        if found:
            self._has_warned = True
            logger.warning("patches have %s. Choose a wider dtype", found)
