"""The numbers of a variable of xarray that lie outside its valid range, however that is read.

The CF conventions state the range of a packed variable in stored numbers, with their type. But xarray keeps the range
when it packs a variable, so one of another type may be in either unit.
"""

from __future__ import annotations

import math
from functools import lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from .conventions import CF_MISSING, CF_SCALING
from .doubts import Doubt
from .encoding import Encoding, Limits, states_unpacked_limits, stored_limits
from .valid_range import Limit, StatedRange, range_attributes, unpacked_limit

# An infinite limit has become the largest number of its type.
_NO_LIMIT = float(np.finfo(np.float32).max)


class _Interval(NamedTuple):
    low: float
    high: float


def range_doubts(variable: Any, *, is_mask: bool) -> list[Doubt]:
    """Return the numbers outside the valid range. In a mask, a 0 hides its key, whether it is a gap or a flag."""
    stated = StatedRange.of(variable, CF_SCALING + CF_MISSING)
    return [] if stated is None else list(_doubts_of(stated, is_mask))


@lru_cache(maxsize=64)
def _doubts_of(stated: StatedRange, is_mask: bool) -> tuple[Doubt, ...]:
    encoding = stated.encoding()
    if encoding is None:
        return ()
    doubts = []
    for name, value in range_attributes(stated.arrays()).items():
        valid = [_as_shown(limits, encoding) for limits in _readings(name, value, encoding)]
        if is_mask:
            valid = [_Interval(min(low, 0), max(high, 0)) for low, high in valid]
        doubts += _outside(name, valid)
    return tuple(doubts)


def _readings(name: str, value: np.ndarray, encoding: Encoding) -> list[Limits]:
    """Return the stored numbers that the attribute ``name`` allows, for each unit in which it may be meant."""
    readings = []
    if not states_unpacked_limits(value, encoding) or _are_integers_of(value, encoding.number_dtype):
        readings.append(stored_limits(name, value, encoding, is_unpacked=False))
    has_stored_type = value.dtype.name in (encoding.stored_dtype.name, encoding.number_dtype.name)
    if encoding.is_packed and not has_stored_type:
        readings.append(stored_limits(name, value, encoding, is_unpacked=True))
    return readings


def _are_integers_of(floats: np.ndarray, dtype: np.dtype) -> bool:
    bounds = np.iinfo(dtype)
    return all(number.is_integer() and bounds.min <= number <= bounds.max for number in floats.tolist())


def _as_shown(limits: Limits, encoding: Encoding) -> _Interval:
    """Return the values that ``limits`` allow. A limit does not count if it leaves out nothing but fill values.

    Variables that are joined keep the encoding of the first, although each may have had its own scale and offset.
    """
    shown = {False: -math.inf, True: math.inf}
    for limit in (Limit("", False, limits.low), Limit("", True, limits.high)):
        if _leaves_out_numbers(limit, encoding):
            unpacked = unpacked_limit(limit, encoding)
            shown[unpacked.is_upper] = float(unpacked.value)
    return _Interval(low=shown[False], high=shown[True])


def _leaves_out_numbers(limit: Limit, encoding: Encoding) -> bool:
    """Whether the stored type has numbers beyond ``limit`` that are no declared fill values."""
    dtype = encoding.number_dtype
    if dtype.kind == "f":
        return math.isfinite(limit.value)
    last = int(limit.as_type(dtype))
    beyond = range(last + 1, np.iinfo(dtype).max + 1) if limit.is_upper else range(np.iinfo(dtype).min, last)
    fills = {fill.number for fill in encoding.fills if fill.attribute in CF_MISSING}
    return any(number not in fills for number in beyond)


def _outside(name: str, valid: list[_Interval]) -> list[Doubt]:
    """Return the numbers that lie in neither of at most two intervals."""
    low = min(interval.low for interval in valid)
    high = max(interval.high for interval in valid)
    doubts = [Doubt(name, low, "<"), Doubt(name, high, ">")]
    for lower, upper in pairwise(sorted(valid)):
        if lower.high < upper.low:
            doubts.append(Doubt(name, lower.high, ">", end=upper.low))
    return [doubt for doubt in doubts if abs(doubt.number) < _NO_LIMIT]
