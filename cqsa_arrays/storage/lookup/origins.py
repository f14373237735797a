"""Count the times of all parts from one origin. xarray gives each file its own. Does no input or output."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction

from ...system.errors import ArgumentError
from ..metadata.encoding import Encoding
from ..metadata.times import GREGORIAN, TimeUnit
from ..metadata.unit_names import CALENDAR
from ..sources.stored_array import StoredArray

# A larger shift would leave 64 bits no room for the times of the part.
MAX_SHIFT = 2**62


def shared_time_unit(parts: Sequence[StoredArray], argument: str) -> TimeUnit | None:
    """Return the unit of the first of ``parts``, if they have dates in several units that can be counted in it.

    Raises ArgumentError for a part whose step or calendar is not that of most.
    """
    units = [part.time_unit for part in parts if part.time_unit is not None and part.time_unit.origin]
    if len(units) < len(parts) or len({unit._replace(origin="") for unit in units}) == 1:
        return None
    scales = [(unit.step_ns, unit.calendar) for unit in units]
    [(usual, _)] = Counter(scales).most_common(1)
    for part, scale in zip(parts, scales, strict=True):
        if scale != usual:
            raise _scale_error(part, parts[scales.index(usual)], argument)
    largest_shift = max(abs(_shift(unit, units[0])) for unit in units)
    return units[0] if largest_shift <= MAX_SHIFT else None


def _scale_error(part: StoredArray, model: StoredArray, argument: str) -> ArgumentError:
    found = f"the unit {part.units!r}"
    expected = f"the step and calendar of {model.units!r}, as {model.place} has"
    sentence = f"it has the unit {part.units!r}, but {model.place} has {model.units!r}. Only their origins may differ"
    subject = f"{argument}, part {part.place}"
    return ArgumentError(subject, found, expected, conversion_advice(part, model), sentence=sentence)


def conversion_advice(part: StoredArray, model: StoredArray) -> str:
    """Return how to give ``part`` the units of ``model``."""
    unit = part.time_unit
    wanted = model.time_unit
    if unit is None or wanted is None or not (unit.origin and wanted.origin):
        return "Convert that part, or leave it out."
    text, _, _ = str(model.units).partition(CALENDAR)
    encoding = {part.short_name: {"units": text, "dtype": "float64"}}
    if unit.calendar == wanted.calendar:
        return f"Open that part with xarray, and save it again with encoding={encoding}."
    calendar = "standard" if wanted.calendar == GREGORIAN else wanted.calendar
    return (
        f"Open that part with xarray, apply convert_calendar({calendar!r}, align_on='date'), and save it again with"
        f" encoding={encoding}."
    )


def counted_from(part: StoredArray, origin: TimeUnit | None) -> StoredArray:
    """Return ``part`` with its times counted from the origin of that unit; for None, from its own."""
    shift = Fraction(0) if origin is None or part.time_unit is None else _shift(part.time_unit, origin)
    encoding = part.encoding or Encoding(part.dtype, part.dtype, part.dtype)
    # Beside the shifted parts, which are int64, uint64 would be promoted to floats.
    is_signed_time = origin is not None and encoding.number_dtype.name == "uint64"
    if part.encoding is None and not (shift or is_signed_time):
        return part
    encoding = replace(encoding, is_signed_time=is_signed_time)
    return replace(part, encoding=encoding.with_time_shift(int(shift) if shift.denominator == 1 else float(shift)))


def _shift(unit: TimeUnit, origin: TimeUnit) -> Fraction:
    """Return the number of steps from the origin of ``origin`` to that of ``unit``."""
    return Fraction(unit.origin_ns - origin.origin_ns, unit.step_ns)
