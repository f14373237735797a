"""Dates of the calendars of climate models as NumPy's dates, so that labels can be compared, ordered and shown."""

from __future__ import annotations

from typing import Any

import numpy as np

from .times import DAY_NS

_DAY_US = DAY_NS // 1000
_MONTH_DAYS = {
    "noleap": (31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31),
    "all_leap": (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31),
    "360_day": (30,) * 12,
}


def as_dates(since_1970: np.ndarray, calendar: str) -> np.ndarray:
    """Return the dates that lie these durations after 1970-01-01 of ``calendar``.

    If February is longer than NumPy's, the extra days share its last day, so that the dates stay distinct and in order.

    >>> as_dates(np.array([60, 59], "m8[D]"), "360_day").astype("M8[h]").astype(str).tolist()
    ['1970-03-01T00', '1970-02-28T16']
    """
    since_1970 = since_1970.astype("m8[us]")
    if calendar not in _MONTH_DAYS:
        return np.datetime64(0, "us") + since_1970
    lengths_us = np.array(_MONTH_DAYS[calendar]) * _DAY_US
    starts_us = np.cumsum(lengths_us) - lengths_us
    years, in_year_us = np.divmod(since_1970.astype(np.int64), lengths_us.sum())
    months = np.searchsorted(starts_us, in_year_us, "right") - 1
    in_month_us = in_year_us - starts_us[months]

    month = (12 * years + months).astype("M8[M]")
    start = month.astype("M8[us]")
    last_day_us = ((month + np.timedelta64(1, "M")).astype("M8[us]") - start).astype(np.int64) - _DAY_US
    sharing_days = np.maximum(1, (lengths_us[months] - last_day_us) // _DAY_US)
    in_month_us = np.minimum(in_month_us, last_day_us + (in_month_us - last_day_us) // sharing_days)
    return np.where(np.isnat(since_1970), np.datetime64("NaT", "us"), start + in_month_us.astype("m8[us]"))


def with_numpy_dates(labels: np.ndarray) -> np.ndarray:
    """Return ``labels``, as ``as_dates`` gives them if they are dates of the package cftime."""
    first: Any = labels[0] if labels.dtype == object and labels.ndim == 1 and len(labels) else None
    if not type(first).__module__.startswith("cftime") or any(type(label) is not type(first) for label in labels):
        return labels
    origin = first.replace(year=1970, month=1, day=1, hour=0, minute=0, second=0, microsecond=0)
    return as_dates(np.array([label - origin for label in labels], "m8[us]"), first.calendar)
