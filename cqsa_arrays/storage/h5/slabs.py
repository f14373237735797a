"""Read through HDF5 in bounded memory, with caches of known size and a limit on the chunks of one read."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import h5py
import numpy as np
from h5py import h5d, h5f, h5s, h5t

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ...system.errors import StorageError
from ...system.library_internals import h5py_lock
from ...system.platforms import host
from ...system.warn_once import warn_once
from ...system.wording import Choice, Phrase
from ..base.kept_files import ANY_LOCKING, kept_file
from ..base.signatures import refuse_other_format
from ..base.strides import copy_rows
from ..base.tiles import Box, intersection, key_of, moved, shape_of, split, within
from ..flat import raw
from ..metadata.netcdf import is_variable, unwritten_element
from .chunkmap import has_written_chunks
from .precision import shortened_dtype
from .strips import LONG_RUN_BYTES, PlainChunks, has_whole_rows, run_elements

METADATA_CACHE_BYTES = 96 << 10
"""Maximum size of HDF5's cache for the structure of a file, counted as stored; the default is up to 32 MiB. In memory
it is 8.3 times as large (measured), because each key of the chunk index has room for 32 axes."""

METADATA_GROWTH = 9
"""Memory that HDF5 takes for each byte of that cache, rounded up."""

INDEX_ENTRY_BYTES = 560
"""Maximum memory that HDF5 uses for the index entry of one chunk. It is reached if the nodes of the index are half
full."""

CHUNKS_AT_ONCE = 64
"""Maximum chunks that one read touches. With 16 or 1024, a chunk takes a third longer to read; with 10^5, five times as
long."""

CHUNK_BYTES = 7 << 10
"""Memory that HDF5 allocates for each of these chunks, for selections in the chunk and in memory. Measured: 5.8 to 6.5
KiB."""


class _LockingAdvice(Choice):
    """The setting in a message. The command line has one option for it, but functions take it in different ways."""

    def __str__(self) -> str:
        setting = super().__str__()
        option = Choice(self.name, self.value, rare=True)
        return (
            f"{setting} to cqsa.open or cqsa.verify, or {option} to an operation that names the file. To"
            f" other functions, such as cqsa.patches, pass the array from cqsa.open(..., {setting})"
        )


def open_unlocked(path: str, **settings: Any) -> h5py.File:
    """Open the file at ``path`` for reading, with these ``settings`` of h5py, and take no lock. Raises OSError.

    If this process has it open in the same HDF5 library, the handles share its lock, and must name the same locking.
    """
    for locking in (False, None):
        try:
            return h5py.File(path, "r", locking=locking, **settings)
        except OSError as error:
            if "flag values don't match" not in str(error):  # h5py gives no error code for this
                raise
    return h5py.File(path, "r", locking=True, **settings)


def open_for_reading(path: str, locking: bool | str | None) -> h5py.File:
    """Open the file at ``path`` in h5py, with a small metadata cache and no chunk cache. Raises StorageError.

    The chunk cache allocates from the C heap and fragments it: this took 20 MiB with a budget of 15 MiB.
    """
    try:
        file = h5py.File(shared_handle(path, locking, lambda: _open_file(path, locking, rdcc_nbytes=0).id))
    except OSError as error:
        refuse_other_format(path)
        raise StorageError(_why_not_opened(path, str(error))) from error
    limit_metadata_cache(file, METADATA_CACHE_BYTES)
    return file


def open_beside_netcdf(path: str) -> h5py.File:
    """Like ``open_unlocked``, for the file of a variable of netCDF4. That package hides its handles."""
    return h5py.File(shared_handle(path, ANY_LOCKING, lambda: open_unlocked(path).id))


def shared_handle(path: str, locking: bool | str | None, open_file: Callable[[], h5f.FileID]) -> h5f.FileID:
    """Return a new handle of the file that a call keeps, or else open it. Each handle is closed by itself."""
    kept = kept_file(path, locking, open_file)
    return open_file() if kept is None else kept.reopen()


def limit_metadata_cache(file: h5py.File, size_bytes: int) -> None:
    """Fix the size of HDF5's cache for the structure of ``file``."""
    config = file.id.get_mdc_config()
    config.set_initial_size = True
    config.initial_size = config.min_size = config.max_size = size_bytes
    file.id.set_mdc_config(config)


def _open_file(path: str, locking: bool | str | None, **settings: Any) -> h5py.File:
    """Open a file for reading. If its disk has no locks, do without one, unless ``locking`` is True."""
    if locking is False:
        return open_unlocked(path, **settings)
    try:
        return h5py.File(path, "r", locking=locking, **settings)
    except OSError as error:
        # Ask the disk. If this process has the file open without a lock, HDF5 only reports that the settings differ.
        if locking is True or not (_is_about_locks(str(error)) and host.lacks_locks(path)):
            raise
    file = open_unlocked(path, **settings)
    text = "the disk of %s has no locks, so its HDF5 files are read without a lock. Let no program write them meanwhile"
    warn_once(text, path)
    return file


def _is_about_locks(message: str) -> bool:
    return "unable to lock" in message or "file locking" in message


def _why_not_opened(path: str, message: str) -> str | Phrase:
    """Explain from HDF5's error ``message`` why it could not open a file, and say what to do.

    h5py raises OSError for all these causes, so only the message tells them apart.
    """
    if "truncated file" in message:
        return f"{path} is truncated ({message}). Copy or write it again."
    if "signature not found" in message:
        return f"{path} is not an HDF5 file. If it holds only raw numbers, name their type and shape: {raw.EXAMPLE}"
    if _is_about_locks(message):
        return Phrase.of(
            f"{path} cannot be locked ({message}). Another program may be writing it: wait until it has finished. If"
            " you have it open in netCDF4, pass the open variable. If no program is writing it, or the disk has no"
            " locks, open the file without locking: pass ", _LockingAdvice("locking", False),
            ". To turn all locks off, start the program with the variable HDF5_USE_FILE_LOCKING=FALSE",
        )  # fmt: skip
    if "already open for write" in message:
        return (
            f"{path} is marked as being written. Wait for the program that writes it. If that program was killed,"
            f" clear the mark with HDF5's own tool: h5clear -s {path} ({message})"
        )
    return f"{path} cannot be opened: {message}"


def fills_unwritten(dataset: h5py.Dataset) -> bool:
    """Whether HDF5 returns a fill value for all unwritten elements. Otherwise it leaves the reader's buffer as it is.

    In a virtual dataset, that depends on each source.
    """
    properties = dataset.id.get_create_plist()
    if properties.get_layout() == h5d.VIRTUAL or properties.get_fill_time() == h5d.FILL_TIME_NEVER:
        return False
    return properties.fill_value_defined() != h5d.FILL_VALUE_UNDEFINED


def read_slab(
    dataset: h5py.Dataset, start: Sequence[int], out: np.ndarray, *, step: Sequence[int] | None = None,
    dtype: np.dtype | None = None, is_filled: bool = False,
) -> None:  # fmt: skip
    """Fill ``out`` with the elements of ``dataset`` from ``start`` on, every ``step``-th of each axis.

    ``out`` has as many axes as ``dataset``. The stored bits are ``dtype``, by default that of ``out``. Only for chunks
    without filters, and without a ``step``, may ``out`` have another type, or be other than C-contiguous. Raises
    OSError as HDF5 does. A netCDF variable may end before ``out`` does.

    Unwritten elements without a fill value are zeros, as in h5py. Pass ``fills_unwritten`` as ``is_filled``, to save
    the time of clearing ``out``.
    """
    step = (1,) * len(start) if step is None else tuple(step)
    dtype = out.dtype if dtype is None else dtype
    reader = _SlabReader(dataset, dtype, is_filled=is_filled)
    axes = zip(start, reader.shape, step, out.shape, strict=True)
    lengths = tuple(min(wanted, len(range(first, end, stride))) for first, end, stride, wanted in axes)
    if lengths != out.shape:
        if not is_variable(dataset):
            raise OSError(f"the dataset ends at {reader.shape}")
        out[...] = _unwritten_bits(dataset, dtype)
    if 0 in lengths:
        return
    if reader.chunks and set(step) == {1}:
        box = tuple(Range(first, first + n) for first, n in zip(start, lengths, strict=True))
        is_long_run = run_elements(box, reader.chunks) * dtype.itemsize >= LONG_RUN_BYTES
        is_direct = (is_long_run or has_whole_rows(box, reader.chunks)) and reader.can_fill(box, out)
        if not is_direct and not dataset.id.get_create_plist().get_nfilters():
            reader.read_strips(box, out)
            return
    reader.read(start, lengths, step, out)


def _unwritten_bits(dataset: h5py.Dataset, dtype: np.dtype) -> np.ndarray:
    """Return the element beyond the end of a short netCDF variable, whose bits are ``dtype``."""
    if dataset.dtype == np.bool_ and dtype != np.bool_:
        # h5py shows any fill value of an enum of FALSE and TRUE as a valid flag. A mask refuses this one.
        return np.array(np.iinfo(dtype).max, dtype)
    return np.array(unwritten_element(dataset), dataset.dtype).view(dtype)


def read_bytes(dataset: h5py.Dataset, key: tuple[int | slice, ...]) -> np.ndarray:
    """Return ``dataset[key]`` as it is stored, for elements of one byte. ``key`` may leave out the last axes."""
    key += (slice(None),) * (dataset.ndim - len(key))
    slices = [part if isinstance(part, slice) else slice(part, part + 1) for part in key]
    indices = [range(length)[part] for length, part in zip(dataset.shape, slices, strict=True)]
    out = np.empty([len(axis) for axis in indices], np.uint8)
    read_slab(dataset, [axis.start for axis in indices], out, step=[axis.step for axis in indices])
    return out[tuple(slice(None) if isinstance(part, slice) else 0 for part in key)]


class _SlabReader:
    """Makes the calls of HDF5 for one ``read_slab``. Its methods fill ``out`` from the first index of each axis on."""

    def __init__(self, dataset: h5py.Dataset, dtype: np.dtype, *, is_filled: bool) -> None:
        self._id = dataset.id
        self._is_filled = is_filled
        self._dtype = dtype
        self._file_space = dataset.id.get_space()
        stored_type = dataset.id.get_type()
        self._is_converted = shortened_dtype(stored_type) is not None
        self._memory_type = h5t.py_create(dtype) if self._is_converted else stored_type
        self.shape = self._file_space.shape
        self.chunks = dataset.chunks

    def read(self, start: Sequence[int], lengths: Sequence[int], step: tuple[int, ...], out: np.ndarray) -> None:
        """Let HDF5 put the elements in C-contiguous ``out``."""
        if not self._is_filled:
            out[tuple(map(slice, lengths))] = 0
        memory_space = h5s.create_simple(out.shape)
        for box in itertools.product(*_split_axes(self.chunks, start, lengths, step)):
            count = tuple(len(indices) for indices in box)
            in_memory = tuple(indices.start for indices in box)
            in_file = tuple(first + index * stride for first, index, stride in zip(start, in_memory, step, strict=True))
            self._file_space.select_hyperslab(in_file, count, step)
            memory_space.select_hyperslab(in_memory, count)
            self._id.read(memory_space, self._file_space, out, self._memory_type)

    def can_fill(self, box: Box, out: np.ndarray) -> bool:
        """Whether HDF5 can put ``box`` straight into ``out``."""
        return out.dtype == self._dtype and out.flags.c_contiguous and out.shape == shape_of(box)

    def read_strips(self, box: Box, out: np.ndarray) -> None:
        """Read chunks without filters strip by strip, and let NumPy put the elements in their places."""
        _, cache_bytes, _ = self._id.get_access_plist().get_chunk_cache()
        chunks = PlainChunks(self.shape, self.chunks, self._dtype.itemsize, cache_bytes)
        if self.can_fill(box, out) and chunks.has_long_runs(box):
            self._read_box(box, out)
            return
        for strip in chunks.strips(box):
            wanted = intersection(strip, box)
            target = out[within(wanted, box)]
            if chunks.prefers_whole_chunks(strip):
                for part in split(wanted, self.chunks):
                    copy_rows(target[within(part, wanted)], self._from_whole_chunk(part))
            else:
                copy_rows(target, self._new_box(strip)[within(wanted, strip)])

    def _read_box(self, box: Box, out: np.ndarray) -> None:
        self.read([axis.start for axis in box], out.shape, (1,) * len(box), out)

    def _new_box(self, box: Box) -> np.ndarray:
        elements = np.empty(shape_of(box), self._dtype)
        self._read_box(box, elements)
        return elements

    @lazy_attribute
    def _has_written_chunks(self) -> bool:
        return has_written_chunks(self._id)

    def _from_whole_chunk(self, box: Box) -> np.ndarray:
        """Return ``box``, which lies in one chunk. No selection can reach the part of a chunk beyond the array."""
        corner = tuple(axis.start - axis.start % length for axis, length in zip(box, self.chunks, strict=True))
        try:
            if self._is_converted or not self._has_written_chunks:
                return self._new_box(box)
            with h5py_lock():  # older releases of h5py do not take it here
                _, data = self._id.read_direct_chunk(corner)
            chunk = np.frombuffer(data, self._dtype, math.prod(self.chunks)).reshape(self.chunks)
        except (OSError, RuntimeError, ValueError, MemoryError):  # HDF5 fills an unwritten chunk, or reports the damage
            return self._new_box(box)
        return chunk[key_of(moved(box, corner))]


def _split_axes(
    chunks: Sequence[int] | None, start: Sequence[int], count: Sequence[int], step: Sequence[int]
) -> list[list[range]]:
    """Split the ``count`` indices of each axis, so that one range per axis touches at most CHUNKS_AT_ONCE chunks.

    >>> _split_axes((1, 64), (5, 0), (100, 64), (1, 1))
    [[range(0, 59), range(59, 100)], [range(0, 64)]]
    """
    if chunks is None or 0 in count:
        return [[range(0, n)] for n in count]
    ranges_by_axis = []
    max_chunks = CHUNKS_AT_ONCE  # the last axes take their share first
    for chunk_length, first, length, stride in reversed(list(zip(chunks, start, count, step, strict=True))):
        last = first + (length - 1) * stride
        cell = max(chunk_length, stride)  # holds one of the chunks that are read, or one element
        cells_per_range = min(last // cell - first // cell + 1, max_chunks)
        width = cells_per_range * cell
        borders = range(first // width * width, last + 1, width)  # indices in the dataset
        # Cut before the first element that is read at or after each border.
        cuts = [max(0, -((first - border) // stride)) for border in borders] + [length]
        ranges_by_axis.append([range(a, b) for a, b in itertools.pairwise(cuts) if a < b])
        max_chunks //= cells_per_range
    return ranges_by_axis[::-1]
