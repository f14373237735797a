"""The no-data value of a GeoTIFF, which marks its missing cells. GDAL stores it as text."""

from __future__ import annotations

import math
from decimal import Decimal, InvalidOperation
from typing import NamedTuple

import numpy as np

# -3.4e38 differs from the lowest float32 by this share at most.
_ROUNDING = 1e-3


class NoData(NamedTuple):
    """The ``value`` of missing cells. They may also hold the ``limit`` of a type, if the text is near or beyond it."""

    value: np.generic
    limit: np.generic | None = None

    def unified(self, values: np.ndarray) -> np.ndarray:
        """Return ``values`` with ``value`` in all missing cells."""
        return values if self.limit is None else np.where(values == self.limit, self.value, values)


def parse_no_data(text: str, dtype: np.dtype) -> NoData | None:
    """Return what ``text`` means for cells of ``dtype``; None if none can have it. Raises ValueError for other text.

    >>> int(parse_no_data("-9999.0", np.dtype("int16")).value), parse_no_data("-9999", np.dtype("uint8"))
    (-9999, None)
    """
    text = text.strip().replace(",", ".")  # some programs follow the locale
    if dtype.kind == "f":
        return _of_floats(math.nan if "nan" in text.lower() else float(text), dtype)
    try:
        number = Decimal(text)  # a float would round large integers
    except InvalidOperation:
        raise ValueError(f"{text!r} is not a number") from None
    if dtype.kind not in "iu" or not number.is_finite() or number != number.to_integral_value():
        return None
    limits = np.iinfo(dtype)
    return NoData(dtype.type(int(number))) if limits.min <= number <= limits.max else None


def _of_floats(number: float, dtype: np.dtype) -> NoData:
    largest = float(np.finfo(dtype).max)
    for magnitude in (float(np.finfo(np.float32).max), largest):
        if magnitude <= largest and math.isclose(abs(number), magnitude, rel_tol=_ROUNDING) and dtype.itemsize >= 4:
            value = dtype.type(min(max(number, -largest), largest))
            limit = dtype.type(math.copysign(magnitude, number))
            return NoData(value, None if limit == value else limit)
    if math.isfinite(number) and abs(number) > largest:  # its writer has let it overflow, or has clipped it
        return NoData(dtype.type(math.copysign(math.inf, number)), dtype.type(math.copysign(largest, number)))
    return NoData(dtype.type(number))
