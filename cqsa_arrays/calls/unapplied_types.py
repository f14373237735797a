"""Refuse inputs whose stored numbers may mean something else than a call would make of them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from ..planner import MASKS
from ..storage import DiskArray, MatchedArray, unconverted
from ..storage.base.dtypes import SUPPORTED
from ..storage.base.scanning import flat_pieces
from ..storage.grids.patches import cells_of
from ..storage.libraries.dask_arrays import computed, dask_array_in
from ..storage.libraries.sliced import is_frame
from ..storage.metadata.conventions import is_read_by_xarray, library_of, owner_of_attributes, zero_fill_attributes
from ..storage.metadata.encoding import STORING_LIBRARIES, UnappliedType, encoding_of, unapplied_type
from ..storage.opening.adapters import is_dataset, is_plain, is_short_in_h5netcdf
from ..storage.opening.meanings import refuse_missing_entries
from ..storage.sources.flags import refuse_added_booleans, refuse_lost_sign
from ..system.errors import ArgumentError
from ..system.library_internals import dask_prototype
from .arguments import named_array
from .request import Pass


def check_stored_values(checked: Pass, shown_names: Mapping[str, str] | None = None) -> None:
    """Raise ArgumentError for an input whose values are in doubt. Errors use any ``shown_names``."""
    named = checked.inputs.named
    for name in named:
        array = _cells(checked.request.arrays.get(name))
        if array is None or is_plain(array):
            continue
        shown_name = shown_names[name] if shown_names else name
        argument = "mask" if name in MASKS else shown_name
        _refuse_hidden_zeros(array, argument)
        refuse_missing_entries(array, argument)
        if name in MASKS:
            continue
        source = checked.inputs[name]
        dtype = source.innermost.dtype
        if isinstance(array, (str, os.PathLike)) and dtype.kind in "iu":
            array = named_array(array, name, unconverted(source).layout, checked.request.options)
        types = _unapplied_types(array, dtype, name)
        refuse_lost_sign(types, shown_name)
        if name == "bias" and "q" in named:  # the bias of a layer is always added
            refuse_added_booleans(types)


def check_vector_values(vectors: Any, argument: str) -> None:
    """Like ``check_stored_values``, for the open ``vectors`` by which a kernel matrix is multiplied."""
    if is_plain(vectors):
        return
    _refuse_hidden_zeros(vectors, argument)
    refuse_missing_entries(vectors, argument)
    dtype = getattr(vectors, "dtype", None)
    if isinstance(dtype, np.dtype):
        refuse_lost_sign(_unapplied_types(vectors, dtype, argument), argument)


def _refuse_hidden_zeros(array: Any, argument: str) -> None:
    """Raise ArgumentError for computed floats that have zeros, and a fill value of 0.

    The ratio of two bands inherits that attribute, although its zeros are data.
    """
    if is_frame(array):
        has_floats = bool(array.attrs) and any(dtype.kind == "f" for dtype in np.ravel(array.dtypes))
    else:
        has_floats = library_of(array) == "xarray" and array.dtype.name in SUPPORTED and not is_read_by_xarray(array)
    attributes = zero_fill_attributes(array) if has_floats else []
    if not attributes or not _has_zeros(array):
        return
    found = f"a {' and a '.join(attributes)} of 0"
    sentence = f"it has {found}, which arithmetic may have kept, so its zeros may be data or missing values"
    deletions = "; ".join(f"del array.attrs[{attribute!r}]" for attribute in attributes)
    remedy = f"If they are data, drop that: {deletions}. If they are missing, pass array.where(array != 0)."
    raise ArgumentError(argument, found, "zeros with one meaning", remedy, sentence=sentence)


def _has_zeros(array: Any) -> bool:
    if is_frame(array):
        return bool((array == 0).any(axis=None))
    lazy = dask_array_in(array)
    if lazy is not None:
        return bool(computed((lazy == 0).any()))
    if isinstance(array.data, np.ndarray):
        return any((piece == 0).any() for piece in flat_pieces(array.data))
    return bool((array.data == 0).any())


def _cells(array: Any) -> Any:
    return cells_of(array.array if isinstance(array, MatchedArray) else array)


def _unapplied_types(array: Any, dtype: np.dtype, name: str) -> set[UnappliedType | None]:
    """Return the ``unapplied_type`` of the input ``name``, or those of its parts."""
    if isinstance(array, DiskArray):
        return {file.unapplied_type for file in array.stored.files}
    if dtype.kind in "iu" and library_of(array) == "dask":  # it has no attributes, unlike the array that it slices
        return {unapplied_type(owner_of_attributes(dask_prototype(array)), dtype, None)}
    encoding = None
    if dtype.kind == "u" and library_of(array) in STORING_LIBRARIES:  # their encoding may apply the sign
        encoding = encoding_of(array, dtype, name, is_hdf5_input=is_dataset(array) or is_short_in_h5netcdf(array))
    return {unapplied_type(owner_of_attributes(array), dtype, encoding)}
