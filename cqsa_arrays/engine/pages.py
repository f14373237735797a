"""The resident blocks of one input: read into a fixed number of slots, or used in place."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np

from ..kernels.base import StoredBlock
from ..planner import Buffer, Group, Plan
from ..planner.groups import WHOLE
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..storage.inputs import Inputs
from ..system.maps import allocate
from .reads import locate, read_compiled

# The batch entries, heads and tokens of a block in its array.
Place = tuple[Range, Range, Range]


def unflattened(flat: Any, shape: tuple[int, ...], *, token_major: bool) -> Any:
    """Return ``flat`` as an array (batch, heads, tokens, ...); ``token_major``: the heads of a token lie together."""
    if token_major:
        return flat.reshape(shape[0], shape[2], shape[1], *shape[3:]).swapaxes(1, 2)
    return flat.reshape(shape)


class Blocks(ABC):
    """The resident blocks of ``source``, whose tokens lie ``along`` an axis, on the CPU or a GPU."""

    def __init__(self, source: TokenSource, along: str | None) -> None:
        self._source, self._along = source, along
        self._group: Group | None = None

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``."""
        self._group = group

    @abstractmethod
    def load(self, tokens: Range, needed: Range | None = None) -> Any:
        """The block of ``tokens``, (batch, heads, tokens, dim), for the current group.

        It stays valid until as many other blocks have been loaded as there are slots. If only some tokens are
        ``needed``, the others may have arbitrary values.
        """

    @abstractmethod
    def holds(self, group: Group, tokens: Range) -> bool:
        """Whether some tokens are in memory already, so that reading them ahead is useless."""

    def prefetch(self, group: Group, tokens: Range) -> Iterator[None]:
        """Read a block into the page cache, some of it at each iteration. Meant for another thread."""
        return self._source.prefetch(*self._place(group, tokens))

    def size_bytes(self, group: Group, tokens: Range) -> int:
        """Size of a block in the source, in bytes."""
        return math.prod(map(len, self._place(group, tokens))) * self._source.shape[3] * self._source.dtype.itemsize

    @property
    def _current(self) -> Group:
        assert self._group is not None, "call begin() first"
        return self._group

    def _place(self, group: Group, tokens: Range) -> Place:
        return group.block_of(self._along, tokens, self._source.shape)

    def _block(self, memory: Any, *outer: int) -> Any:
        """The start of ``memory`` as a block, in the axis order of the source, so that each read is one long run."""
        shape = *outer, self._source.shape[3]
        return unflattened(memory.reshape(-1)[: math.prod(shape)], shape, token_major=self._source.token_major)


class Pages(Blocks):
    """A cache of blocks on the CPU, with one block in each slot of ``buffer``.

    If all slots are taken, the least recently used block is evicted. An array that can be used in place takes no slots.
    ``threads`` share the reads of large blocks.
    """

    def __init__(self, source: TokenSource, buffer: Buffer, along: str | None, threads: int = 1) -> None:
        super().__init__(source, along)
        self._threads = threads
        self._in_place = source.in_place and source.dtype == buffer.dtype
        self._resident: OrderedDict[Range, int] = OrderedDict()
        self._filled: dict[int, Range] = {}  # the tokens that were read into each slot
        self._free = list(range(buffer.shape[0]))
        self._slots = allocate(buffer.shape, buffer.dtype)

    def begin(self, group: Group) -> None:
        super().begin(group)
        if self._along != WHOLE:
            self._free += self._resident.values()
            self._resident.clear()

    def load(self, tokens: Range, needed: Range | None = None) -> np.ndarray:
        batch, heads, tokens = self._place(self._current, tokens)
        if self._in_place:
            return self._source.view(batch, heads, tokens)
        needed = tokens if needed is None else self._place(self._current, needed)[2]
        if tokens not in self._resident:
            self._resident[tokens] = self._free.pop() if self._free else self._resident.popitem(last=False)[1]
            self._filled.pop(self._resident[tokens], None)
        self._resident.move_to_end(tokens)
        slot = self._resident[tokens]
        block = self._block(self._slots[slot], len(batch), len(heads), len(tokens))
        filled = self._filled.get(slot, Range(needed.start, needed.start))
        hull = Range(min(filled.start, needed.start), max(filled.stop, needed.stop))
        try:
            for missing in filter(len, (Range(hull.start, filled.start), Range(filled.stop, hull.stop))):
                self._read(batch, heads, missing, block[:, :, missing.within(tokens)])
        except BaseException:
            self._free.append(self._resident.pop(tokens))  # incomplete: it must not count as resident
            raise
        self._filled[slot] = hull
        return block

    def unread(self, tokens: Range) -> tuple[np.ndarray, StoredBlock] | None:
        """Return an array like the block, and where that is stored; None unless each query head has a run of it."""
        where = self._place(self._current, tokens)
        if self.holds(self._current, tokens) or tuple(map(len, where)) != self._current.rows_shape(tokens):
            return None
        block = self._block(self._slots[0], *map(len, where))
        if not block.flags.c_contiguous or (located := locate(self._source, where, block)) is None:
            return None
        heads = range(block.ctypes.data, block.ctypes.data + block.nbytes, block[0, 0].nbytes)
        return (block, located[0]) if [target.ctypes.data for target in located[1]] == list(heads) else None

    def _read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        if not read_compiled(self._source, (batch, heads, tokens), out, self._threads):
            self._source.read(batch, heads, tokens, out)

    def holds(self, group: Group, tokens: Range) -> bool:
        tokens, filled = self._place(group, tokens)[2], map(self._filled.__getitem__, self._resident.values())
        return self._in_place or (group == self._group and any(one & tokens == tokens for one in filled))


def open_pages(plan: Plan, inputs: Inputs) -> dict[str, Pages]:
    """Return the pages of each input. Inputs with the same elements share them, if their blocks are alike."""
    problem, pages = plan.problem, dict[str, Pages]()
    # With a second slot, a block is read while the kernel computes: leave it some processors.
    threads = max(1, plan.chosen.residency.threads // plan.chosen.residency.query_slots)
    for names in problem.shared_inputs(across_axes=plan.chosen.residency.is_square):
        buffer = plan.chosen.buffer(names[0])
        slots = {problem.axes[name]: plan.chosen.buffer(name).shape[0] for name in names}
        buffer = replace(buffer, shape=(sum(slots.values()), *buffer.shape[1:]))
        shared = Pages(inputs[names[0]], buffer, problem.axes[names[0]], threads)
        pages |= dict.fromkeys(names, shared)
    return pages
