"""What netCDF-4 makes of an HDF5 dataset: its dimensions, their lengths, and the value of unwritten elements.

A dimension is a dimension scale. An unlimited one is as long as its longest variable, and HDF5 stores only the written
records of each. See "NetCDF-4 Format" in the NetCDF users' guide. The functions here take datasets of h5py.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from .dataset_storage import has_sequences, is_virtual, prepare_properties
from .placeholders import is_placeholder

DEFAULT_FILLS = {
    "float32": 15 * 2.0**119, "float64": 15 * 2.0**119, "int16": 1 - 2**15, "int32": 1 - 2**31, "int64": 2 - 2**63,
    "uint16": 2**16 - 1, "uint32": 2**32 - 1, "uint64": 2**64 - 2,
}  # fmt: skip
"""What netCDF writes for missing elements of a variable without a _FillValue."""

# Unwritten bytes have these values, but netCDF does not take them for missing.
_UNWRITTEN_BYTES = {"int8": -127, "uint8": 255}
# Only the libraries of netCDF write these attributes of a dataset, and of a file.
_VARIABLE_MARKS = ("_Netcdf4Dimid", "_Netcdf4Coordinates")
_FILE_MARKS = ("_NCProperties", "_nc3_strict")
# What h5py raises for a reference that leads nowhere, as those of a dataset that was copied from another file do.
_REFERENCE_ERRORS = (OSError, RuntimeError, LookupError, ValueError, TypeError, AttributeError)


def scales_of(dataset: Any) -> list[Any] | None:
    """Return the dimension scale of each axis; None unless each has one. A scale of one axis is its own."""
    if "DIMENSION_LIST" not in dataset.attrs:
        return [dataset] if dataset.ndim == 1 and dataset.is_scale else None
    try:
        return [scales[0] for scales in dataset.dims]
    except _REFERENCE_ERRORS:
        return None


def is_variable(dataset: Any) -> bool:
    """Whether ``dataset`` is a variable of netCDF. Plain HDF5 has dimension scales too, without netCDF's rules."""
    attributes = dataset.attrs
    if dataset.shape and "DIMENSION_LIST" not in attributes and not dataset.is_scale:
        return False
    if any(mark in attributes for mark in _VARIABLE_MARKS):
        return True
    if any(mark in dataset.file.attrs for mark in _FILE_MARKS):
        return True
    return any("_Netcdf4Dimid" in scale.attrs for scale in scales_of(dataset) or ())


def netcdf_shape(dataset: Any) -> tuple[int, ...]:
    """Return the lengths of the dimensions of a variable. Any other dataset keeps its shape."""
    shape = dataset.shape
    if not shape or None not in dataset.maxshape or is_virtual(dataset) or not is_variable(dataset):
        return shape
    # A scale of several axes cannot have scales itself. It is the dimension of its first axis.
    scales = scales_of(dataset) or ([dataset] if dataset.is_scale else [])
    lengths = list(shape)
    for axis, scale in enumerate(scales):
        if dataset.maxshape[axis] is None and scale.maxshape[:1] == (None,):
            lengths[axis] = max(shape[axis], _unlimited_length(scale))
    return tuple(lengths)


def _unlimited_length(scale: Any) -> int:
    """Return the length of the longest variable along this dimension."""
    from h5py import h5r

    length = 0 if is_placeholder(scale) else scale.shape[0]
    for reference, axis in scale.attrs.get("REFERENCE_LIST", ()):
        with suppress(*_REFERENCE_ERRORS):
            length = max(length, h5r.dereference(reference, scale.id).shape[axis])
    return length


def is_short(dataset: Any) -> bool:
    """Whether ``dataset`` is a variable that ends before its unlimited dimension does."""
    return netcdf_shape(dataset) != dataset.shape


def unwritten_element(dataset: Any) -> Any:
    """Return what netCDF reads beyond the end of a short variable, whether or not it was pre-filled."""
    is_prepared = prepare_properties(dataset)
    if not is_prepared and has_sequences(dataset.id):  # as in h5py, they have no fill value
        return None
    stated = np.ravel(dataset.attrs.get("_FillValue", ()))
    if not is_prepared:  # strings, of which none is written
        text = stated[0] if stated.size else ""
        return text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text  # h5py reads labels as bytes
    if dataset.dtype.kind not in "iuf":
        return dataset.fillvalue
    if stated.size and stated.dtype.kind in "iuf":
        return stated[0]
    return (DEFAULT_FILLS | _UNWRITTEN_BYTES).get(dataset.dtype.name, np.nan)


def read_padded(dataset: Any, key: tuple[slice, ...]) -> np.ndarray:
    """Return the elements from the start to the stop of each slice, which may lie beyond a short variable's end."""
    written = np.asarray(dataset[(*key, ...)])
    shape = tuple(part.stop - part.start for part in key)
    if written.shape[: len(key)] == shape:
        return written
    block = np.full(shape, unwritten_element(dataset), written.dtype)
    block[tuple(map(slice, written.shape))] = written
    return block


def prefilled_default(dataset: Any) -> float | None:
    """Return netCDF's default fill value if ``dataset`` was pre-filled with it. No attribute names it."""
    fill = DEFAULT_FILLS.get(dataset.dtype.name) if "DIMENSION_LIST" in dataset.attrs else None
    return fill if fill is not None and dataset.fillvalue == fill else None


def default_fill(dataset: Any) -> float | None:
    """Return netCDF's default fill value if it marks the missing elements of ``dataset``.

    In integers that were not pre-filled, that value may be data: 65535 is also a saturated pixel. There it is a mark
    only if the variable has unwritten records, because netCDF reads these as that value.
    """
    prefilled = prefilled_default(dataset)
    if prefilled is not None:
        return prefilled
    fill = DEFAULT_FILLS.get(dataset.dtype.name)
    if fill is None or "_FillValue" in dataset.attrs or not is_variable(dataset):
        return None
    may_be_data = dataset.dtype.kind != "f" and dataset.fillvalue != fill
    if may_be_data and not is_short(dataset):
        return None
    return fill
