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
from ...skipping.search.paged_tree import PAGE, PAGE_CELLS, TreeSizes
from ...storage import copy_elements
from ...system.arithmetic import round_up
from ...system.lazy_loading import once
from ...system.maps import CACHE_LINE_BYTES, allocate, heap_bytes
from .tree_code import BoundsCall, bound_nodes, search_tree

# Smaller arrays come from the heap, which saves the page faults of a new map.
MIN_MAPPED_BYTES = 256 << 10


class TreeCode(NamedTuple):
    """The functions of ``tree_code.py``. They take the bytes of their record, and release the GIL."""

    bound: Callable[[bytes], None]
    search: Callable[[bytes], int]


@once
def load_code(dtype: str, dim: int, kind: str) -> TreeCode:
    """Compile or load the code for a ``kind`` of distance."""
    bound = address_of(bound_nodes, dtype, dim)
    search = address_of(search_tree, dtype, dim, kind == "laplacian")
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
    """Some ``points`` (n, dim) in sorted order, and the caller's ``indices`` of them, as int32."""

    points: Array
    indices: Array


class Keys(NamedTuple):
    """The same in contiguous arrays, with the type of the arithmetic."""

    points: np.ndarray
    indices: np.ndarray

    @classmethod
    def within(cls, arena: Arena, tokens: int, sizes: TreeSizes) -> Keys:
        """Return room for this many ``tokens``."""
        return cls(arena.take((tokens, sizes.dim), sizes.dtype), arena.take((tokens,), "int32"))

    @property
    def fields(self) -> tuple[int, ...]:
        return _addresses(*self)

    def part(self, places: Range) -> Keys:
        return Keys(self.points[places.slice], self.indices[places.slice])

    def read(self, keys: SortedPoints, start: int) -> None:
        """Fill the arrays with the ``keys`` from ``start`` on."""
        for source, target in ((keys.points, self.points), (keys.indices, self.indices)):
            if isinstance(source, FileArray) and source.dtype == target.dtype:
                source.read_into(target, start)
            else:
                copy_elements(target, source[start : start + len(target)])


class Pages(NamedTuple):
    """The ``keys`` and ``nodes`` of the slots that hold pages. ``slots`` has the slot of each page, or -1."""

    slots: np.ndarray
    keys: Keys
    nodes: np.ndarray
    uses: np.ndarray | None = None

    @property
    def fields(self) -> tuple[int, ...]:
        """Their addresses, as a ``TreeCall`` takes them."""
        return _addresses(self.slots, *self.keys, self.nodes, self.uses)

    def bound(self, code: TreeCode, slots: Range, keys: Keys) -> None:
        """Make the nodes of some ``slots``, which begin with these ``keys``."""
        nodes = self.nodes[slots.start :].ctypes.data
        code.bound(BoundsCall.layout.pack(nodes, len(slots), PAGE_CELLS, len(keys.indices), *keys.fields))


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
            keys=Keys.within(arena, count * PAGE, sizes),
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
        keys = pages.keys.part(Range(slot * PAGE, slot * PAGE + tokens))
        keys.read(self._keys, page * PAGE)
        pages.bound(self._code, Range(slot, slot + 1), keys)
        self._held[slot] = page
        pages.slots[page] = slot
        return pages.nodes[slot]

    def clear(self) -> None:
        """Drop all pages, so that their memory can be lent."""
        self.pages.slots[self._held[self._held >= 0]] = -1
        self._held.fill(-1)
        self._uses.fill(0)
