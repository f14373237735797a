"""Read an array of integers block by block, such as the ids of a billion tokens.

The values and the refusals are those of ``parameters.as_integers``, which reads the array whole.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import IO, Any

import numpy as np

from .. import flat
from ..base.archives import open_data
from ..base.tiles import Box, key_of, split, tile_shape, whole
from ..flat.array import FlatArray
from ..libraries.chunk_shapes import decoded_chunks_of
from ..libraries.sliced import LazyArray, read_errors, read_slice
from ..lookup.inspection import require_sources
from ..metadata.conventions import library_of
from ..metadata.netcdf import netcdf_shape
from ..sources.stored_array import JOINED
from ..zarr import store as zarr_store
from .adapters import check_open, is_dataset
from .disk_array import DiskArray
from .parameters import check_integers, hdf5_dataset, indirect_array, joined_along_tokens, read_whole
from .references import resolve_reference

# A block has about this many elements, or one chunk. It is long enough that opening a file for it costs little.
BLOCK_ELEMENTS = 1 << 20
# A slice of their arrays costs only its own chunks. Dask may compute all of its source for each slice.
_FILE_LIBRARIES = frozenset(("h5netcdf", "netCDF4", "tables", "zarr"))


@contextmanager
def opened_integers(values: Any, argument: str, remedy: str) -> Iterator[LazyArray | np.ndarray]:
    """Open ``values`` for ``blocks_of``. Integers in a file stay there, and each block is checked when it is read."""
    with ExitStack() as files:
        stored = _stored_integers(values, argument, files)
        if stored is not None:
            yield replace(stored, read=partial(_checked_block, stored, argument, remedy))
            return
    array = read_whole(values, argument)
    check_integers(array, argument, remedy)
    yield array


def blocks_of(array: LazyArray | np.ndarray) -> Iterator[tuple[Box, np.ndarray]]:
    """Yield boxes of whole chunks that tile ``array`` in C order, each with its values in their own type."""
    chunks = array.chunks if isinstance(array, LazyArray) else None
    tile = tile_shape(array.shape, 1, chunks, max_bytes=BLOCK_ELEMENTS)
    for box in split(whole(array.shape), tile):
        yield box, array[key_of(box)]


def _checked_block(array: LazyArray, argument: str, remedy: str, key: tuple[slice, ...]) -> np.ndarray:
    block = array[key]
    check_integers(block, argument, remedy)  # its attributes may have turned the stored integers into floats
    return block


def _stored_integers(values: Any, argument: str, files: ExitStack) -> LazyArray | None:
    """Open an array of integers in a file, which ``files`` closes. Return None for any other array."""
    if isinstance(values, (str, os.PathLike)):
        return _named_integers(os.fspath(values), argument, files)
    if isinstance(values, (np.ndarray, list)):
        return None
    check_open(values, argument)
    if isinstance(values, DiskArray):
        is_joined = values.stored.kind == JOINED
        return _of_disk_array(joined_along_tokens(values, argument) if is_joined else values)
    if is_dataset(values):
        require_sources(values, argument)
        return _of_dataset(values, argument)
    if library_of(values) in _FILE_LIBRARIES:
        return _of_library_array(values, argument)
    return None


def _named_integers(reference: str, argument: str, files: ExitStack) -> LazyArray | None:
    indirect = indirect_array(reference, argument)
    if indirect is not None:
        return _of_disk_array(indirect)
    path, name = resolve_reference(reference, argument)
    shard = flat.shard_of(path, name, argument)
    match = flat.flat_array(shard, name, argument)
    if match is not None:
        return _of_flat_array(shard, match[1], files)
    place = zarr_store._locate(path, name, argument)
    if place is not None:
        return _of_library_array(zarr_store.open_array(*place, argument), argument)
    return _of_dataset(files.enter_context(hdf5_dataset(path, name, argument)), argument)


def _has_integers(array: Any) -> bool:
    """Whether ``array`` has axes, and stores a single integer in each element."""
    dtype = getattr(array, "dtype", None)
    return isinstance(dtype, np.dtype) and dtype.kind in "iu" and bool(array.shape)


def _of_disk_array(array: DiskArray) -> LazyArray | None:
    stored = array.stored
    if not _has_integers(stored):
        return None
    chunks = stored.chunks
    if stored.has_parts:
        chunks = stored.oriented(max(stored.files, key=lambda part: part.chunk_bytes)).chunks
    if chunks is not None and len(chunks) != array.ndim:  # the sources of a virtual dataset may have other axes
        chunks = None
    return LazyArray(array.shape, stored.dtype, array.parameter_reader(), chunks)


def _of_dataset(dataset: Any, argument: str) -> LazyArray | None:
    with read_errors(argument, ...):
        if not _has_integers(dataset) or netcdf_shape(dataset) != dataset.shape:  # ``read_whole`` pads a short variable
            return None
    return _of_library_array(dataset, argument)


def _of_library_array(array: Any, argument: str) -> LazyArray | None:
    if not _has_integers(array):
        return None
    shape = tuple(map(int, array.shape))
    return LazyArray(shape, array.dtype, partial(read_slice, array, argument=argument), decoded_chunks_of(array))


def _of_flat_array(path: str, array: FlatArray, files: ExitStack) -> LazyArray | None:
    if array.unusable is not None or not _has_integers(array):
        return None
    file = files.enter_context(open_data(path, array.compressed_member))
    chunks = (*array.shape[:-1], 1) if array.fortran else None  # these make each block contiguous in the file
    return LazyArray(array.shape, array.dtype, partial(_read_contiguous, file, array), chunks)


def _read_contiguous(file: IO[bytes], array: FlatArray, key: tuple[slice, ...]) -> np.ndarray:
    """Read a box whose elements follow each other in ``file``."""
    order: Any = "F" if array.fortran else "C"
    first = np.ravel_multi_index([axis.start for axis in key], array.shape, order=order)
    shape = [axis.stop - axis.start for axis in key]
    file.seek(array.offset + int(first) * array.dtype.itemsize)
    elements = np.frombuffer(file.read(math.prod(shape) * array.dtype.itemsize), array.dtype)
    return elements.reshape(shape, order=order)
