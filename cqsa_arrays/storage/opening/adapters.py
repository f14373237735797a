"""Create token sources from user arrays: NumPy, memory maps, h5py datasets, DLPack and the array interface."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

import numpy as np
import numpy.ma  # NumPy imports it only on first use

from ...scoring.recipes import has_labels
from ...system.errors import ArgumentError
from ...system.gpu_scope import is_cupy
from ...system.wording import type_phrase
from ..base.archives import READ_ERRORS
from ..base.dtypes import element_dtype
from ..base.layout import LAYOUTS, LSE_LAYOUTS, PAIR_INPUTS, Layout, parse_layout
from ..libraries.dask_arrays import dask_array_in, loaded
from ..libraries.dlpack import DLPACK_ERRORS, host_view, import_tensor
from ..libraries.gpu_import import as_cupy, as_numpy, is_on_gpu
from ..libraries.host import HostSource, MemmapSource, base_memmap
from ..libraries.labelled import labelled_source
from ..libraries.sliced import SlicedSource, as_block, element_type, is_sliced, is_sparse, sliceable
from ..libraries.wrappers import MEANINGS, mask_of, nested_arrays, unit_of
from ..lookup.inspection import require_sources, with_sources
from ..metadata.advice import conversion_advice
from ..metadata.conventions import attributes_of, dataset_behind, library_of, missing_marks, refuse_nullable_column
from ..metadata.dataset_storage import is_virtual
from ..metadata.encoding import encoding_of
from ..metadata.layout_attribute import stated_layout
from ..metadata.netcdf import is_short
from ..metadata.tensors import refuse_unreadable
from ..metadata.views import viewed_dataset
from ..sources.converted import decoded
from ..sources.device import DeviceSource
from ..sources.flags import refuse_boolean_parts, refuse_flags
from ..sources.source import SourceMaker, TokenSource
from ..sources.stored_array import refuse_reversed_array
from .array_reading import read_wanted
from .backing_checks import check_backing_datasets
from .disk_array import DiskArray
from .named import refuse_parts
from .references import names_files

EXPECTED = "an array or the name of a file"


@dataclass(frozen=True, slots=True)
class MatchedArray:
    """An array whose axes were matched to those of other inputs.

    ``layout`` follows from the names of its dimensions. ``positions`` has the indices to read along each axis that its
    labels reorder, by the letter of the axis.
    """

    array: Any
    layout: Layout
    positions: Mapping[str, np.ndarray]


def as_source(array: Any, argument: str, layout: str | Layout | None = None) -> TokenSource:
    """Return a token source for ``array``. ``layout`` defaults to the array's own, or to the usual one for its rank.

    Only lists are copied. Raises ArgumentError, naming ``argument``, for scalars, GPU arrays if CuPy is not installed,
    elements that are not real numbers, and layouts that do not fit.

    >>> as_source(np.zeros((2, 100, 64), "float32"), "q").shape
    (1, 2, 100, 64)
    """
    positions = None
    if isinstance(array, MatchedArray):
        layout = array.layout
        positions = array.positions
        array = array.array
    if is_plain(array):
        return memory_source(as_array(array, argument), argument, layout)
    if isinstance(array, SourceMaker):
        return array.source(argument, layout)
    if has_labels(array):
        source = labelled_source(array, argument, layout, positions)
        if source is not None:
            return source
    check_open(array, argument)
    if isinstance(array, DiskArray):
        element_dtype(array.dtype, argument)
        refuse_flags(array.stored, argument)
        array.check_has_tokens(argument)
        if layout is not None or array.ndim <= 1:  # the axis of a vector depends on the argument
            if not isinstance(layout, str):  # only the user's own layout settles the order of MATLAB's axes
                refuse_reversed_array(array.stored, argument)
            array = array.in_layout(parse_layout(layout, array.ndim, argument))
        if argument in PAIR_INPUTS and array.layout.name not in ("n", "d"):  # it has more than queries or keys
            remedy = "Join them in a virtual dataset, or store each with a single axis, that of the keys."
            refuse_parts(array.stored, argument, remedy)
        if argument == "bias":
            refuse_boolean_parts(array.stored)
        array.check_axes(argument)
        return array.source()
    if is_dataset(array):
        return _dataset_source(array, argument, layout)
    if is_short_in_h5netcdf(array):  # h5netcdf would copy all of it for each slice
        return _dataset_source(dataset_behind(array), argument, parse_layout(layout, array.ndim, argument))
    if is_sliced(array):
        return _sliced_source(array, argument, layout, positions)
    return memory_source(as_array(array, argument), argument, layout)


def is_short_in_h5netcdf(array: Any) -> bool:
    """Whether ``array`` is a variable of h5netcdf that ends before its unlimited dimension does."""
    dataset = dataset_behind(array) if library_of(array) == "h5netcdf" else None
    return dataset is not None and is_short(dataset)


def _sliced_source(
    array: Any, argument: str, layout: str | Layout | None, positions: Mapping[str, np.ndarray] | None
) -> TokenSource:
    rank = len(array.shape if is_sparse(array) else sliceable(array, argument).shape)
    dataset = viewed_dataset(array)
    if dataset is not None:  # the attributes of a dataset also apply to its views
        from ..h5.stored import view_layout

        layout = view_layout(dataset, rank, argument, layout)
    elif layout is None:
        layout = layout_of_open_zarr(array)
    check_backing_datasets(array, argument)
    dtype = element_dtype(element_type(array, argument), argument)
    axes = parse_layout(layout, rank, argument)
    source = SlicedSource(array, dtype, axes, argument, positions=positions)
    return decoded(source, encoding_of(array, dtype, argument), argument)


def layout_of_open_zarr(array: Any) -> Layout | None:
    """Return the layout that the attributes of a Zarr array state; None for other arrays, or if none fits its rank.

    Other programs have attributes of the same name, and an open array has never been refused for one. The axis of a
    vector depends on the argument, as it does for a name.
    """
    if library_of(array) != "zarr" or array.ndim <= 1:
        return None
    from ..zarr.store import dimensions

    name = stated_layout(array.attrs, dimensions(array), array.shape, str(array.store_path))
    is_usable = isinstance(name, str) and name in LAYOUTS + LSE_LAYOUTS and len(name) == array.ndim
    return Layout(name) if is_usable else None


def memory_source(array: Any, argument: str, layout: str | Layout | None) -> TokenSource:
    """Return ``as_source`` of a NumPy or CuPy array. It needs no closing."""
    if array.dtype.kind in "OU":
        refuse_file_names(array, argument)
    element_dtype(array.dtype, argument)
    parsed = parse_layout(layout, array.ndim, argument)
    if type(array) is not np.ndarray:
        return DeviceSource(array, parsed, argument)
    owner = None if array.base is None else base_memmap(array)
    return HostSource(array, parsed, argument) if owner is None else MemmapSource(array, parsed, argument, owner)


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


def is_dataset(array: object) -> bool:
    """Whether ``array`` is an h5py dataset. Does not import h5py."""
    h5py = sys.modules.get("h5py")
    return h5py is not None and isinstance(array, h5py.Dataset)


def check_open(array: object, argument: str) -> None:
    """Raise ArgumentError for an array whose shape and type are unavailable, as in a file that is closed."""
    if type(array) is np.ndarray:
        return
    refuse_unreadable(array, argument)
    remedy = 'Use it while its file is open, or pass "file.h5:/name".'
    dataset = array if is_dataset(array) else viewed_dataset(array)
    if dataset is not None and not dataset:
        sentence = "its file is closed"
        raise ArgumentError(argument, "a dataset of a closed file", "an open one", remedy, sentence=sentence)
    if library_of(array) == "dask" and type(array).__name__.startswith("Delayed"):  # it claims every attribute
        remedy = f"Pass dask.array.from_delayed({argument}, shape, dtype)."
        raise ArgumentError(argument, "a delayed value of Dask", "an array with a shape", remedy)
    if library_of(array) == "tables" and not getattr(array, "_v_isopen", True):
        raise ArgumentError(argument, "an array of a closed file", "an open one", remedy, sentence="its file is closed")
    if library_of(array) in ("netCDF4", "h5netcdf"):
        if hasattr(type(array), "groups"):
            sentence = "it is a whole file or group, not one of its variables"
            remedy = f'Pass {argument}["name"].'
            raise ArgumentError(argument, type_phrase(array), "one of its variables", remedy, sentence=sentence)
        try:
            if hasattr(type(array), "__getitem__"):
                len(array.shape)  # type: ignore[attr-defined]
        except (*READ_ERRORS, AttributeError, KeyError, TypeError) as error:  # h5netcdf 1.4 raises the last
            found = "an array of a closed file"
            sentence = "its file is closed"
            raise ArgumentError(argument, found, "an open one", remedy, sentence=sentence) from error


def check_comparable(array: object, argument: str) -> None:
    """Raise ArgumentError, naming ``argument``, if the values of ``array`` are not simply its stored elements.

    This is so for masked arrays, and for h5py datasets whose attributes change the meaning of the elements. Raises
    StorageError for a dataset that cannot be read here.
    """
    refuse_mask(array, argument)
    dataset = array if is_dataset(array) else viewed_dataset(array)
    if dataset is not None:
        from ..h5.stored import check_meaning

        check_meaning(dataset, argument)
        require_sources(dataset, argument)
    if library_of(array) in ("zarr", "h5netcdf"):
        missing_marks(array, argument)  # raises if it is packed: its dtype is not that of its values
    if isinstance(array, DiskArray):
        array.check_axes(argument)


def as_array(array: object, argument: str) -> Any:
    """Return ``array``, of any library, as a NumPy or CuPy array over the same memory. Raises as ``as_source`` does."""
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
        return np.ndarray.view(array, np.ndarray)
    refuse_unreadable(array, argument)
    if isinstance(array, (list, tuple, range)):
        return _list_array(array, argument)
    if hasattr(array, "__dlpack__") and hasattr(array, "__dlpack_device__"):
        return host_view(array, argument, EXPECTED)
    # NumPy's scalars have the array interface, too, but are refused like other numbers.
    if not isinstance(array, np.generic) and hasattr(array, "__array_interface__"):
        return np.asarray(array)
    if library_of(array) in ("h5py", "zarr") and type(array).__name__ == "Group" and array:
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
        remedy = f"To join these files along their tokens, pass cqsa.open({argument}), or a pattern that matches them."
        sentence = "it is a list of file names, not an array"
        raise ArgumentError(argument, "a list of file names", "one array", remedy, sentence=sentence)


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


def _dataset_source(dataset: object, argument: str, layout: str | Layout | None) -> TokenSource:
    """Return a token source for an open h5py dataset.

    Contiguous data in a file that is open read-only are read by position. All others are read through h5py, which may
    hold changes that are not in the file yet.
    """
    from ..h5.chunked import ChunkedSource
    from ..h5.stored import inspect

    virtual = virtual_array(dataset, argument, layout)
    if virtual is not None:
        refuse_flags(virtual.stored, argument)
        virtual.check_axes(argument)
        return virtual.source()
    stored = inspect(dataset, argument, layout)
    refuse_flags(stored, argument)
    DiskArray(stored).check_has_tokens(argument)
    refuse_reversed_array(stored, argument)
    if stored.offset is not None:
        return DiskArray(stored).source()
    stored.check_readable()
    return decoded(ChunkedSource(dataset, stored, owns_file=False), stored.encoding, argument)


def virtual_array(
    dataset: Any, argument: str, layout: str | Layout | None = None, *, follow_links: bool = False
) -> DiskArray | None:
    """Return an open h5py dataset as the array of its sources; None unless it is virtual. Raises as ``dataset``."""
    if not (dataset and is_virtual(dataset)):
        return None
    from ..h5.open_virtual import check_same_sources, may_have_other_sources
    from ..h5.stored import inspect

    is_writable = dataset.file.mode != "r"
    if is_writable:
        dataset.file.flush()  # it may hold sources too, which are opened by name
    own = inspect(dataset, argument, layout)
    stored = with_sources(own, dataset, argument, follow_links=follow_links)
    if stored.unreadable is None and may_have_other_sources(dataset, own):
        check_same_sources(dataset, own, stored, partial(read_wanted, stored, None))
    return DiskArray(replace(stored, file_mtime_ns=0) if is_writable else stored)
