"""Count the times of all parts from one origin. xarray gives each file its own. Does no input or output."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction

from ..metadata.encoding import Encoding
from ..metadata.times import TimeUnit
from ..stored_array import StoredArray

# A larger shift would leave 64 bits no room for the times of the part.
MAX_SHIFT = 2**62


def shared_time_unit(parts: Sequence[StoredArray]) -> TimeUnit | None:
    """Return the unit of the first of ``parts``, if all have dates in it but for their origins, which differ."""
    units = [part.time_unit for part in parts if part.time_unit is not None and part.time_unit.origin]
    if len(units) < len(parts):
        return None
    first = units[0]
    if not all(unit.has_scale_of(first) for unit in units):
        return None
    largest_shift = max(abs(_shift(unit, first)) for unit in units)
    return first if 0 < largest_shift <= MAX_SHIFT else None


def counted_from(part: StoredArray, origin: TimeUnit | None) -> StoredArray:
    """Return ``part`` with its times counted from the origin of that unit; for None, from its own."""
    shift = Fraction(0) if origin is None or part.time_unit is None else _shift(part.time_unit, origin)
    if part.encoding is None and not shift:
        return part
    encoding = part.encoding or Encoding(part.dtype, part.dtype, part.dtype)
    return replace(part, encoding=encoding.with_time_shift(int(shift) if shift.denominator == 1 else float(shift)))


def _shift(unit: TimeUnit, origin: TimeUnit) -> Fraction:
    """Return the number of steps from the origin of ``origin`` to that of ``unit``."""
    return Fraction(unit.origin_ns - origin.origin_ns, unit.step_ns)
