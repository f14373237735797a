"""Turn the inputs of a call on a cluster into arrays in files, which every worker can open."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from typing import Any

import numpy as np

from ..calls.arguments import named_array
from ..calls.input_files import protect_places
from ..calls.masks import with_arrays
from ..calls.open_inputs import with_matched_parameters
from ..calls.parts import takes_call_layout, with_parts_opened
from ..calls.request import Request
from ..calls.untraced_inputs import refusing_untraced_inputs
from ..scoring.masking.condition import Condition
from ..storage import DiskArray, dataset, place_of
from ..storage.arguments.places import FileRegion, places_behind
from ..storage.base.layout import NO_LAYOUT, PAIR_INPUTS, TOKENS_FIRST, Layout, parse_layout
from ..storage.flat import raw
from ..storage.grids.patches import Patches, cells_of
from ..storage.libraries.host import base_memmap
from ..storage.metadata.conventions import library_of
from ..storage.opening.adapters import as_source, check_open, is_dataset
from ..storage.sources.inputs import MASKS
from ..system.errors import ArgumentError, CqsaError
from ..system.wording import type_phrase
from .copies import Copies, check_copyable, is_copied

# Takes an array, the name of its argument and its layout, and returns the array that replaces it.
_Change = Callable[[Any, str, str | Layout | None], Any]


def with_files_opened(request: Request) -> Request:
    """Return ``request`` with a DiskArray for each input that is in a file, and with its labelled parameters matched.

    Arrays of Dask and xarray stay as they are. Raises ArgumentError for inputs that workers cannot reach.
    """

    def open_array(array: Any, argument: str, layout: str | Layout | None) -> Any:
        if is_copied(array):
            check_copyable(array, argument)
            return array
        if argument in PAIR_INPUTS and request.k is not None:
            _refuse_vector_of_queries(array, argument)
        # A place is the name of an array in a file, such as "x.h5:/q".
        place = _place_of_open(array, argument)
        if place and isinstance(array, np.ndarray):  # a map has no layout, even if its file states one
            layout = layout or parse_layout(None, array.ndim, argument)
        return named_array(place or array, argument, layout, request.options)

    request = _with_changed_inputs(with_parts_opened(request), open_array)
    for spec in request.reduction.all_inputs:
        array = cells_of(request.arrays.get(spec.name))
        if isinstance(array, DiskArray) or is_copied(array):
            continue
        if spec.made_by is None:
            raise not_in_a_file(spec.name, type_phrase(array))
        if array is not None:  # only attention_backward takes these from the caller
            raise not_in_a_file("forward", "statistics in memory", "Pass the file that attention has written.")
    # A mask loses its recipe when its arrays are replaced.
    request = with_matched_parameters(request)
    return _with_changed_pairs(request, open_array)


def with_copies(request: Request, copies: Copies) -> Request:
    """Return a request ``with_files_opened``, with a DiskArray in the place of each array of Dask or xarray."""

    def open_copy(array: Any, argument: str, layout: str | Layout | None) -> Any:
        place = copies.place_of(array, argument, request)
        return named_array(place, argument, layout, request.options) if place else array

    _protect_copied_files(request, _given_arrays(request).values())
    return _with_changed_pairs(_with_changed_inputs(request, open_copy), open_copy)


def with_read_backs(request: Request, copies: Copies) -> Request:
    """Return a request ``with_files_opened``, in which the Dask arrays that have copies read these."""

    def read_back(array: Any, argument: str, layout: str | Layout | None) -> Any:
        return copies.read_back(array, request)

    return _with_changed_pairs(_with_changed_inputs(request, read_back), read_back)


def _with_changed_inputs(request: Request, change: _Change) -> Request:
    """Return ``request`` with ``change`` applied to the inputs of its reduction."""
    inputs = {}
    for spec in request.reduction.all_inputs:
        if spec.name in request.arrays:
            layout = request.layout if takes_call_layout(spec) else None
            inputs[spec.name] = _changed(request.arrays[spec.name], spec.name, layout, change)
    return request.with_arrays(inputs)


def _with_changed_pairs(request: Request, change: _Change) -> Request:
    """Return ``request`` with ``change`` applied to its bias, and to the arrays of its mask."""
    mask = with_arrays(request.mask, lambda array: _changed(array, "mask", None, change))
    return replace(request, mask=mask, bias=_changed(request.bias, "bias", None, change))


def _changed(array: Any, argument: str, layout: str | Layout | None, change: _Change) -> Any:
    if not isinstance(array, Patches):
        return change(array, argument, layout)
    array.open_cells().close()  # raises if its shape has changed
    return array.with_array(change(array.array, argument, TOKENS_FIRST))


def _refuse_vector_of_queries(array: Any, argument: str) -> None:
    """Raise ArgumentError for an open dataset that a local call applies to the queries, but by its name to the keys."""
    if not (is_dataset(array) and array and array.ndim == 1):
        return
    with closing(as_source(array, argument)) as source:
        if "d" in source.layout.name:
            return
    found = "an open vector whose attribute layout puts it along the queries"
    remedy = "To apply it to the keys, pass its name."
    raise ArgumentError(argument, found, "its name, on a cluster", remedy, sentence=f"it is {found}")


def _given_arrays(request: Request) -> dict[str, Any]:
    """Return the arrays of ``request`` by name, with those in its checked mask."""
    parts = request.mask.arrays if isinstance(request.mask, Condition) else []
    return request.arrays | {name: part.array for name, part in zip(MASKS, parts, strict=False)}


def _protect_copied_files(request: Request, arrays: Iterable[Any]) -> None:
    """Raise ArgumentError if the output may not replace a file behind a copied array. Workers see only the copies."""
    if not os.path.exists(request.out):
        return
    places: list[FileRegion] = []
    with refusing_untraced_inputs() if request.options.overwrite else nullcontext():
        for array in map(cells_of, arrays):
            if is_copied(array):
                places += places_behind(array)
    protect_places(request, places)


def not_in_a_file(argument: str, found: str, remedy: str = "Write it to a file that all workers see.") -> ArgumentError:
    """Return the error for an input that only the caller's process can read."""
    sentence = f"workers can only read arrays in files, but this is {found}"
    return ArgumentError(argument, found, "an array in a file", remedy, sentence=sentence)


def _place_of_open(array: Any, argument: str) -> str | None:
    """Return the name of an array that h5py, zarr or NumPy has opened; None if it is in no file.

    Raises ArgumentError for an array that is in a file, but that workers could not open by a name.
    """
    library = library_of(array)
    if is_dataset(array):
        return _place_of_dataset(array, argument)
    if library == "zarr" and hasattr(array, "shape"):
        if hasattr(array.store, "root"):  # a store in a local folder
            return os.path.join(array.store.root, array.path)
        if type(array.store).__name__ == "ZipStore":
            return f"{array.store.path}:{array.path}" if array.path else str(array.store.path)
    elif isinstance(array, np.ndarray) and not np.ma.isMaskedArray(array):
        owner = base_memmap(array)
        if owner is None or owner.filename is None:
            return None
        place = _place_of_map(array, owner)
        if place is not None:
            return place
        found = "a memory map that is reordered, copy-on-write, or of a file that has changed"
        raise not_in_a_file(argument, found, "Pass a contiguous slice of a shared map, or save this one with np.save.")
    if library in ("h5netcdf", "netCDF4", "tables", "tensorstore", "zarr"):
        remedy = f'Pass the name of its file, such as "file.nc:/{argument}", or the array as xarray opens it.'
        raise not_in_a_file(argument, f"an array of {library} that workers cannot open in the same way", remedy)
    return None


def _place_of_dataset(array: Any, argument: str) -> str | None:
    """Return the name of an open HDF5 dataset; None if its file is not on a disk."""
    from ..storage.h5.stored import inspect

    check_open(array, argument)
    stored = inspect(array, argument, NO_LAYOUT)
    if not stored.on_disk:
        return None
    place = place_of(stored.path, stored.name)
    if array.file.mode != "r":  # HDF5 locks the file, and holds back what was written
        raise not_in_a_file(argument, "a dataset whose file is open for writing", f"Close it, and pass {place!r}.")
    return place


def _place_of_map(array: np.ndarray, owner: np.memmap) -> str | None:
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
            # Compare the first elements too: the path may lead to another file by now.
            if is_in_order and is_alike and opened[...].flat[:256].tobytes() == array.flat[:256].tobytes():
                return place
    return None
