"""Find the Blosc chunks of a Zarr array that are cut short.

Blosc takes the length of a chunk from its header, and reads beyond the end of a shorter one: it returns whatever lies
there in memory, or crashes. Other codecs raise an error.
"""

from __future__ import annotations

import os
import posixpath
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import product
from typing import Any

import numpy as np

from ...system.errors import StorageError, as_storage_error
from ...system.library_internals import is_lazy_in_xarray, xarray_selections
from ..metadata.conventions import library_of
from .backing import backing_arrays

_HEADER = struct.Struct("<12xI")  # it ends with the length of the compressed chunk
# Reading the header of a chunk costs about 2 % of reading the chunk. The headers of a large store are read only for a
# Dask array that has this share of its elements.
_MIN_SHARE = 1 / 16
_FEW_CHUNKS = 1000


def _has_blosc_chunks(array: Any) -> bool:
    """Whether ``array`` is of Zarr, with one frame of Blosc in each file. The index of a shard has a checksum."""
    compressors = getattr(array, "compressors", ()) if library_of(array) == "zarr" else ()
    if not compressors or array.shards:
        return False
    return type(compressors[-1]).__name__ in ("Blosc", "BloscCodec")


def with_checked_chunks(array: Any) -> Any:
    """Return a Zarr ``array`` that raises StorageError when it reads a short chunk; any other as it is."""
    if not _has_blosc_chunks(array):
        return array
    import zarr

    place = zarr.storage.StorePath(_checking_store()(array.store), array.path)
    return zarr.Array(zarr.AsyncArray(array.metadata, place))


@cache
def _checking_store() -> Any:
    from zarr.storage import WrapperStore

    class CheckingStore(WrapperStore[Any]):
        async def get(self, key: str, prototype: Any, byte_range: Any = None) -> Any:
            chunk = await super().get(key, prototype, byte_range)
            if chunk is not None and byte_range is None:
                _check_length(chunk[: _HEADER.size].to_bytes(), len(chunk), key)
            return chunk

    return CheckingStore


def check_backing_chunks(array: Any, argument: str) -> None:
    """Raise StorageError if xarray or Dask reads ``array`` from a local Zarr array that has a short chunk."""
    if "zarr" not in sys.modules or library_of(array) not in ("xarray", "dask"):
        return
    for backing in filter(_has_blosc_chunks, backing_arrays(array)):
        is_cheap = backing.nchunks <= _FEW_CHUNKS or array.size >= _MIN_SHARE * backing.size
        if is_cheap or is_lazy_in_xarray(array):  # Dask does not tell what it selects
            with as_storage_error(f"{argument} cannot be read"):
                _check_chunks(backing.store, _selected_keys(array, backing))


def _selected_keys(array: Any, backing: Any) -> Iterator[str]:
    """Yield the keys of the chunks that xarray has selected from ``backing`` along each axis; for Dask, all keys."""
    selections = xarray_selections(array)
    selection = selections[-1] if selections else (slice(None),) * backing.ndim
    for indices in product(*map(_chunk_indices, selection, backing.shape, backing.chunks)):
        yield posixpath.join(backing.path, backing.metadata.encode_chunk_key(indices))


def _chunk_indices(selected: Any, length: int, chunk: int) -> Iterable[int]:
    if not isinstance(selected, slice):
        return np.unique(np.asarray(selected) % length // chunk).tolist()
    positions = range(length)[selected]
    close_enough = positions[:: max(1, chunk // abs(positions.step))]  # no chunk lies between two of these
    return sorted({position // chunk for position in (*close_enough, *positions[-1:])})


def local_folder(store: Any) -> str | None:
    """Return the folder of a Zarr store; None if it is not local. Dask opens local stores through fsspec too."""
    protocols = getattr(getattr(store, "fs", None), "protocol", ())
    if "local" in protocols:
        return str(store.path)
    return getattr(store, "root", None)


def _check_chunks(store: Any, keys: Iterable[str]) -> None:
    """Check these chunks of a folder or a zip file. A missing chunk holds only the fill value."""
    folder = local_folder(store)
    if folder is not None:
        for path in (os.path.join(folder, key) for key in keys):
            with suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
                _check_length(file.read(_HEADER.size), os.fstat(file.fileno()).st_size, path)
    elif type(store).__name__ == "ZipStore" and store.read_only:
        import zipfile

        with zipfile.ZipFile(store.path) as archive:
            for key in keys:
                with suppress(KeyError), archive.open(key) as member:
                    _check_length(member.read(_HEADER.size), archive.getinfo(key).file_size, key)


def _check_length(header: bytes, size_bytes: int, name: str) -> None:
    if size_bytes < _HEADER.size or size_bytes < _HEADER.unpack(header)[0]:
        raise StorageError(
            f"the Zarr chunk {name} is shorter than its header says. It is truncated: copy or write the store again."
        )
