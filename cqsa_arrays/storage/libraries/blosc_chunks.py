"""Find the Blosc chunks of a Zarr array that are cut short.

Blosc takes the length of a chunk from its header, and reads beyond the end of a shorter one: it returns whatever lies
there in memory, or crashes. Other codecs raise an error.
"""

from __future__ import annotations

import os
import re
import struct
import sys
from functools import cache
from typing import Any

from ...system.errors import StorageError, as_storage_error
from ..metadata.conventions import library_of
from .backing import backing_arrays

_HEADER = struct.Struct("<12xI")  # it ends with the length of the compressed chunk
_CHUNK_NAME = re.compile(r"(c\.)?\d+(\.\d+)*")  # the last part of a key
# Reading the header of a chunk costs about 2 % of reading the chunk. The headers of a large store are read only for an
# array that has this share of its elements.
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
    """Raise StorageError if xarray or Dask reads ``array`` from a Zarr array in a folder that has a short chunk."""
    if "zarr" not in sys.modules or library_of(array) not in ("xarray", "dask"):
        return
    for backing in filter(_has_blosc_chunks, backing_arrays(array)):
        is_cheap = backing.nchunks <= _FEW_CHUNKS or array.size >= _MIN_SHARE * backing.size
        folder = local_folder(backing.store)
        if is_cheap and folder is not None:
            with as_storage_error(f"{argument} cannot be read"):
                _check_files(os.path.join(folder, backing.path))


def local_folder(store: Any) -> str | None:
    """Return the folder of a Zarr store; None if it is not local. Dask opens local stores through fsspec too."""
    protocols = getattr(getattr(store, "fs", None), "protocol", ())
    if "local" in protocols:
        return str(store.path)
    return getattr(store, "root", None)


def _check_files(array_folder: str) -> None:
    for folder, _, names in os.walk(array_folder):
        for name in filter(_CHUNK_NAME.fullmatch, names):
            path = os.path.join(folder, name)
            with open(path, "rb", buffering=0) as file:
                _check_length(file.read(_HEADER.size), os.fstat(file.fileno()).st_size, path)


def _check_length(header: bytes, size_bytes: int, name: str) -> None:
    if size_bytes < _HEADER.size or size_bytes < _HEADER.unpack(header)[0]:
        raise StorageError(
            f"the Zarr chunk {name} is shorter than its header says. It is truncated: copy or write the store again."
        )
