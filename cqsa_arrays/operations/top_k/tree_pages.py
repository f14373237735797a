"""The arrays in which a search finds the pages of its tree: all of them, or those that a thread has loaded last."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...kernels.cpu.code import address_of
from ...scoring.ranges import Range
from ...skipping.inputs.file_arrays import Array, FileArray
from ...skipping.search.paged_tree import PAGE, PAGE_CELLS, Sees, TreeSizes
from ...skipping.segments.token_segments import TOKENS_AT_ONCE, TokenIds
from ...storage import copy_elements
from ...system.arithmetic import round_up
from ...system.lazy_loading import once
from ...system.maps import CACHE_LINE_BYTES, allocate, heap_bytes
from .tree_code import BoundsCall, Form, bound_nodes, search_tree

# Smaller arrays come from the heap, which saves the page faults of a new map.
MIN_MAPPED_BYTES = 256 << 10


class TreeCode(NamedTuple):
    """The functions of ``tree_code.py``. They take the bytes of their record, and release the GIL."""

    bound: Callable[[bytes], None]
    search: Callable[[bytes], int]


@once
def load_code(dtype: str, form: Form, kind: str) -> TreeCode:
    """Compile or load the code for a ``kind`` of distance."""
    bound = address_of(bound_nodes, dtype, form)
    search = address_of(search_tree, dtype, form, kind == "laplacian")
    return TreeCode(
        ctypes.CFUNCTYPE(None, ctypes.c_char_p)(bound), ctypes.CFUNCTYPE(ctypes.c_int64, ctypes.c_char_p)(search)
    )


def new_array(shape: tuple[int, ...], dtype: str) -> np.ndarray:
    """Return an array with any contents. A large one returns to the system when it is freed."""
    size_bytes = np.dtype(dtype).itemsize * math.prod(shape)
    return (
        heap_bytes(size_bytes).view(dtype).reshape(shape) if size_bytes < MIN_MAPPED_BYTES else allocate(shape, dtype)
    )


class Arena:
    """Cuts arrays from the bytes of some ``memory``. The pages of a thread and its panels take turns in the same."""

    def __init__(self, memory: np.ndarray) -> None:
        self.rest = memory

    def take(self, shape: tuple[int, ...], dtype: str) -> np.ndarray:
        size_bytes = np.dtype(dtype).itemsize * math.prod(shape)
        array = self.rest[:size_bytes].view(dtype).reshape(shape)
        self.rest = self.rest[round_up(size_bytes, CACHE_LINE_BYTES) :]
        return array


class SortedPoints(NamedTuple):
    """Some ``points`` (n, dim) in sorted order, and the caller's ``indices`` of them, as int32.

    The ``ids`` of any segments are in the caller's order. If the points are sorted by them first, ``borders`` has the
    place at which each segment begins, and the end of the last.
    """

    points: Array
    indices: Array
    ids: TokenIds | None = None
    borders: np.ndarray | None = None

    def ids_of(self, indices: np.ndarray, out: np.ndarray | None = None) -> np.ndarray | None:
        """Return the ids of some of its ``indices``, as int32."""
        if self.ids is None:
            return None
        ids = np.empty(len(indices), np.int32) if out is None else out
        for some in Range(0, len(indices)).split(TOKENS_AT_ONCE):
            ids[some.slice] = self.ids.take(indices[some.slice])
        return ids

    def segment_places(self, ids: np.ndarray | None) -> tuple[np.ndarray, np.ndarray]:
        """Return where the segment of each of some ``ids`` begins and ends."""
        assert self.borders is not None
        assert ids is not None
        return self.borders[ids], self.borders[1:][ids]


class Addresses(NamedTuple):
    """Those of some ``Points``. NumPy takes longer to tell an address than a short search takes."""

    points: int
    indices: int
    ids: int
    point_bytes: int

    def at(self, place: int) -> tuple[int, int, int]:
        """Return the fields of a call for the points from this ``place`` on. Code without ids ignores the last."""
        return self.points + place * self.point_bytes, self.indices + 4 * place, self.ids + 4 * place


class Points(NamedTuple):
    """Sorted points as compiled code takes them: contiguous, with the type of the arithmetic, and with sorted ids."""

    points: np.ndarray
    indices: np.ndarray
    ids: np.ndarray | None

    @classmethod
    def of(cls, source: SortedPoints, places: Range, dtype: str) -> Points:
        """Return those at some ``places``, without a copy if possible."""
        points = np.ascontiguousarray(source.points[places.slice], dtype)
        indices = np.ascontiguousarray(source.indices[places.slice], np.int32)
        return cls(points, indices, source.ids_of(indices))

    @classmethod
    def within(cls, arena: Arena, tokens: int, sizes: TreeSizes) -> Points:
        """Return room for this many ``tokens``."""
        ids = None if sizes.sees == Sees.ALL else arena.take((tokens,), "int32")
        return cls(arena.take((tokens, sizes.dim), sizes.dtype), arena.take((tokens,), "int32"), ids)

    @property
    def addresses(self) -> Addresses:
        points, indices, ids = _addresses(*self)
        return Addresses(points, indices, ids, self.points.shape[1] * self.points.itemsize)

    def part(self, places: Range) -> Points:
        some = places.slice
        return Points(self.points[some], self.indices[some], None if self.ids is None else self.ids[some])

    def read(self, keys: SortedPoints, start: int) -> None:
        """Fill the arrays with the ``keys`` from ``start`` on."""
        for source, target in ((keys.points, self.points), (keys.indices, self.indices)):
            if isinstance(source, FileArray) and source.dtype == target.dtype:
                source.read_into(target, start)
            else:
                copy_elements(target, source[start : start + len(target)])
        keys.ids_of(self.indices, out=self.ids)


class Pages:
    """The ``keys`` and ``nodes`` of the slots that hold pages. ``slots`` has the slot of each page, or -1."""

    def __init__(self, slots: np.ndarray, keys: Points, nodes: np.ndarray, uses: np.ndarray | None = None) -> None:
        self.slots = slots
        self.keys = keys
        self.nodes = nodes
        self._key_addresses = keys.addresses
        self._nodes_address = nodes.ctypes.data
        self.fields = slots.ctypes.data, *self._key_addresses.at(0), *_addresses(nodes, uses)  # of a ``TreeCall``

    def bound(self, code: TreeCode, slots: Range, tokens: int) -> None:
        """Make the nodes of some ``slots``, which begin with this many ``tokens``."""
        nodes = self._nodes_address + slots.start * self.nodes.strides[0]
        keys = self._key_addresses.at(slots.start * PAGE)
        code.bound(BoundsCall.layout.pack(nodes, len(slots), PAGE_CELLS, tokens, *keys))


def _addresses(*arrays: np.ndarray | None) -> tuple[int, ...]:
    return tuple([0 if array is None else array.ctypes.data for array in arrays])


class PageCache:
    """The ``count`` pages that one thread has used last."""

    def __init__(self, keys: SortedPoints, sizes: TreeSizes, code: TreeCode, count: int, arena: Arena) -> None:
        self._keys = keys
        self._tokens = sizes.tokens
        self._code = code
        self._held = np.full(count, -1)  # the page in each slot
        self._uses = np.zeros(1 + count, np.int64)
        self.pages = Pages(
            slots=np.full(sizes.pages, -1, np.int32),
            keys=Points.within(arena, count * PAGE, sizes),
            nodes=arena.take((count, 2 * PAGE_CELLS, sizes.node_bytes), "uint8"),
            uses=self._uses,
        )

    def load(self, page: int) -> np.ndarray:
        """Put a ``page`` in place of the one that has waited longest for a use. Return its nodes."""
        pages = self.pages
        slot = int(self._uses[1:].argmin())
        if self._held[slot] >= 0:
            pages.slots[self._held[slot]] = -1
        tokens = min(PAGE, self._tokens - page * PAGE)
        pages.keys.part(Range(slot * PAGE, slot * PAGE + tokens)).read(self._keys, page * PAGE)
        pages.bound(self._code, Range(slot, slot + 1), tokens)
        self._held[slot] = page
        pages.slots[page] = slot
        return pages.nodes[slot]

    def clear(self) -> None:
        """Drop all pages, so that their memory can be lent."""
        self.pages.slots[self._held[self._held >= 0]] = -1
        self._held.fill(-1)
        self._uses.fill(0)
