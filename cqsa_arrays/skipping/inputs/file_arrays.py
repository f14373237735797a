"""Arrays with an entry for each token or node, which need not be in memory. They are read a slice at a time."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ...system.maps import allocate
from .scratch import ScratchFile

# ``take`` reads pages of at most this size. It has room for at least MIN_PAGES of them.
PAGE_BYTES = 8 << 10
MIN_PAGES = 32
# Whole arrays are copied and summed in pieces of this size.
PIECE_BYTES = 128 << 10


class Vector(Protocol):
    """Anything that gives its entries by slices without a step, as a NumPy array does."""

    def __len__(self) -> int: ...

    def __getitem__(self, places: slice, /) -> np.ndarray: ...


@dataclass(frozen=True, eq=False)
class Steps:
    """A ``Vector`` that has ``values[i]`` from ``borders[i]`` up to ``borders[i + 1]``.

    >>> Steps(np.array([0, 2, 2, 5]), np.array([7, 8, 9]))[1:4]
    array([7, 9, 9])
    """

    borders: np.ndarray
    values: np.ndarray

    def __len__(self) -> int:
        return int(self.borders[-1])

    def __getitem__(self, places: slice, /) -> np.ndarray:
        start, stop, _ = places.indices(len(self))
        part = self.part(Range(start, stop))
        return part.values.repeat(np.diff(part.borders))

    def part(self, places: Range) -> Steps:
        """Return the entries of some ``places``, which are then counted from 0."""
        first = self.borders.searchsorted(places.start, "right") - 1
        last = max(first, self.borders.searchsorted(places.stop))
        borders = self.borders[first : last + 1].clip(places.start, places.stop) - places.start
        return Steps(borders, self.values[first:last])

    def take(self, places: np.ndarray) -> np.ndarray:
        return self.values.take(self.borders.searchsorted(places, "right") - 1)

    @property
    def nbytes(self) -> int:
        return self.borders.nbytes + self.values.nbytes


@dataclass(frozen=True, eq=False)
class FileArray:
    """An array in C order at ``offset`` in a ``file``, with the few operations of NumPy that the first pass needs.

    Integers select a view. A last slice after them is read or written. If it ``is_transposed``, it has two axes, and is
    sliced and taken along the second. For ``take``, each thread has a cache of up to ``cache_bytes``.
    """

    file: ScratchFile
    offset: int
    shape: tuple[int, ...]
    dtype: np.dtype
    cache_bytes: int
    is_transposed: bool = False
    _caches: threading.local = field(default_factory=threading.local, init=False, repr=False)

    def __len__(self) -> int:
        return self.shape[0]

    @lazy_attribute
    def row_bytes(self) -> int:
        return math.prod(self.shape[1:]) * self.dtype.itemsize

    @property
    def nbytes(self) -> int:
        return len(self) * self.row_bytes

    def __getitem__(self, index: Any, /) -> Any:
        view, places = self._select(index)
        if places is None:
            return view
        start, stop, _ = places.indices(len(view))
        rows = np.empty((max(0, stop - start), *view.shape[1:]), self.dtype)
        view.read_into(rows, start)
        return rows.T if self.is_transposed else rows

    def __setitem__(self, index: Any, rows: np.ndarray, /) -> None:
        view, places = self._select(index)
        assert places is not None
        start, _, _ = places.indices(len(view))
        rows = np.ascontiguousarray(rows.T if self.is_transposed else rows, self.dtype)
        self.file.write(rows.reshape(-1), view.offset + start * view.row_bytes)

    def _select(self, index: Any) -> tuple[FileArray, slice | None]:
        view = self
        places = None
        for entry in index if isinstance(index, tuple) else (index,):
            if isinstance(entry, slice):
                places = entry
            elif entry is not ...:
                offset = view.offset + int(entry) * view.row_bytes
                view = replace(view, offset=offset, shape=view.shape[1:])
        return view, places

    def read_into(self, rows: np.ndarray, start: int) -> None:
        """Fill the contiguous ``rows`` with those from ``start`` on."""
        if rows.size:
            self.file.raw.read_into(rows.reshape(-1).view(np.uint8), self.offset + start * self.row_bytes)

    def take(self, indices: np.ndarray, axis: int = 0, mode: str = "raise") -> np.ndarray:
        """Like ``ndarray.take`` along the sliced axis. The array must not change after the first call."""
        assert axis == self.is_transposed
        if mode == "clip":
            indices = np.minimum(np.maximum(indices, 0), len(self) - 1)
        if not hasattr(self._caches, "pages"):
            self._caches.pages = _PageCache(self)
        return self._caches.pages.take(self, indices)


class _PageCache:
    """Some pages of a ``FileArray``. Each page has one possible slot, so the cache does not grow with the array."""

    def __init__(self, array: FileArray) -> None:
        cache_bits = max(1, array.cache_bytes // array.row_bytes).bit_length() - 1
        page_bytes = min(PAGE_BYTES, array.cache_bytes // MIN_PAGES)
        self._page_bits = max(1, page_bytes // array.row_bytes).bit_length() - 1
        self._axis = int(array.is_transposed)
        shape = (1 << cache_bits, *array.shape[1:])
        self._rows = np.empty(shape[::-1] if array.is_transposed else shape, array.dtype)
        self._row_mask = (1 << cache_bits) - 1
        self._pages = np.full(1 << (cache_bits - self._page_bits), -1)  # the page in each slot

    def take(self, array: FileArray, indices: np.ndarray) -> np.ndarray:
        shape = indices.shape
        indices = indices.reshape(-1)
        pages = indices >> self._page_bits
        slots = pages & (len(self._pages) - 1)
        missing = self._load(array, pages, slots)
        taken = self._rows.take(indices & self._row_mask, self._axis)
        while len(missing):  # their pages compete for slots
            later = self._load(array, pages[missing], slots[missing])
            rows = self._rows.take(indices[missing] & self._row_mask, self._axis)
            taken[(slice(None),) * self._axis + (missing,)] = rows
            missing = missing[later]
        return taken.reshape(*taken.shape[: self._axis], *shape, *taken.shape[self._axis + 1 :])

    def _load(self, array: FileArray, pages: np.ndarray, slots: np.ndarray) -> np.ndarray:
        """Put one of its ``pages`` into each of the ``slots``. Return the positions of the others."""
        is_missing = self._pages.take(slots) != pages
        if not is_missing.any():
            return np.zeros(0, np.intp)
        wanted = self._pages.copy()
        wanted[slots] = pages
        page_rows = 1 << self._page_bits
        by_rows = self._rows.T if self._axis else self._rows
        for slot in np.flatnonzero(wanted != self._pages).tolist():
            start = wanted.item(slot) * page_rows
            page = np.empty((min(page_rows, len(array) - start), *array.shape[1:]), array.dtype)
            array.read_into(page, start)
            by_rows[slot * page_rows : slot * page_rows + len(page)] = page
            self._pages[slot] = wanted[slot]
        return np.flatnonzero(wanted.take(slots) != pages)


type Array = np.ndarray | FileArray


class Store:
    """Makes arrays of zeros: in memory, or, if they exceed ``cache_bytes``, in one scratch file in ``directory``.

    The file is deleted when the store and all its arrays are.
    """

    def __init__(self, directory: str | None = None, cache_bytes: int | None = None) -> None:
        self._file = ScratchFile(directory)
        self._cache_bytes = cache_bytes
        self._end = 0

    def array(self, shape: tuple[int, ...], dtype: Any, *, is_transposed: bool = False, caches: int = 1) -> Array:
        """Return an array of this ``shape``; see ``FileArray``. Raises StorageError if the disk has no room.

        It gets the memory of this many ``caches``.
        """
        size_bytes = math.prod(shape) * np.dtype(dtype).itemsize
        if self._cache_bytes is None or size_bytes <= caches * self._cache_bytes:
            return allocate(shape, dtype) if size_bytes >= PIECE_BYTES else np.zeros(shape, dtype)
        offset = self._end
        self._end += size_bytes
        self._file.resize(self._end)
        stored_shape = shape[::-1] if is_transposed else shape
        return FileArray(self._file, offset, stored_shape, np.dtype(dtype), caches * self._cache_bytes, is_transposed)


def part_of(array: Array, places: Range) -> Array:
    """Return a view of some ``places`` along the first axis."""
    if isinstance(array, np.ndarray):
        return array[places.slice]
    return replace(array, offset=array.offset + places.start * array.row_bytes, shape=(len(places), *array.shape[1:]))


def flat(array: Array) -> Array:
    """Return a view of a contiguous ``array`` with one axis."""
    return array.reshape(-1) if isinstance(array, np.ndarray) else replace(array, shape=(math.prod(array.shape),))


def each_piece(array: Array) -> Iterator[slice]:
    """Yield the slices in which to stream through an ``array`` with one axis."""
    size = PIECE_BYTES // array.dtype.itemsize
    return (slice(start, min(start + size, len(array))) for start in range(0, len(array), size))
