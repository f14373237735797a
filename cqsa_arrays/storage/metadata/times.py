"""Units of time such as "hours since 2021-03-01", in the calendars of the CF conventions, with exact integers."""

from __future__ import annotations

from collections.abc import Mapping
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from ...system.errors import ArgumentError
from ...system.text import as_text
from .unit_names import date_fields, measure_of, split_origin

SECOND_NS = 10**9
DAY_NS = 86400 * SECOND_NS
STEPS_NS = {
    "days": DAY_NS, "hours": 3600 * SECOND_NS, "minutes": 60 * SECOND_NS, "seconds": SECOND_NS, "milliseconds": 10**6,
    "microseconds": 10**3, "nanoseconds": 1,
}  # fmt: skip
"""The steps that every reader of netCDF knows, longest first."""

NOT_A_TIME = -(2**63)
"""Stands for a missing time in 64-bit integers, as in NumPy and in the files of xarray."""

GREGORIAN = "gregorian"
"""Stands for the calendars "standard" and "proleptic_gregorian". They name the same days, and alike since 1582."""

_ALIASES = {"gregorian": "standard", "365_day": "noleap", "366_day": "all_leap"}
_MONTH_DAYS = (31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_LAST_JULIAN_DATE = (1582, 10, 4)
_FIRST_GREGORIAN_DATE = (1582, 10, 15)
_LONGEST_STEP_S = 7 * 86400  # months and years have no fixed length


class TimeUnit(NamedTuple):
    """A number ``n`` of this unit is ``origin_ns + n * step_ns`` nanoseconds after 1970-01-01 of its ``calendar``.

    ``origin`` is the text after "since". A duration has none, and no calendar.
    """

    step_ns: int
    origin_ns: int = 0
    origin: str = ""
    calendar: str = ""

    @property
    def text(self) -> str:
        """The attribute ``units``. The step must be one of ``STEPS_NS``."""
        step = next(name for name, step_ns in STEPS_NS.items() if step_ns == self.step_ns)
        return f"{step} since {self.origin}" if self.origin else step


def time_unit(attributes: Mapping[str, Any]) -> TimeUnit | None:
    """Return what the attributes ``units`` and ``calendar`` mean; None unless it is a time with a step of one length.

    >>> time_unit({"units": "days since 1971-01-01", "calendar": "360_day"}).origin_ns // DAY_NS
    360
    """
    step, origin = split_origin(_units(attributes))
    measure = measure_of(step)
    if measure is None or measure.powers != {("s", 1)} or not 1e-9 <= measure.size <= _LONGEST_STEP_S:
        return None
    step_ns = round(measure.size * SECOND_NS)
    if not origin:
        return TimeUnit(step_ns)
    calendar = _text(attributes.get("calendar", "standard")).lower()
    calendar = _ALIASES.get(calendar, calendar)
    origin_ns = _moment_ns(origin, calendar)
    if origin_ns is None:
        return None
    is_gregorian = calendar in ("standard", "proleptic_gregorian")
    return TimeUnit(step_ns, origin_ns, origin, GREGORIAN if is_gregorian else calendar)


def counts_time(attributes: Mapping[str, Any]) -> bool:
    """Whether the attribute ``units`` is that of dates, in any calendar and step, or of durations."""
    _, origin = split_origin(_units(attributes))
    return bool(origin) or time_unit(attributes) is not None


def may_be_xarray_time(attributes: Mapping[str, Any]) -> bool:
    """Whether xarray may have written a time with these attributes, in which case NOT_A_TIME marks its gaps.

    xarray always puts "since" before an origin, although CF allows other words too.
    """
    text = _units(attributes)
    _, origin = split_origin(text)
    if origin:
        return " since " in text.lower()
    return counts_time(attributes)


def longest_step_ns(divisor_ns: int) -> int:
    """Return the longest of ``STEPS_NS`` of which ``divisor_ns`` is a multiple."""
    return next(step_ns for step_ns in STEPS_NS.values() if divisor_ns % step_ns == 0)


def check_shifted_times(times: np.ndarray, shift: int, label: str) -> None:
    """Raise ArgumentError unless int64 holds these integer ``times`` plus ``shift``."""
    if times.itemsize < 8 or not times.size:
        return
    if int(times.min()) + shift < NOT_A_TIME or int(times.max()) + shift >= -NOT_A_TIME:
        sentence = "its times do not fit in int64 when they count from the origin of the first part"
        remedy = "Save the parts with one origin, or in a longer step."
        raise ArgumentError(label, "times beyond int64", "smaller ones", remedy, sentence=sentence)


def _units(attributes: Mapping[str, Any]) -> str:
    return " ".join(_text(attributes.get("units", "")).split())


def _text(value: Any) -> str:
    if getattr(value, "shape", None) == (1,):  # h5py reads netCDF's type "string" as an array
        value = value[0]
    return str(as_text(value))


def _moment_ns(text: str, calendar: str) -> int | None:
    """Return the time from 1970-01-01 to the moment ``text``, in UTC; None if ``calendar`` has no such moment."""
    fields = date_fields(text)
    if fields is None:
        return None
    year, month, day, hour, minute, second, sign, zone_hours, zone_minutes = fields
    days = _days_since_1970((int(year), int(month), int(day)), calendar)
    if days is None:
        return None
    zone = 60 * int(zone_hours) + int(zone_minutes)
    minutes = 60 * int(hour) + int(minute) + (zone if sign == "-" else -zone)
    return days * DAY_NS + round((60 * minutes + Fraction(second)) * SECOND_NS)


def _days_since_1970(date: tuple[int, int, int], calendar: str) -> int | None:
    if calendar == "standard":
        if _LAST_JULIAN_DATE < date < _FIRST_GREGORIAN_DATE:
            return None
        if date <= _LAST_JULIAN_DATE:
            days = _days_since_1970(date, "julian")
            return None if days is None else days + 13  # by 1970, the Julian calendar lags by 13 days
        calendar = "proleptic_gregorian"
    year, month, day = date
    if calendar == "360_day":
        return 360 * (year - 1970) + 30 * (month - 1) + day - 1 if 1 <= month <= 12 and 1 <= day <= 30 else None
    if calendar not in ("proleptic_gregorian", "julian", "noleap", "all_leap") or (calendar, year) == ("julian", 0):
        return None
    lengths = list(_MONTH_DAYS)
    lengths[1] += _leap_days_before(year + 1, calendar) - _leap_days_before(year, calendar)
    if not (1 <= month <= 12 and 1 <= day <= lengths[month - 1]):
        return None
    leap_days = _leap_days_before(year, calendar) - _leap_days_before(1970, calendar)
    return 365 * (year - 1970) + leap_days + sum(lengths[: month - 1]) + day - 1


def _leap_days_before(year: int, calendar: str) -> int:
    years = year - 1
    gregorian = years // 4 - years // 100 + years // 400
    return {"noleap": 0, "all_leap": years, "julian": years // 4}.get(calendar, gregorian)
