"""Turn an array whose elements are in memory, or a list, into a NumPy or CuPy array, and open that."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.ma  # NumPy imports it only on first use

from ...system.errors import ArgumentError, CqsaError
from ...system.gpu_scope import is_cupy
from ...system.wording import type_phrase
from ..base.dtype_advice import fits_table_advice
from ..base.dtypes import element_dtype
from ..base.layout import Layout, parse_layout
from ..boxes.memory import DeviceBoxes, HostBoxes, MappedBoxes
from ..flat import raw
from ..libraries.dask_arrays import dask_array_in, loaded
from ..libraries.dlpack import DLPACK_ERRORS, host_view, import_tensor
from ..libraries.gpu_import import as_cupy, as_numpy, is_on_gpu
from ..libraries.host import HostSource, MemmapSource, base_memmap
from ..libraries.sliced import as_block
from ..libraries.wrappers import MEANINGS, mask_of, nested_arrays, unit_of
from ..metadata.advice import conversion_advice
from ..metadata.conventions import attributes_of, has_base, library_of, refuse_nullable_column
from ..metadata.tensors import refuse_unreadable
from ..opening.named import dataset
from ..opening.references import names_files
from ..sources.box_source import BoxSource
from ..sources.device import DeviceSource
from ..sources.source import TokenSource

EXPECTED = "an array or the name of a file"


def is_plain(array: Any) -> bool:
    """Whether ``array`` is a plain array in memory: it has no file, dimension names, labels, mask or unit."""
    if type(array) is np.ndarray:
        return True
    return _is_plain_class(array.__class__) and MEANINGS.isdisjoint(getattr(array, "__dict__", ()))


@lru_cache
def _is_plain_class(kind: Any) -> bool:
    if issubclass(kind, np.ndarray):
        return False
    says_more = any(hasattr(kind, name) for name in ("dims", "dimensions", "axes", "__getattr__", *MEANINGS))
    return hasattr(kind, "__dlpack__") and not says_more


def as_array(array: object, argument: str) -> Any:
    """Return ``array``, of any library, as a NumPy or CuPy array over the same memory. Raises ArgumentError."""
    if type(array) is np.ndarray or is_cupy(array):
        return array
    tensor = import_tensor(array)
    if tensor is not None:
        return tensor
    if not is_plain(array):
        refuse_mask(array, argument)
    return as_cupy(array, argument) if is_on_gpu(array) else _host_array(array, argument)


def _host_array(array: object, argument: str) -> np.ndarray:
    """Return ``array`` as a NumPy array, sharing its memory if possible."""
    if isinstance(array, np.ndarray):  # np.matrix does not support four axes, and a subclass may override ``view``
        if has_base(array, "FITS_rec"):
            raise ArgumentError(argument, "a FITS table", EXPECTED, fits_table_advice(array.dtype, argument))
        return np.ndarray.view(array, np.ndarray)
    refuse_unreadable(array, argument)
    if isinstance(array, (list, tuple, range)):
        return _list_array(array, argument)
    if hasattr(array, "__dlpack__") and hasattr(array, "__dlpack_device__"):
        return host_view(array, argument, EXPECTED)
    # NumPy's scalars have the array interface, too, but are refused like other numbers.
    if not isinstance(array, np.generic) and hasattr(array, "__array_interface__"):
        return np.asarray(array)
    if library_of(array) in ("h5py", "zarr") and has_base(array, "Group") and array:
        refuse_nullable_column(attributes_of(array), "the group", argument)
    raise ArgumentError(argument, type_phrase(array), EXPECTED, conversion_advice(array, argument))


def refuse_file_names(values: Any, argument: str) -> None:
    """Raise ArgumentError if ``values`` are the names of parts, which only ``cqsa.open`` joins."""
    is_text_array = isinstance(values, np.ndarray) and values.ndim == 1 and values.dtype.kind in "OU"
    if not (is_text_array or isinstance(values, (list, tuple))):
        return
    if not len(values) or not all(isinstance(value, (str, os.PathLike)) for value in values):
        return
    if isinstance(values[0], os.PathLike) or names_files(values[0]):
        remedy = f"If each has some of the tokens, pass cqsa.open({argument}), or a pattern that matches them."
        remedy += f" {joining_advice(argument)}"
        sentence = "it is a list of file names, not an array"
        raise ArgumentError(argument, "a list of file names", "one array", remedy, sentence=sentence)


def joining_advice(argument: str) -> str:
    """Return how to make the items of the list ``argument`` the columns of one array."""
    return (
        "If each item is a column, as x, y and z are, join them within the memory budget, and pass the result:"
        f" cqsa.map_rows(lambda *columns: np.column_stack(columns), *{argument}, out='points.npy')."
    )


def _list_array(values: Sequence[Any], argument: str) -> np.ndarray:
    refuse_file_names(values, argument)
    for item in nested_arrays(values):
        refuse_unreadable(item, argument)
        if not is_plain(item) and hasattr(item, "shape") and np.ma.is_masked(as_block(item, argument)):
            remedy = f"Pass np.ma.stack({argument})."
            if not isinstance(item, np.ma.MaskedArray):
                remedy = "Put NaN for the masked elements, or join the items with a function of their own library."
            elif not any(item is row for row in values):
                remedy = "Join the items of each list with np.ma.stack, the innermost first."
            sentence = "it is a list with masked elements, whose masks would be lost"
            raise ArgumentError(argument, "a list with masked elements", "one array", remedy, sentence=sentence)
    try:
        has_dask_arrays = any(dask_array_in(item) is not None for item in nested_arrays(values))
        return np.asarray(_with_loaded_items(values) if has_dask_arrays else values)
    except DLPACK_ERRORS as error:  # lists of different lengths, of quantities, or of GPU arrays
        remedy = f"{str(error).rstrip('.')}. Join its items into one array with their own library."
        if any(unit_of(item) is not None for item in nested_arrays(values)):
            remedy = "Pass plain numbers, each in the unit of its coordinate, or one quantity that holds them all."
        if "inhomogeneous" in str(error):  # NumPy has no error class for this
            remedy = "Its items differ in length."
            if argument in ("q", "k", "v"):
                remedy += " Pad them to one length, and hide the padding with cqsa.lengths."
        sentence = f"it is {type_phrase(values)} that cannot be converted to an array of numbers"
        raise ArgumentError(argument, type_phrase(values), "an array of numbers", remedy, sentence=sentence) from error


def _with_loaded_items(values: Sequence[Any]) -> list[Any]:
    """Return nested lists with their Dask arrays computed. NumPy would compute them without regard to h5py's lock."""
    return [_with_loaded_items(item) if isinstance(item, (list, tuple)) else loaded(item) for item in values]


def refuse_mask(array: object, argument: str) -> None:
    """Raise ArgumentError if ``array`` is a NumPy masked array, or another with masked elements."""
    if isinstance(array, np.ma.MaskedArray) or _has_masked_elements(array, argument):
        filled = f"np.where({argument}.mask, np.nan, np.asarray({argument}))"
        if hasattr(array, "filled"):
            filled = f"{argument}.filled(np.nan)"
        remedy = f"Pass a plain array, such as {filled}."
        found = "a masked array, whose mask would be ignored"
        sentence = "it is a masked array, whose mask would be ignored"
        raise ArgumentError(argument, found, EXPECTED, remedy, sentence=sentence)


def _has_masked_elements(array: object, argument: str) -> bool:
    mask = mask_of(array)
    return mask is not None and bool(np.count_nonzero(as_numpy(mask, argument)))


def memory_source(array: Any, argument: str, layout: str | Layout | None) -> TokenSource:
    """Return the tokens of a NumPy or CuPy array. It needs no closing."""
    if array.dtype.kind in "OU":
        refuse_file_names(array, argument)
    element_dtype(array.dtype, argument)
    parsed = parse_layout(layout, array.ndim, argument)
    if type(array) is not np.ndarray:
        return DeviceSource(array, parsed, argument)
    owner = None if array.base is None else base_memmap(array)
    return HostSource(array, parsed, argument) if owner is None else MemmapSource(array, parsed, argument, owner)


def memory_boxes(array: Any, argument: str) -> BoxSource:
    """Return the boxes of a NumPy or CuPy array."""
    if array.dtype.kind in "OU":
        refuse_file_names(array, argument)
    element_dtype(array.dtype, argument)
    if type(array) is not np.ndarray:
        return DeviceBoxes(array, argument)
    owner = base_memmap(array)
    return HostBoxes(array, argument) if owner is None else MappedBoxes(array, argument, owner)


def name_of_map(array: np.ndarray, owner: np.memmap) -> str | None:
    """Return the name under which a file has the elements of ``array``, a view of ``owner``; None if there is none."""
    if owner.mode == "c":  # its changes are in no file
        return None
    if owner.mode != "r":
        owner.flush()
    path = str(owner.filename)
    offset = owner.offset + array.ctypes.data - owner.ctypes.data
    raw_place = f"{path}:{raw.name_of(array.shape, array.dtype.name, offset)}"
    for place in (path, raw_place):  # the file's own array, or else raw elements at that offset
        with suppress(CqsaError):
            opened = dataset(place)
            stored = opened.stored
            is_in_order = array.flags.f_contiguous if stored.fortran else array.flags.c_contiguous
            is_alike = (stored.offset, stored.shape, stored.dtype) == (offset, array.shape, array.dtype)
            if not (is_in_order and is_alike):
                continue
            # Compare the first elements too: the path may lead to another file by now.
            if opened.read_without_copy(...).flat[:256].tobytes() == array.flat[:256].tobytes():
                return place
    return None
