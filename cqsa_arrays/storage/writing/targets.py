"""The caller's own arrays on disk as ``out``: one class for each library. ``target_sink`` writes results to them."""

from __future__ import annotations

import math
import operator
import os
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import ExitStack, closing
from copy import copy
from itertools import product
from typing import Any, Self

import numpy as np

from ...scoring.ranges import Range
from ...system.disks import has_free_space
from ...system.errors import ArgumentError
from ...system.platforms import host
from .. import h5
from ..base.dtypes import SLICE_BYTES
from ..base.rawfile import RawFile
from ..base.strides import compact_slices
from ..grids.missing import MissingCells
from ..kinds.describe import describe_argument
from ..kinds.file_libraries import is_netcdf_variable, is_zarr_array
from ..kinds.hdf5 import is_dataset
from ..libraries.host import WINDOW_BYTES, MappedPages, base_memmap
from ..libraries.netcdf_cache import has_fixed_cache, limited_cache
from ..libraries.sliced import LIBRARY_BYTES, NETCDF_LOCK
from ..libraries.undecoded import without_decoding
from ..metadata.dataset_storage import has_external_files
from ..metadata.netcdf import DEFAULT_FILLS
from ..zarr.store import enclosing_store
from . import zarr_codecs
from .creation import no_room_error, require_room
from .netcdf_gaps import NetcdfGaps, marking_bytes

Key = tuple[slice, ...]
# Copies of the elements that HDF5 holds while it encodes them: in whole chunks, after each filter, and as bytes.
HDF5_COPIES = 4
# The same for Zarr, whose threads encode the chunks of a shard together. Measured: up to 4.3.
ZARR_COPIES = 6
# What Zarr takes for each chunk of a shard. Measured: 3 KiB.
ZARR_CHUNK_BYTES = 4 << 10
# HDF5 drops the index entries of chunks once it has 2 MiB of them, which take 8.3 times as much memory.
MAX_INDEX_BYTES = 17 << 20
# The unit of st_blocks.
STAT_BLOCK_BYTES = 512
# The attributes by which readers unpack stored numbers, with the values that change nothing.
_PACKING = {"scale_factor": 1, "add_offset": 0}
# The drivers with which HDF5 writes to the one file that it names. Others use memory, or several files.
_PLAIN_DRIVERS = ("sec2", "stdio", "windows", "direct")
_NO_ATTRIBUTE = "cqsa_no_such_attribute"


class DiskTarget(ABC):
    """An ``array`` of the caller that receives a result. Only one thread at a time may write to it.

    ``chunks`` is the shape of the pieces that its library can only write whole; None if it has none. If it has several
    ``batch_axes``, ``shape`` counts them as one.
    """

    chunks: tuple[int, ...] | None = None
    batch_axes: tuple[int, ...] = ()
    max_chunks = 64  # in one write: a library takes memory for each

    def __init__(self, array: Any, dtype: np.dtype) -> None:
        self.array = array
        self.shape = tuple(array.shape)
        self.dtype = dtype.newbyteorder("=")  # every library converts the order of bytes
        self.place = describe_argument(array, "out").place

    @property
    def label(self) -> str:
        """Its name in plans and errors."""
        return "an array" if self.place is None else self.place.label

    @property
    def folder(self) -> str | None:
        """A folder on its disk that can take temporary files; None if there is none."""
        if self.place is None or not os.path.exists(self.place.file):
            return None
        folder = os.path.dirname(enclosing_store(self.place.file) or self.place.file)
        return folder if os.access(folder, os.W_OK | os.X_OK) else None

    def merged(self, batch_axes: tuple[int, ...]) -> Self:
        """Return this target with its first axes, ``batch_axes``, merged into one. Raises ArgumentError."""
        if self.shape[: len(batch_axes)] != batch_axes:
            remedy = "All arrays need the same axes before (heads, tokens, dim)."
            expected = f"the batch axes {batch_axes}, as q has"
            sentence = f"its shape {self.shape} does not begin with the batch axes of q, {batch_axes}"
            raise ArgumentError("out", f"shape {self.shape}", expected, remedy, sentence=sentence)
        merged = copy(self)
        merged.batch_axes = batch_axes
        merged.shape = (math.prod(batch_axes), *self.shape[len(batch_axes) :])
        return merged

    def with_missing_cells(self, missing: MissingCells) -> Self:
        """Return this target for a result whose ``missing`` cells are NaN. Most libraries need nothing else."""
        return self

    def missing_cell_bytes(self, write_bytes: int) -> int:
        """The further memory that a write of ``write_bytes`` takes ``with_missing_cells``."""
        return 0

    def fits(self, shape: tuple[int, ...]) -> bool:
        """Whether it takes a result of ``shape``."""
        return self.shape == shape

    @abstractmethod
    def check(self) -> None:
        """Raise ArgumentError unless it can be written, and would be read back as written. Changes nothing."""

    @abstractmethod
    def library_bytes(self, write_bytes: int, chunk_count: int) -> int:
        """The memory that its library takes to write ``chunk_count`` chunks in all, ``write_bytes`` at a time."""

    def lossy_filter(self) -> str | None:
        """The name of a filter that may change a chunk whenever it is written; None if it has none.

        netCDF has none: it quantizes only the elements that it is given.
        """
        return None

    def integer_filter(self) -> str | None:
        """The name of a filter that stores floats as integers, and so loses NaN and infinities; None if it has none."""
        return None

    def require_space(self) -> None:  # noqa: B027 - most libraries do not tell their size
        """Raise StorageError if its disk has no room for what it will grow by. Changes nothing."""

    def begin(self, stack: ExitStack, shape: tuple[int, ...]) -> None:  # noqa: B027 - most libraries need nothing
        """Prepare it for writes of a result of ``shape``. ``stack`` undoes that."""

    def flush(self) -> None:  # noqa: B027 - likewise
        """Have its library pass on to the system what it still holds."""

    def write(self, key: Key, block: np.ndarray) -> None:
        """Store ``block`` at ``key``, which selects whole chunks unless the disk had no room to collect them."""
        self.array[key] = block

    def _read_only_error(self, remedy: str) -> ArgumentError:
        sentence = f"{self.label} is read-only"
        return ArgumentError("out", f"{self.label}, which is read-only", "a writable array", remedy, sentence=sentence)

    def _refuse_packing(self, attributes: Mapping[str, Any]) -> None:
        for name, neutral in _PACKING.items():
            if name in attributes and not np.array_equal(np.ravel(attributes[name]), [neutral]):
                remedy = "Readers would unpack a result that is not packed. Remove the attribute."
                found = f"{self.label}, which has the attribute {name}"
                sentence = f"{self.label} has the attribute {name}"
                raise ArgumentError("out", found, "plain numbers", remedy, sentence=sentence)


class ArrayTarget(DiskTarget):
    """A memory map, whose pages are released after each write; or an array in memory beside targets on disk."""

    def __init__(self, array: np.ndarray) -> None:
        super().__init__(array, array.dtype)
        self._owner = base_memmap(array)

    def check(self) -> None:
        if self._owner is not None and self._owner.mode == "c":
            remedy = "Its changes would stay in memory. Open it with the mode 'r+'."
            found = f"{self.label}, a copy-on-write map"
            sentence = f"{self.label} is a copy-on-write map"
            raise ArgumentError("out", found, "a map that writes its file", remedy, sentence=sentence)

    def library_bytes(self, write_bytes: int, chunk_count: int) -> int:
        """The mapped pages of one slice, and a window on either side."""
        return 0 if self._owner is None else min(self._owner.nbytes, SLICE_BYTES + 2 * WINDOW_BYTES)

    def require_space(self) -> None:
        extent = self._extent()
        if extent is None:
            return
        path, span = extent
        status = os.stat(path)
        # Windows counts no blocks, and allocates the whole file of a map.
        allocated_bytes = status.st_blocks * STAT_BLOCK_BYTES if hasattr(status, "st_blocks") else status.st_size
        require_room(path, len(span) - allocated_bytes)

    def begin(self, stack: ExitStack, shape: tuple[int, ...]) -> None:
        """Reserve its space: a new map has a sparse file, and a write to a full disk would end the process."""
        extent = self._extent()
        if extent is None:
            return
        path, span = extent
        with closing(RawFile(path, self.label, write=True)) as file:
            try:
                host.reserve_space(file.descriptor, span.start, span.stop)
            except OSError as error:
                raise no_room_error(path, len(span), error) from error

    def _extent(self) -> tuple[str, Range] | None:
        """Return the file of a map and the bytes of its elements; None if there is no such file to write."""
        place = self.place
        if place is None or place.elements is None or not os.path.isfile(place.file):  # its file may be removed
            return None
        span = place.elements.span
        if not os.access(place.file, os.W_OK) or os.path.getsize(place.file) < span.stop:  # or another has its name
            return None
        return os.path.realpath(place.file), span

    def write(self, key: Key, block: np.ndarray) -> None:
        target = self.array.view(np.ndarray)[key]
        for where in compact_slices(target.shape, target.strides, target.itemsize):
            target[where] = block[where]
            if self._owner is not None:
                MappedPages(self._owner).release(target[where])


class Hdf5Target(DiskTarget):
    """An h5py dataset."""

    def __init__(self, dataset: Any) -> None:
        if dataset.shape is None:
            found = f"{dataset.name} without any elements"
            sentence = f"{dataset.name} has no elements"
            raise ArgumentError("out", found, "an array", "Create it with a shape.", sentence=sentence)
        super().__init__(dataset, h5.stored.stored_dtype(dataset, "out"))
        self.chunks = dataset.chunks
        self._missing_filters = h5.filters.missing_filters(dataset)
        # A single chunk may stay in the cache, and must: in the format of HDF5 1.10 it has no index, and HDF5 reports a
        # wrong size for its stored bytes. Reading these would raise MemoryError, or overrun a buffer.
        self._has_one_chunk = self.chunks is not None and all(map(operator.le, self.shape, self.chunks))

    def check(self) -> None:
        dataset = self.array
        if dataset.file.mode == "r":
            raise self._read_only_error("Open its file with the mode 'r+'.")
        if dataset.is_virtual or dataset.external:
            found = f"{self.label}, whose elements are in other datasets or files"
            expected = "a dataset that holds its elements"
            sentence = f"{self.label} keeps its elements in other datasets or files"
            raise ArgumentError("out", found, expected, "Create an ordinary dataset.", sentence=sentence)
        if self._missing_filters is not None:
            sentence = f"{self.label} cannot be written, because {self._missing_filters}"
            raise ArgumentError("out", self.label, "a dataset that can be encoded", sentence=sentence)
        self._refuse_packing(dataset.attrs)

    def library_bytes(self, write_bytes: int, chunk_count: int) -> int:
        return _hdf5_bytes(write_bytes, chunk_count)

    def lossy_filter(self) -> str | None:
        return h5.filters.lossy_filter(self.array)

    def integer_filter(self) -> str | None:
        return h5.filters.integer_filter(self.array)

    def require_space(self) -> None:
        """Refuse only if the need is certain. With a filter, its size is not known."""
        dataset = self.array
        if self.place is None or not os.path.isfile(self.place.file) or dataset.id.get_create_plist().get_nfilters():
            return
        if dataset.file.driver not in _PLAIN_DRIVERS:
            return
        path = os.path.realpath(self.place.file)
        missing_bytes = dataset.size * dataset.dtype.itemsize - dataset.id.get_storage_size()
        if not has_free_space(os.path.dirname(path), missing_bytes):  # only then visit all datasets of the file
            require_room(path, missing_bytes - _reusable_bytes(dataset.file))

    def flush(self) -> None:
        self.array.file.flush()

    def write(self, key: Key, block: np.ndarray) -> None:
        if block.dtype.name == "bfloat16":  # h5py shows its bits as integers or opaque values, or converts floats
            stored = self.array.dtype
            block = block.astype(stored) if stored.kind == "f" else block.view(stored)
        self.array[key] = block
        if self.chunks is not None and not self._has_one_chunk:
            # HDF5 would keep the chunks in a cache of 8 MiB, which only the first opening of a dataset can size.
            # Reading the stored bytes of a chunk makes it encode the chunk, write it and drop it from that cache.
            axes = zip(key, self.chunks, strict=True)
            starts = (range(part.start - part.start % step, part.stop, step) for part, step in axes)
            for start in product(*starts):
                self.array.id.read_direct_chunk(start)


class NetcdfTarget(DiskTarget):
    """A variable of netCDF4. An unlimited dimension that is still empty grows to the length of the result."""

    _gaps: NetcdfGaps | None = None

    def __init__(self, variable: Any) -> None:
        with NETCDF_LOCK:
            if not isinstance(variable.datatype, np.dtype):
                raise ArgumentError("out", f"the type {variable.datatype}", "numbers")
            super().__init__(variable, variable.dtype)
            chunking = variable.chunking()  # a list, "contiguous", or None in a classic file
            self.chunks = tuple(chunking) if isinstance(chunking, list) else None
            keeps_cache = self.chunks is not None and has_fixed_cache(variable)
            self._kept_cache_bytes = variable.get_var_chunk_cache()[0] if keeps_cache else 0

    def with_missing_cells(self, missing: MissingCells) -> Self:
        if self.dtype.kind != "f":  # indices are -1
            return self
        target = copy(self)
        target._gaps = NetcdfGaps(self.array, missing)
        return target

    def missing_cell_bytes(self, write_bytes: int) -> int:
        return marking_bytes(self.array, write_bytes) if self.dtype.kind == "f" else 0

    def fits(self, shape: tuple[int, ...]) -> bool:
        # Only unlimited dimensions can be empty.
        if len(shape) != len(self.shape):
            return False
        return all(length in (0, wanted) for length, wanted in zip(self.shape, shape, strict=True))

    def check(self) -> None:
        with NETCDF_LOCK:
            # netCDF4 does not tell the mode of a file, but only in a writable one does it look for this attribute.
            try:
                self.array.delncattr(_NO_ATTRIBUTE)
            except (RuntimeError, AttributeError) as error:
                if "not found" not in str(error):
                    raise self._read_only_error("Open its file with the mode 'a'.") from None
            if not self.array.scale:  # otherwise netCDF4 packs what it writes
                self._refuse_packing(self.array.__dict__)

    def library_bytes(self, write_bytes: int, chunk_count: int) -> int:
        chunks_bytes = chunk_count * math.prod(self.chunks or ()) * self.dtype.itemsize
        return _hdf5_bytes(write_bytes, chunk_count) + min(self._kept_cache_bytes, chunks_bytes)

    def integer_filter(self) -> str | None:
        """netCDF4 neither makes nor shows such a filter, but applies one that another program has set."""
        if self.chunks is None or self.place is None:
            return None
        with NETCDF_LOCK:
            name = posixpath.join(self.array.group().path, self.array.name)
            return h5.filters.integer_filter_in_file(self.place.file, name)

    def begin(self, stack: ExitStack, shape: tuple[int, ...]) -> None:
        """Turn off its chunk cache: that takes up to 64 MiB, and each chunk is written once. Then give it ``shape``.

        A dimension that had grown only part of the way when the call failed would not fit the repeated call.
        """
        if self._gaps is not None:
            self._gaps.declare()
        if self.chunks is not None and not self._kept_cache_bytes:
            stack.enter_context(limited_cache(self.array, 1, NETCDF_LOCK))  # one byte, which no chunk fits
        if 0 in self.shape:
            last = tuple(slice(length - 1, length) for length in (*self.batch_axes, *shape[bool(self.batch_axes) :]))
            with without_decoding(self.array):  # netCDF4 cannot store a masked element if there are several marks
                fill = getattr(self.array, "_FillValue", DEFAULT_FILLS.get(self.dtype.name, 0))
                self.array[last] = np.full([1] * len(last), fill, self.dtype)

    def flush(self) -> None:
        with NETCDF_LOCK:
            self.array.group().sync()

    def write(self, key: Key, block: np.ndarray) -> None:
        if self._gaps is not None:
            block = self._gaps.marked(key, block)
        with NETCDF_LOCK:
            self.array[key] = block


class ZarrTarget(DiskTarget):
    """A Zarr array. If it has shards, these are what is written whole."""

    max_chunks = 1

    def __init__(self, array: Any) -> None:
        super().__init__(array, np.dtype(array.dtype))
        self.chunks = tuple(getattr(array, "shards", None) or array.chunks)

    def check(self) -> None:
        assert self.place is not None
        folder = self.place.file
        if self.array.read_only or (os.path.isdir(folder) and not os.access(folder, os.W_OK)):
            raise self._read_only_error("Open it with the mode 'r+', in a folder that you may write.")
        self._refuse_packing(self.array.attrs)

    def library_bytes(self, write_bytes: int, chunk_count: int) -> int:
        assert self.chunks is not None
        inner_chunks = math.prod(self.chunks) // math.prod(self.array.chunks)
        return LIBRARY_BYTES + ZARR_COPIES * write_bytes + ZARR_CHUNK_BYTES * inner_chunks

    def lossy_filter(self) -> str | None:
        return zarr_codecs.lossy_filter(self.array)

    def integer_filter(self) -> str | None:
        return zarr_codecs.integer_filter(self.array)


def _reusable_bytes(file: Any) -> int:
    """Return an upper limit for the space that HDF5 can use again in ``file``: all but the elements of its datasets.

    HDF5's own count of free space leaves out what was deleted at the end of the file.
    """
    stored_bytes = 0

    def count(name: str, member: Any) -> None:
        nonlocal stored_bytes
        if is_dataset(member) and not has_external_files(member):
            stored_bytes += member.id.get_storage_size()

    file.visititems(count)
    return max(0, file.id.get_filesize() - stored_bytes)


def _hdf5_bytes(write_bytes: int, chunk_count: int) -> int:
    """The memory that HDF5 takes besides a chunk cache."""
    if not chunk_count:
        return LIBRARY_BYTES + write_bytes
    return LIBRARY_BYTES + HDF5_COPIES * write_bytes + min(MAX_INDEX_BYTES, h5.slabs.INDEX_ENTRY_BYTES * chunk_count)


def is_on_disk(array: Any) -> bool:
    """Whether ``array`` is an h5py dataset, a variable of netCDF4, a Zarr array or a memory map."""
    if isinstance(array, np.ndarray):  # a copy of a map has its class, but no file
        return isinstance(array, np.memmap) and base_memmap(array) is not None
    return is_dataset(array) or is_netcdf_variable(array) or is_zarr_array(array)


def disk_target(array: Any) -> DiskTarget:
    """Return the target for an array that ``is_on_disk``, or for a NumPy array. Raises ArgumentError."""
    describe_argument(array, "out").check_open()
    if isinstance(array, np.ndarray):
        return ArrayTarget(array)
    if is_dataset(array):
        return Hdf5Target(array)
    return NetcdfTarget(array) if is_netcdf_variable(array) else ZarrTarget(array)
