"""Read the numbers that describe a mask or a bias: single ones, and arrays of any library or from a file."""

from __future__ import annotations

from decimal import Decimal
from numbers import Integral, Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ..base.dtype_advice import dtype_advice
from ..kinds.describe import describe_argument
from ..metadata.advice import number_advice


def as_whole(value: Any, argument: str, allowed: Range, remedy: str) -> int:
    """Return ``value`` as an int. Raises ArgumentError unless it is a whole number in ``allowed``."""
    is_integer = type(value) is int or (isinstance(value, Integral) and not isinstance(value, (bool, np.timedelta64)))
    if is_integer and allowed.start <= int(value) < allowed.stop:
        return int(value)
    power = f"2**{(allowed.stop - 1).bit_length() - 1}"
    least = f"-{power}" if allowed.start < 0 else str(allowed.start)
    remedy = f"{number_advice(value, argument, int)} {remedy}".lstrip()
    raise ArgumentError(argument, repr(value), f"a whole number from {least} to {power}", remedy)


def as_integers(values: Any, argument: str, remedy: str) -> NDArray[np.int64]:
    """Return ``values`` as int64: a list, an array of any library, an h5py dataset, or one named "file.h5:/ids".

    Raises ArgumentError, naming ``argument`` and the ``remedy``, unless they are integers; StorageError if the file
    cannot be read.

    >>> as_integers([0, 0, 1], "query_ids", "")
    array([0, 0, 1])
    """
    is_plain = type(values) is np.ndarray and values.dtype.kind == "i"  # as the lengths in each step of a decoder
    array = values if is_plain else describe_argument(values, argument).values()
    check_integers(array, argument, remedy)
    return array.astype(np.int64)


def check_integers(array: np.ndarray, argument: str, remedy: str) -> None:
    """Raise ArgumentError unless ``array`` has integers that int64 can hold."""
    if array.dtype.kind not in "iu":
        raise ArgumentError(argument, _described(array), "integers", remedy)
    if array.dtype.kind == "u" and array.size and int(array.max()) > np.iinfo(np.int64).max:
        raise ArgumentError(argument, f"integers up to {array.max()}", "integers that int64 can hold", remedy)


def as_floats(values: Any, argument: str, largest: float) -> NDArray[np.float64]:
    """Return ``values``, given as for `as_integers`, as float64.

    Raises ArgumentError unless they are real numbers from ``-largest`` to ``largest``.

    >>> as_floats([1, 0.5], "slopes", 10.0)
    array([1. , 0.5])
    """
    array = (
        _real_number(values) if isinstance(values, (Real, Decimal)) else describe_argument(values, argument).values()
    )
    if array.dtype.kind not in "iuf" and array.dtype.name != "bfloat16":
        remedy = dtype_advice(array.dtype, argument) if array.dtype != bool else ""
        raise ArgumentError(argument, _described(array), "real numbers", remedy)
    floats = array.astype(np.float64)
    if not (np.abs(floats) <= largest).all():  # NaN, too
        worst = floats[~(np.abs(floats) <= largest)][0]
        if np.isnan(worst):
            remedy = "It may come from missing data: compute it with np.nanmean, np.nanstd or their relatives."
            raise ArgumentError(argument, worst, "numbers", remedy, sentence="it contains NaN")
        remedy = "To hide keys, use a mask." if worst == -np.inf else ""
        raise ArgumentError(argument, worst, f"numbers from -{largest:g} to {largest:g}", remedy)
    return floats


def _real_number(value: Any) -> np.ndarray:
    """Return a number as an array. NumPy would keep fractions and large integers as objects."""
    number = np.asarray(value)
    if number.dtype != object:
        return number
    try:
        return np.asarray(float(value))
    except OverflowError:
        return np.asarray(np.inf if value > 0 else -np.inf)


def _described(array: np.ndarray) -> str:
    return f"an array of {array.dtype}" if array.ndim else repr(array.item())
