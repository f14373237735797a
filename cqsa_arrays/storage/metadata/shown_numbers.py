"""A number that xarray shows is data, or the call is refused.

xarray applies neither ``nodata``, nor netCDF's default fill value, nor a valid range, and it keeps attributes through
arithmetic. So nothing tells whether they still mark gaps. Arithmetic does drop the ``encoding`` of the file.
The default fill value of floats outlasts that, and is in doubt in any variable.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from ..base.dtypes import BFLOAT16, SUPPORTED
from ..base.scanning import flat_pieces, without_repeats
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
from .doubts import DEFAULT_FILL, UNWRITTEN_FLOAT, Doubt, possible_doubts
from .encoding import Encoding, as_unpacked, encoding_of, fills_of, no_data_of
from .netcdf import DEFAULT_FILLS
from .shown_range import range_doubts

# The engine for classic netCDF leaves no key of its own in an encoding. Those for Zarr and GDAL's rasters leave these.
_KEYS_OF_OTHER_FORMATS = ("chunks", "rasterio_dtype")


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
    if library_of(array) == "xarray" and _holds_unwritten_floats(dtype):
        doubts.append(UNWRITTEN_FLOAT)
    if not doubts or (elements is not None and not _has_any(elements, doubts)):
        return encoding
    return replace(encoding or Encoding(dtype, dtype, dtype), doubts=tuple(dict.fromkeys(doubts)))


def has_unwritten_floats(elements: np.ndarray) -> bool:
    """Whether ``elements`` have netCDF's default fill value of floats. Nothing else is in doubt without attributes."""
    return _holds_unwritten_floats(elements.dtype) and _has_any(elements, [UNWRITTEN_FLOAT])


def _holds_unwritten_floats(dtype: np.dtype) -> bool:
    return (dtype.kind == "f" and dtype.itemsize >= 4) or dtype == BFLOAT16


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
        limits = range_doubts(array, is_mask=argument.startswith("mask"))
    return [Doubt(fill.attribute, fill.number) for fill in fills_of(marks, Encoding(dtype, dtype, dtype))] + limits


def _has_encoding_of_file(array: Any) -> bool:
    """Whether xarray has made its ``encoding``. Users also set one before they write, with a type such as "int16"."""
    return is_read_by_xarray(array) and ("source" in array.encoding or isinstance(array.encoding["dtype"], np.dtype))


def _has_any(elements: np.ndarray, doubts: list[Doubt]) -> bool:
    possible = possible_doubts(doubts, without_repeats(elements))
    return bool(possible) and any(doubt.flags(piece).any() for piece in flat_pieces(elements) for doubt in possible)


def _other_fills(array: Any) -> dict[str, Any]:
    """Return the fill values with a spelling that xarray does not know, such as MissingValue."""
    names = [name for name in array.attrs if normalize(name) in FILLS and name not in CF_MISSING]
    return {name: as_unpacked(array, array.attrs[name]) for name in names if is_mark(name, array.attrs[name])}


def _default_fill(array: Any) -> dict[str, Any]:
    """Return netCDF's default fill value as xarray shows it, if the variable is of netCDF and names no other."""
    stored = array.encoding
    is_netcdf = "original_shape" in stored or stored.keys().isdisjoint(_KEYS_OF_OTHER_FORMATS)
    if not is_netcdf or any(name in stored or name in array.attrs for name in ("_FillValue", "_Unsigned")):
        return {}
    number = DEFAULT_FILLS.get(np.dtype(stored["dtype"]).name)
    return {} if number is None else {DEFAULT_FILL: as_unpacked(array, number)}
