"""Copy Dask and xarray arrays to Zarr arrays beside the output, because their values may not be in any file."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from string import digits
from typing import Any

import numpy as np

from ..calls.request import Request
from ..durable import stored_request
from ..durable.records.call_record import is_unfinished
from ..storage import check_target, describe_argument
from ..storage.arguments.coordinates import coordinates_of
from ..storage.arguments.dimensions import is_file_name
from ..storage.arguments.places import places_behind
from ..storage.arguments.unchanged import only_reads
from ..storage.base.dtypes import BFLOAT16
from ..storage.coordinates.stored_labels import LEVELS
from ..storage.kinds.labelled import pandas_index
from ..storage.libraries.dask_arrays import computed_in_caller, computing_with, dask_array_in, with_kept_locks
from ..storage.libraries.sliced import SLICE_ERRORS, element_type, may_have_masked_elements
from ..storage.lookup.file_state import state_at
from ..storage.metadata.conventions import library_of, missing_marks
from ..storage.metadata.coordinate_variable import TEXT, Variable, omitted_on_error
from ..storage.metadata.encoding import Encoding
from ..storage.metadata.shown_numbers import input_encoding
from ..storage.writing.creation import no_room_error
from ..storage.zarr.store import ZARR_METADATA, dimensions, metadata_file
from ..system.disks import rename_folder, require_free_space
from ..system.errors import ArgumentError, StorageError, as_storage_error
from ..system.library_internals import dask_has_same_tasks
from ..system.wording import Call, Choice, type_phrase

# The name of the values of an xarray.DataArray, in a group with their labels.
VALUES = "cqsa_values"


def is_lazy(array: Any) -> bool:
    """Whether ``array`` is a Dask array, which is not computed yet."""
    return library_of(array) == "dask" and hasattr(array, "to_zarr")


class Copies:
    """Writes arrays block by block to the folder ``out + ".inputs"``. ``compute`` returns the value of a Dask array.

    A copy is named after its Dask array, but other values may have that name, and the same values another. So an
    unfinished job compares its copies with the arrays, unless these are read unchanged from files that are older.
    """

    def __init__(self, compute: Callable[[Any], Any] = computed_in_caller) -> None:
        self.compute = compute
        self._written: dict[str, str] = {}  # by the store of an array, the one that has its values
        self._read_backs: dict[str, Any] = {}
        self._arrays_by_name: dict[str, list[Any]] = {}

    def place_of(self, array: Any, argument: str, request: Request) -> str | None:
        """Return the path of a Zarr array with the content of ``array``; None unless it is a Dask or xarray array."""
        if not describe_argument(array).is_copied:
            return None
        is_distributed = array.chunks is not None  # other arrays are in this process, or are read by it
        chunked = array if is_distributed else array.chunk("auto")
        store = self._store_of(chunked, request, is_named_by_content=not is_distributed)
        if not self._has_copy(store, array, request):
            with computing_with(self.compute):
                dtype = element_type(array, argument)  # a packed variable of netCDF4 declares integers
            with as_storage_error(f"{argument} cannot be copied to {store}"):
                compute = self.compute if is_distributed else computed_in_caller
                earlier = self._earlier_store(array, argument, store, request)
                self._written[store] = _copy(chunked, dtype, argument, store, earlier, request, compute)
        elif store not in self._written and is_distributed and request.options.check_inputs != "trust":
            self._compare_with_copy(array, argument, store, request.out)
        return _values_in(self._written.setdefault(store, store), array)

    def _earlier_store(self, array: Any, argument: str, store: str, request: Request) -> str:
        """Return the unhashed copy that an unfinished job has for ``argument`` if ``store`` is new; else ``store``."""
        if os.path.exists(store) or request.options.restart or not is_unfinished(request.out):
            return store
        _, records, _ = stored_request(request.out)
        values = "" if is_lazy(array) else f"/{VALUES}"
        stores = []
        for name, record in records.items():
            match = re.search(rf"\.inputs/([^/]+){values}/zarr\.json$", record.relative or "")
            if match and record.full is None and name.rstrip(digits) == argument:
                stores.append(f"{request.out}.inputs/{match[1]}")
        # Of several masks, take the first that no array has claimed.
        return min(stores, key=lambda earlier: earlier in self._written.values(), default=store)

    def _compare_with_copy(self, array: Any, argument: str, store: str, out: str) -> None:
        """Raise StorageError if ``array`` computes other values than its copy, which stands in for lost files."""
        import zarr

        files = {place.file for place in places_behind(array)}
        if only_reads(array, files) or not all(map(os.path.exists, files)):
            return
        with as_storage_error(f"{argument} cannot be compared with {store}"), suppress(FileNotFoundError):
            old = zarr.open_array(_values_in(store, array), mode="r")
            if _any_block(array, partial(_write_block, new=None, old=old, argument=argument), self.compute):
                raise _other_values_error(argument, out)

    def read_back(self, array: Any, request: Request) -> Any:
        """Return an array like ``array`` whose values come from its copy, if Dask computes it and it has a copy.

        Each slice of the original could compute all of its source again, and that source may be gone.
        """
        if not describe_argument(array).is_copied or array.chunks is None:
            return array
        store = self._store_of(array, request)
        if not self._has_copy(store, array, request):
            return array
        if store not in self._read_backs:  # inputs of the same array must stay the same
            path = _values_in(self._written.get(store, store), array)
            values = _lazy_values(path, is_masked=may_have_masked_elements(array))
            self._read_backs[store] = values if is_lazy(array) else array.copy(deep=False, data=values)
        return self._read_backs[store]

    def _has_copy(self, store: str, array: Any, request: Request) -> bool:
        return store in self._written or (_is_copy_of_job(store, request) and not _has_newer_files(array, store))

    def _store_of(self, chunked: Any, request: Request, *, is_named_by_content: bool = False) -> str:
        """Return the path of the copy of a Dask array, or of an xarray array that wraps one."""
        from dask.base import tokenize

        name = chunked.name if is_lazy(chunked) else f"xarray-{tokenize(chunked)}"
        name = re.sub(r"[^0-9A-Za-z-]", "-", name)
        if not is_named_by_content:
            name += self._suffix(name.lower(), dask_array_in(chunked))  # a file system may ignore case
        return f"{request.out}.inputs/{name}.zarr"

    def _suffix(self, name: str, lazy: Any) -> str:
        """Number the different arrays of one name, as ``x.chunk(token=50)`` makes them. The first has no suffix."""
        arrays = self._arrays_by_name.setdefault(name, [])
        for number, other in enumerate(arrays):
            if other.name == lazy.name and dask_has_same_tasks(lazy, other):
                return f"_{number}" if number else ""
        arrays.append(lazy)
        return self._suffix(name, lazy)


def _is_copy_of_job(store: str, request: Request) -> bool:
    """Whether ``store`` exists, and ``request`` continues the job for which it was written."""
    return is_unfinished(request.out) and not request.options.restart and os.path.exists(store)


def _has_newer_files(array: Any, store: str) -> bool:
    """Whether a file behind ``array`` may have been written or replaced since its copy in ``store`` was begun."""
    with as_storage_error(f"the copy {store} cannot be read"):
        copied_ns = os.stat(os.path.join(store, "zarr.json")).st_mtime_ns
    paths = {place.file for place in places_behind(array)}
    paths |= {os.path.join(path, name) for path in paths for name in ZARR_METADATA}  # these stand for all chunks
    for path in paths:
        with suppress(OSError):  # the copy stands in for a file that is gone
            state = state_at(path)
            if max(state.mtime_ns, state.ctime_ns) >= copied_ns:
                return True
    return False


def _values_in(store: str, array: Any) -> str:
    """Return the path of the values. The copy of an xarray array is a group, which holds its labels beside them."""
    return store if is_lazy(array) else os.path.join(store, VALUES)


def _lazy_values(path: str, *, is_masked: bool) -> Any:
    """Return the values of a copy as a Dask array. The copy has NaN where the original ``is_masked``."""
    import dask.array
    import zarr

    with as_storage_error(f"the copy {path} cannot be read", kinds=SLICE_ERRORS):
        stored = zarr.open_array(path, mode="r")
    values = dask.array.from_array(stored, chunks=stored.chunks, name=False)
    if stored.attrs.get("dtype") == "bfloat16":
        return values.view(BFLOAT16)
    return dask.array.ma.masked_invalid(values) if is_masked else values


def check_copyable(array: Any, argument: str) -> None:
    """Raise ArgumentError unless ``Copies`` can write this array of Dask or xarray."""
    if not (find_spec("dask") and find_spec("zarr")):
        remedy = "Pass the name of its file, or install them: pip install dask zarr."
        expected = "the packages dask and zarr, which copy it"
        sentence = "copying it for the workers needs the packages dask and zarr"
        raise ArgumentError(argument, type_phrase(array), expected, remedy, sentence=sentence)
    if array.dtype.kind not in "biuf" and array.dtype != BFLOAT16:
        raise ArgumentError(argument, f"dtype {array.dtype}", "real numbers", "Convert it with astype.")
    if not array.ndim or not array.size > 0:  # Dask's unknown lengths are NaN
        remedy = f"If lengths are unknown, compute them: {argument}.compute_chunk_sizes()."
        raise ArgumentError(argument, f"shape {array.shape}", "axes with known lengths of at least 1", remedy)


def _copy(
    array: Any, dtype: np.dtype, argument: str, store: str, earlier: str, request: Request,
    compute: Callable[[Any], Any],
) -> str:  # fmt: skip
    """Write ``array``, whose blocks have this ``dtype``, to a temporary Zarr store, which then replaces ``store``.

    If the store ``earlier`` has the same content, return that one instead: a job or an output may refer to it.
    ``array`` is a Dask array, or an xarray array that wraps one.
    """
    if dtype.kind not in "biu":  # Zarr compresses the copy, but only masks and counts shrink much
        size_bytes = array.size * dtype.itemsize
        try:
            require_free_space(os.path.dirname(request.out), size_bytes)
        except OSError as error:
            raise no_room_error(os.path.dirname(store), size_bytes, error) from error
    _make_private_folder(os.path.dirname(store))
    temporary = f"{store}.{secrets.token_hex(4)}"
    try:
        new = _create(array, dtype, argument, temporary, dask_array_in(array).chunksize)
        old = _comparable_array(_values_in(earlier, array), new)
        encoding = input_encoding(array, dtype, argument)
        write = partial(_write_block, new=new, old=old, argument=argument, encoding=encoding)
        if not _any_block(array, write, compute):
            return earlier
        if _is_copy_of_job(store, request):
            raise _other_values_error(argument, request.out)
        # Raise before the old copy is lost, if an existing output may not be replaced.
        check_target(request.out, (), overwrite=request.options.overwrite, of_job=True)
        shutil.rmtree(store, ignore_errors=True)
        rename_folder(temporary, store)
        return store
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _any_block(array: Any, function: Callable[..., np.ndarray], compute: Callable[[Any], Any]) -> bool:
    """Call ``function`` in a task for each block of ``array``, and return whether it has returned True for any."""
    lazy = dask_array_in(array)
    lazy = lazy.rechunk(lazy.chunksize)  # Zarr needs equal blocks
    meta = np.empty((0,) * lazy.ndim, bool)
    task_name = f"cqsa-copy-{secrets.token_hex(16)}"
    results = lazy.map_blocks(function, chunks=(1,) * lazy.ndim, meta=meta, dtype=bool, name=task_name)
    return bool(compute(with_kept_locks(results.any())))


def _make_private_folder(folder: str) -> None:
    """Make the folder of the copies, which only its owner may enter: an array does not tell who may see its values.

    A folder that exists stays open to its group if that may write in it, as workers of other users must.
    """
    os.makedirs(folder, stat.S_IRWXU, exist_ok=True)
    mode = stat.S_IMODE(os.stat(folder).st_mode)
    closed = stat.S_IRWXO if mode & stat.S_IWGRP else stat.S_IRWXO | stat.S_IRWXG
    if mode & closed:
        with suppress(OSError):  # it is of another user, or its disk has no permissions
            os.chmod(folder, mode & ~closed)


def _other_values_error(argument: str, out: str) -> StorageError:
    return StorageError(
        f"{argument}: its values have changed since the unfinished job of {out} copied them. To finish the job with"
        " the old values, use ", Call("resume", out), ". To use the new ones, start over with ",
        Choice("restart", True, rare=True), ".",
    )  # fmt: skip


def _comparable_array(path: str, new: Any) -> Any:
    """Return the Zarr array at ``path`` if it has the shape, type, dimensions and attributes of ``new``, or None."""
    import zarr

    if not metadata_file(path):
        return None
    old = zarr.open_array(path, mode="r")
    # The copies of earlier releases do not list their coordinates, and those of 0.11 have an attribute nodata.
    old_attributes, new_attributes = ({**array.attrs, "coordinates": "", "nodata": ""} for array in (old, new))
    is_alike = (old.shape, old.dtype, old_attributes) == (new.shape, new.dtype, new_attributes)
    return old if is_alike and dimensions(old) == dimensions(new) else None


def _create(array: Any, dtype: np.dtype, argument: str, store: str, chunks: tuple[int, ...]) -> Any:
    """Return an empty Zarr array like ``array``, with its names and coordinates."""
    import zarr

    marks = missing_marks(array, argument)
    attributes: dict[str, Any] = {key: np.asarray(mark).tolist() for key, mark in marks.items()}
    if dtype == BFLOAT16:  # Zarr has no such type
        dtype = np.dtype(np.uint16)
        attributes["dtype"] = "bfloat16"
    dtype = dtype.newbyteorder("=")
    settings = {"shape": array.shape, "chunks": chunks, "dtype": dtype, "attributes": attributes, "zarr_format": 3}
    if is_lazy(array):
        return zarr.create_array(store, **settings)
    zarr.create_group(store, zarr_format=3)
    written = []
    for name, variable in coordinates_of(array, array.sizes).items():
        if name in array.dims or is_file_name(name):
            with omitted_on_error(name):
                _write_coordinate(store, variable)
                written.append(name)
    for name in (getattr(array, "xindexes", {}).keys() & set(array.dims)) - set(written):
        index = pandas_index(array, name)
        if index is not None:
            _write_labels(store, str(name), array[name].values, index.names)
    auxiliary = [name for name in written if name not in array.dims]
    if auxiliary:
        attributes["coordinates"] = " ".join(auxiliary)
    return zarr.create_array(store, name=VALUES, dimension_names=list(map(str, array.dims)), **settings)


def _write_coordinate(store: str, variable: Variable) -> None:
    import zarr

    labels = variable.read(tuple(slice(0, length) for length in variable.shape))
    attributes = {name: np.asarray(value).tolist() for name, value in variable.attributes.items()}
    stored = zarr.create_array(
        store, name=str(variable.name), shape=variable.shape, dtype=str if variable.dtype == TEXT else variable.dtype,
        attributes=attributes, dimension_names=list(map(str, variable.dimensions)),
    )  # fmt: skip
    stored[...] = labels


def _write_labels(store: str, name: str, labels: np.ndarray, levels: Sequence[Any]) -> None:
    """Write labels that an output cannot hold, such as those of a MultiIndex. Inputs are still matched by them."""
    import zarr

    attributes: dict[str, Any] = {LEVELS: [None if level is None else str(level) for level in levels]}
    are_numbers = labels.dtype.kind in "iuf"
    dtype: Any = labels.dtype if are_numbers else str
    stored = zarr.create_array(store, name=name, shape=labels.shape, dtype=dtype, attributes=attributes)
    stored[:] = labels if are_numbers else np.array(list(map(str, labels)), object)


def _write_block(
    block: Any, *, new: Any, old: Any, argument: str, encoding: Encoding | None = None, block_info: Any = None
) -> np.ndarray:
    """Write a block to the Zarr array ``new``, if any, and return whether ``old`` has other bytes there."""
    where = tuple(slice(*ends) for ends in block_info[0]["array-location"])
    values = describe_argument(block, argument).values()  # Zarr would drop a mask
    if encoding is not None and encoding.doubts:  # the copy has no way to refuse them
        encoding.as_floats().decoded(values, argument)
    dtype = old.dtype if new is None else new.dtype
    values = values.view(np.uint16) if values.dtype == BFLOAT16 else values.astype(dtype, copy=False)
    if new is not None:
        new[where] = values
    differs = old is None or old[where].tobytes() != values.tobytes()
    return np.full((1,) * values.ndim, differs)
