"""Give a coordinate a type that netCDF and Zarr have, with the attributes from which xarray restores its own."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from .conventions import changes_values
from .coordinate_variable import TEXT, GridMapping, UnfitCoordinateError, Variable, plain_value
from .times import DAY_NS, GREGORIAN, NOT_A_TIME, STEPS_NS, TimeUnit, counts_time, longest_step_ns, time_unit
from .valid_range import rebased_limits

# Attributes that belong to the input's file, or that name its variables. ``link_attributes`` restores some.
_NOT_COPIED = {
    "CLASS", "NAME", "DIMENSION_LIST", "DIMENSION_LABELS", "REFERENCE_LIST", "coordinates", "bounds", "climatology",
    "formula_terms", "ancillary_variables", "grid_mapping", "actual_range", "compress", "sample_dimension",
    "instance_dimension", "cell_measures", "geometry", "nodes", "coordinate_interpolation", "quantization", "mesh",
    "location_index_set", "layout", "cqsa_layout",
}  # fmt: skip
_TICKS_NS = dict(zip(("D", "h", "m", "s", "ms", "us", "ns"), STEPS_NS.values(), strict=True))
_EPOCH = "1970-01-01"
_MAX_ATTRIBUTE_NAME_BYTES = 255  # netCDF cannot open a file with longer names


def storable(variable: Variable, encoding: Mapping[str, Any]) -> Variable:
    """Return ``variable`` with numbers or texts, and with plain attributes. Raises CqsaError.

    ``encoding`` may have the ``units`` and ``calendar`` with which its dates were stored before.
    """
    variable = replace(variable, attributes=_plain_attributes(variable.attributes))
    dtype = variable.dtype
    if dtype.kind in "iu" or dtype.name in ("float32", "float64"):
        return variable.mapped(np.asarray, dtype.name)  # in this machine's byte order
    if dtype.name in ("float16", "bfloat16"):
        return variable.mapped(np.asarray, np.float32)
    if dtype.kind == "b":
        return _with_attribute(variable.mapped(np.asarray, np.int8), "dtype", "bool")
    if dtype.kind in "mM":
        return _of_numpy_times(variable, encoding)
    if dtype.kind not in "OSUT":
        raise UnfitCoordinateError(f"it has the type {dtype}")
    first = variable.read((slice(0, 1),) * len(variable.shape)).item()
    cftime = sys.modules.get("cftime")
    if cftime is not None and isinstance(first, cftime.datetime):
        return _of_calendar_dates(variable, first.calendar, encoding)
    _text(first)  # raises for other objects
    return variable.mapped(_texts, TEXT)


def with_readable_gaps(variable: Variable) -> Variable:
    """Return ``variable`` with NaN for missing times, unless xarray reads NOT_A_TIME as such. Raises CqsaError.

    xarray decodes the dates that NumPy cannot hold with cftime, for which that number is an error, and which shows
    the origin for NaN. Such dates are not stored.
    """
    if not counts_time(variable.attributes) or variable.dtype.name not in ("int64", "float32", "float64"):
        return variable
    has_gaps = False
    extremes = [0]  # the origin must be a date of NumPy too
    for key in variable.blocks():
        block = variable.read(key)
        is_time = np.isfinite(block) & (block != NOT_A_TIME)
        has_gaps = has_gaps or not is_time.all()
        extremes += [int(block.min(initial=0, where=is_time)), int(block.max(initial=0, where=is_time))]
    if not has_gaps or _is_numpy_time(variable.attributes, extremes):
        return variable
    if " since " in variable.attributes["units"] and not isinstance(variable.role, GridMapping):
        raise UnfitCoordinateError("it has missing dates, and in its calendar or range xarray would show wrong ones")
    return variable if variable.dtype.kind == "f" else variable.mapped(with_nan_for_missing_times, np.float64)


def _is_numpy_time(attributes: Mapping[str, Any], extremes: Sequence[int]) -> bool:
    """Whether xarray decodes times with these ``attributes`` and ``extremes`` to NumPy's dates or durations."""
    unit = time_unit(attributes)
    if unit is None:
        return False
    if not unit.origin:
        return "timedelta64" in str(attributes.get("dtype"))
    step, _, _ = attributes["units"].partition(" since ")
    plural_step = step.lower().removesuffix("s") + "s"
    if plural_step not in STEPS_NS or unit.calendar != GREGORIAN:
        return False
    limit_ns = -NOT_A_TIME  # of datetime64[ns] and timedelta64[ns]
    spans_ns = [steps * unit.step_ns for steps in extremes]
    dates_ns = [unit.origin_ns + span_ns for span_ns in spans_ns]
    return all(abs(time_ns) < limit_ns for time_ns in spans_ns + dates_ns)


def with_nan_for_missing_times(times: np.ndarray) -> np.ndarray:
    """Convert int64 ``times`` to floats, with NaN for NOT_A_TIME. Return other types unchanged."""
    if times.dtype != np.int64:
        return times
    return np.where(times == NOT_A_TIME, np.nan, times)


def _with_attribute(variable: Variable, name: str, value: str) -> Variable:
    return replace(variable, attributes={**variable.attributes, name: value})


def _texts(labels: np.ndarray) -> Any:
    objects = labels.astype(object)  # a function of objects does not take NumPy's StringDType
    return np.frompyfunc(_text, 1, 1)(objects)


def _text(label: object) -> str:
    if isinstance(label, bytes):
        label = label.decode(errors="surrogateescape")  # other encodings than UTF-8 are refused below
    if not isinstance(label, str) or not _is_storable_text(label):
        raise UnfitCoordinateError(f"a file cannot hold its label {label!a:.60}")
    return str(label)


def _is_storable_text(text: str) -> bool:
    """HDF5 has no texts with null characters, and UTF-8 no surrogates."""
    return "\0" not in text and text.encode(errors="replace").decode() == text


def _plain_attributes(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the texts and finite numbers among ``attributes``, without those that have been applied."""
    plain: dict[str, Any] = {}
    for name in attributes:
        is_own = isinstance(name, str) and name and not name.startswith("_") and _is_storable_text(name)
        if not is_own or len(name.encode()) > _MAX_ATTRIBUTE_NAME_BYTES or name in _NOT_COPIED or changes_values(name):
            continue
        value = plain_value(attributes[name])
        if isinstance(value, str):
            if _is_storable_text(value):
                plain[name] = str(value)
        elif all(isinstance(item, (int, float, np.number)) for item in _items(value)):
            numbers = np.asarray(value)
            is_portable = numbers.dtype.kind in "iu" or numbers.dtype.name in ("float32", "float64")
            if is_portable and numbers.size and np.isfinite(numbers).all():
                plain[name] = numbers
    return plain


def _items(value: object) -> Any:
    return value if isinstance(value, (list, tuple)) or np.ndim(value) == 1 else [value]  # type: ignore[arg-type]


def _of_numpy_times(variable: Variable, encoding: Mapping[str, Any]) -> Variable:
    tick, count = np.datetime_data(variable.dtype)
    if tick not in _TICKS_NS or count != 1:
        raise UnfitCoordinateError(f"it has the type {variable.dtype}")
    ticks = variable.mapped(lambda times: times.astype(np.int64), np.int64)
    if variable.dtype.kind == "m":
        durations = _in_longest_steps(ticks, _TICKS_NS[tick], TimeUnit(DAY_NS), _stored_unit(encoding, "standard"))
        return _with_attribute(durations, "dtype", variable.dtype.name)
    calendar = str(encoding.get("calendar", "proleptic_gregorian"))
    if calendar not in ("standard", "gregorian"):
        calendar = "proleptic_gregorian"
    return _of_dates(ticks, _TICKS_NS[tick], calendar, encoding)


def _of_calendar_dates(variable: Variable, calendar: str, encoding: Mapping[str, Any]) -> Variable:
    def microseconds(dates: np.ndarray) -> np.ndarray:
        if any(getattr(date, "calendar", None) != calendar for date in dates.flat):
            raise UnfitCoordinateError(f"not all its labels are dates of the calendar {calendar}")
        return sys.modules["cftime"].date2num(dates, f"microseconds since {_EPOCH}", calendar)

    return _of_dates(variable.mapped(microseconds, np.int64), STEPS_NS["microseconds"], calendar, encoding)


def _of_dates(ticks: Variable, tick_ns: int, calendar: str, encoding: Mapping[str, Any]) -> Variable:
    """Return dates, which are ``ticks`` since 1970, in the unit of their ``encoding`` as far as that is exact."""
    stored_unit = _stored_unit(encoding, calendar)
    unit = stored_unit
    if unit is None or not unit.origin:
        unit = TimeUnit(DAY_NS, 0, _EPOCH)
    return _with_attribute(_in_longest_steps(ticks, tick_ns, unit, stored_unit), "calendar", calendar)


def _stored_unit(encoding: Mapping[str, Any], calendar: str) -> TimeUnit | None:
    return time_unit({"units": encoding.get("units", ""), "calendar": calendar})


def _in_longest_steps(ticks: Variable, tick_ns: int, unit: TimeUnit, stored_unit: TimeUnit | None) -> Variable:
    """Return ``ticks`` as whole steps from the origin of ``unit``. The steps are at most as long as its own.

    xarray does not decode a valid range, so their limits are in the ``stored_unit``, and mean nothing without one.
    """
    divisor_ns = math.gcd(unit.step_ns, unit.origin_ns)
    for key in ticks.blocks():
        block = ticks.read(key)
        divisor_ns = math.gcd(divisor_ns, int(np.gcd.reduce(block[block != NOT_A_TIME])) * tick_ns)
    target = unit._replace(step_ns=longest_step_ns(divisor_ns))
    steps = rebased(ticks, TimeUnit(tick_ns), target, np.dtype(np.int64))
    limits = () if stored_unit is None else rebased_limits(ticks.limits, stored_unit, target)
    return replace(steps, limits=limits)


def rebased(times: Variable, unit: TimeUnit, target: TimeUnit, dtype: np.dtype) -> Variable:
    """Return ``times`` of ``unit`` as float64 or int64 of the unit ``target``, whose step divides them all."""
    shift = (unit.origin_ns - target.origin_ns) // target.step_ns
    factor = max(1, unit.step_ns // target.step_ns)
    divisor = max(1, target.step_ns // unit.step_ns)

    def change(block: np.ndarray) -> np.ndarray:
        is_time = block != NOT_A_TIME
        if dtype.kind == "f":
            return np.where(is_time, block.astype(np.float64) * factor / divisor + shift, np.nan)
        valid = block[is_time]
        for extreme in (valid.min(initial=0), valid.max(initial=0)):
            if abs(int(extreme)) // divisor * factor + abs(shift) > np.iinfo(np.int64).max:
                raise UnfitCoordinateError(f"its times do not fit in 64 bits as {target.text}")
        steps = np.where(is_time, block, 0).astype(np.int64) // divisor * factor + shift
        return np.where(is_time, steps, NOT_A_TIME)

    return replace(times.mapped(change, dtype, units=target.text), limits=rebased_limits(times.limits, unit, target))
