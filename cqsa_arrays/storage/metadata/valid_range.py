"""The valid range of a coordinate. It is not applied, but an output states it, so that readers find the same gaps.

Labels are unpacked, and may get another type or unit of time. Their limits have to change with them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from fractions import Fraction
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from ...system.errors import ArgumentError
from .conventions import CF_SCALING, normalize
from .encoding import Encoding, Undecoded, encoding_of, stored_limits
from .times import TimeUnit

_RANGE = "validrange"
_NAMES = ("validmin", "validmax", _RANGE)
_OPPOSITES = {"min": "max", "max": "min", "Min": "Max", "Max": "Min", "MIN": "MAX", "MAX": "MIN"}
# Times in floats are rounded when they are converted, by less than this share of their size and one microsecond.
_ROUNDING = Fraction(1, 1 << 50)
_MICROSECOND_NS = 1000


class Limit(NamedTuple):
    """The least or the greatest valid label, and the name of the ``attribute`` that gives it."""

    attribute: str
    is_upper: bool
    value: float | Fraction

    def including(self, label: float | Fraction) -> Limit:
        """Return it moved as far as it must be for ``label`` to be valid."""
        return self._replace(value=max(self.value, label) if self.is_upper else min(self.value, label))

    def as_type(self, dtype: np.dtype) -> Any:
        """Return the finite number of ``dtype`` that is the limit for labels of that type.

        >>> int(Limit("valid_max", True, 2.5).as_type(np.dtype("i1")))
        2
        """
        if dtype.kind == "f":
            largest = float(np.finfo(dtype).max)
            return dtype.type(float(min(max(self.value, -largest), largest)))
        inside = min(max(self.value, np.iinfo(dtype).min), np.iinfo(dtype).max)
        return dtype.type(math.floor(inside) if self.is_upper else math.ceil(inside))


def decoded_limits(attributes: Mapping[str, Any], encoding: Encoding | None) -> tuple[Limit, ...]:
    """Return the limits that the ``attributes`` of a variable with this ``encoding`` give to its values."""
    if encoding is None:  # no attribute has any effect
        return ()
    limits = []
    for name, value in range_attributes(attributes).items():
        _, low, high = stored_limits(name, value, encoding)
        if normalize(name) != "validmax":
            limits.append(unpacked_limit(Limit(name, False, low), encoding))
        if normalize(name) != "validmin":
            limits.append(unpacked_limit(Limit(name, True, high), encoding))
    return tuple(limits)


def range_attributes(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that give a valid range in numbers. netCDF4 ignores the others too."""
    ranges = {}
    for name, value in attributes.items():
        if normalize(name) not in _NAMES:
            continue
        numbers = np.ravel(value)
        is_complete = numbers.size == 2 if normalize(name) == _RANGE else numbers.size > 0
        if is_complete and numbers.dtype.kind in "iuf" and not np.isnan(numbers).any():
            ranges[name] = value
    return ranges


def unpacked_limit(limit: Limit, encoding: Encoding) -> Limit:
    """Decode a ``limit`` of stored numbers with the arithmetic of the labels, so that one that equals it still does."""
    number = np.array([limit.as_type(encoding.number_dtype)])
    value = number.astype(encoding.dtype)
    replace(encoding, fills=(), limits=()).decode(number, value, "")
    label = np.nan_to_num(value).item()  # finite, even if unpacking has overflowed
    if encoding.scale is None or encoding.scale > 0:
        return limit._replace(value=label)
    name = limit.attribute
    return Limit(name[:-3] + _OPPOSITES.get(name[-3:], name[-3:]), not limit.is_upper, label)


class StatedRange(NamedTuple):
    """The stored ``dtype`` of a variable of xarray, and the ``attributes`` that give its valid range a meaning.

    Each attribute has its name, type and items. That makes the key of a cache: decoding takes a third of a small call.
    """

    dtype: np.dtype
    attributes: tuple[tuple[str, np.dtype, tuple[Any, ...]], ...]

    @staticmethod
    def of(variable: Any, applied: Iterable[str]) -> StatedRange | None:
        """Return that of ``variable``, with these attributes that xarray has ``applied``; None without a range."""
        attributes = range_attributes(variable.attrs)
        dtype = np.dtype(variable.encoding.get("dtype", variable.dtype)) if attributes else None
        if dtype is None or dtype.kind not in "iuf":
            return None
        attributes |= {name: variable.encoding[name] for name in applied if name in variable.encoding}
        arrays = {name: np.ravel(value) for name, value in attributes.items() if value is not None}
        return StatedRange(dtype, tuple((name, own.dtype, tuple(own.tolist())) for name, own in arrays.items()))

    def arrays(self) -> dict[str, np.ndarray]:
        return {name: np.array(items, dtype) for name, dtype, items in self.attributes}

    def encoding(self) -> Encoding | None:
        """Return the encoding of the stored numbers; None if the range has no effect, or its meaning is in doubt."""
        try:
            return encoding_of(Undecoded(self.arrays(), self.dtype), self.dtype, "")
        except ArgumentError:  # xarray has decoded the numbers all the same
            return None


def xarray_limits(variable: Any) -> tuple[Limit, ...]:
    """Return the limits of a variable of xarray, which unpacks its values, but not its valid range."""
    stated = StatedRange.of(variable, CF_SCALING)
    return () if stated is None else _limits_of(stated)


@lru_cache(maxsize=64)
def _limits_of(stated: StatedRange) -> tuple[Limit, ...]:
    return decoded_limits(stated.arrays(), stated.encoding())


def rebased_limits(limits: Iterable[Limit], unit: TimeUnit, target: TimeUnit) -> tuple[Limit, ...]:
    """Return the ``limits`` of times of ``unit`` in the unit ``target``."""
    if (unit.step_ns, unit.origin_ns) == (target.step_ns, target.origin_ns):
        return tuple(limits)
    return tuple(_rebased(limit, unit, target) for limit in limits)


def _rebased(limit: Limit, unit: TimeUnit, target: TimeUnit) -> Limit:
    span_ns = Fraction(limit.value) * unit.step_ns
    shift_ns = unit.origin_ns - target.origin_ns
    time_ns = span_ns + shift_ns
    if isinstance(limit.value, float):  # a label that equals the limit must stay valid, however it is rounded
        margin_ns = (abs(span_ns) + abs(shift_ns)) * _ROUNDING + _MICROSECOND_NS
        time_ns += margin_ns if limit.is_upper else -margin_ns
    return limit._replace(value=time_ns / target.step_ns)


def limit_attributes(limits: Iterable[Limit], dtype: np.dtype) -> dict[str, np.ndarray]:
    """Return the attributes that state ``limits``. netCDF4 applies them only if they have the labels' ``dtype``."""
    if dtype.kind not in "iuf":
        return {}
    numbers: dict[str, list[Any]] = {}
    for limit in sorted(limits, key=lambda limit: limit.is_upper):
        numbers.setdefault(limit.attribute, []).append(limit.as_type(dtype))
    return {name: np.array(own, dtype).squeeze() for name, own in numbers.items()}
