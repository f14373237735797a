"""A number that xarray shows is data, or the call is refused.

xarray applies neither ``nodata``, nor netCDF's default fill value, nor a valid range, and it keeps attributes through
arithmetic. So nothing tells whether they still mark gaps. Arithmetic does drop the ``encoding`` of the file.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from ..base.dtypes import SUPPORTED
from ..base.scanning import flat_pieces
from .conventions import (
    CF_MISSING,
    FILLS,
    is_mark,
    is_read_by_xarray,
    library_of,
    normalize,
    refuse_gain,
    zero_fill_attributes,
)
from .doubts import DEFAULT_FILL, Doubt
from .encoding import Encoding, as_unpacked, encoding_of, fills_of, no_data_of
from .netcdf import DEFAULT_FILLS
from .valid_range import xarray_limits


def input_encoding(array: Any, dtype: np.dtype, argument: str, elements: np.ndarray | None = None) -> Encoding | None:
    """Return the ``encoding_of`` an open input, which also refuses the doubtful numbers of xarray and pandas.

    If only some ``elements`` are to be decoded, pass them: without such a number, they may need no encoding.
    """
    encoding = encoding_of(array, dtype, argument)
    doubts = []
    if encoding is not None and _has_computed_floats(array):
        doubts = [Doubt(attribute, 0) for attribute in zero_fill_attributes(array)]
        encoding = replace(encoding, fills=tuple(fill for fill in encoding.fills if fill.number != 0))
    if library_of(array) == "xarray" and dtype.kind in "iuf":
        doubts += _unapplied_marks(array, dtype, argument)
    if not any(elements is None or _occurs(doubt, elements) for doubt in doubts):
        return encoding
    return replace(encoding or Encoding(dtype, dtype, dtype), doubts=tuple(dict.fromkeys(doubts)))


def _has_computed_floats(array: Any) -> bool:
    """Whether its zeros may be data beside a fill value of 0. The ratio of two bands inherits that attribute."""
    if library_of(array) == "pandas":
        return any(dtype.kind == "f" for dtype in np.ravel(array.dtypes))
    return library_of(array) == "xarray" and array.dtype.name in SUPPORTED and not is_read_by_xarray(array)


def _unapplied_marks(array: Any, dtype: np.dtype, argument: str) -> list[Doubt]:
    """Return the numbers that may mark the gaps of a variable, although xarray shows them."""
    marks = no_data_of(array, dtype, argument)
    limits = []
    if _has_encoding_of_file(array):
        if marks:
            refuse_gain(array, "an array", argument)
        marks |= _other_fills(array) | _default_fill(array)
        limits = _limits(array, argument)
    return [Doubt(fill.attribute, fill.number) for fill in fills_of(marks, Encoding(dtype, dtype, dtype))] + limits


def _has_encoding_of_file(array: Any) -> bool:
    """Whether xarray has made its ``encoding``. Users also set one before they write, with a type such as "int16"."""
    return is_read_by_xarray(array) and ("source" in array.encoding or isinstance(array.encoding["dtype"], np.dtype))


def _occurs(doubt: Doubt, elements: np.ndarray) -> bool:
    return any(doubt.flags(piece).any() for piece in flat_pieces(elements))


def _other_fills(array: Any) -> dict[str, Any]:
    """Return the fill values with a spelling that xarray does not know, such as MissingValue."""
    names = [name for name in array.attrs if normalize(name) in FILLS and name not in CF_MISSING]
    return {name: as_unpacked(array, array.attrs[name]) for name in names if is_mark(name, array.attrs[name])}


def _default_fill(array: Any) -> dict[str, Any]:
    """Return netCDF's default fill value as xarray shows it, if the variable is of netCDF and names no other."""
    stored = array.encoding
    is_netcdf = "original_shape" in stored or "chunks" not in stored  # Zarr has chunks
    if not is_netcdf or any(name in stored or name in array.attrs for name in ("_FillValue", "_Unsigned")):
        return {}
    number = DEFAULT_FILLS.get(np.dtype(stored["dtype"]).name)
    return {} if number is None else {DEFAULT_FILL: as_unpacked(array, number)}


def _limits(array: Any, argument: str) -> list[Doubt]:
    """Return the numbers outside its valid range. In a mask, a 0 hides its key, whether it is a gap or a flag."""
    largest = float(np.finfo(np.float32).max)  # an infinite limit has become the largest number of its type
    limits = [limit for limit in xarray_limits(array) if abs(float(limit.value)) < largest]
    if argument.startswith("mask"):
        limits = [limit.including(0) for limit in limits]
    return [Doubt(limit.attribute, float(limit.value), ">" if limit.is_upper else "<") for limit in limits]
