"""The resident blocks of one input: read into a fixed number of slots, or used in place."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from ..kernels.base import StoredBlock
from ..planner import Buffer, Group, Plan
from ..planner.groups import WHOLE
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..storage.inputs import Inputs
from ..system.maps import allocate
from .reads import locate, read_compiled


def block_bytes(source: TokenSource, batch: Range, heads: Range, tokens: Range) -> int:
    """Size of a block of ``source`` in bytes."""
    return len(batch) * len(heads) * len(tokens) * source.shape[3] * source.dtype.itemsize


class Pages:
    """A cache of blocks of ``source``, with one block in each slot of ``buffer``.

    If all slots are taken, the least recently used block is evicted. An array that can be used in place takes no slots.
    ``threads`` share the reads of large blocks.
    """

    def __init__(self, source: TokenSource, buffer: Buffer, along: str | None, threads: int = 1) -> None:
        self._source, self._along, self._threads = source, along, threads
        self._in_place = source.in_place and source.dtype == buffer.dtype
        self._resident: OrderedDict[Range, int] = OrderedDict()
        self._filled: dict[int, Range] = {}  # the tokens that were read into each slot
        self._free = list(range(buffer.shape[0]))
        self._group: Group | None = None
        self._slots = allocate(buffer.shape, buffer.dtype)

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``, and drop the blocks of others."""
        self._group = group
        if self._along != WHOLE:
            self._free += self._resident.values()
            self._resident.clear()

    def load(self, tokens: Range, needed: Range | None = None) -> np.ndarray:
        """The block of ``tokens``, (batch, heads, tokens, dim), for the current group.

        It stays valid until as many other blocks have been loaded as there are slots. If only some tokens are
        ``needed``, the others have arbitrary values.
        """
        batch, heads, tokens = self._part(self._current, tokens)
        if self._in_place:
            return self._source.view(batch, heads, tokens)
        needed = tokens if needed is None else self._part(self._current, needed)[2]
        if tokens not in self._resident:
            self._resident[tokens] = self._free.pop() if self._free else self._resident.popitem(last=False)[1]
            self._filled.pop(self._resident[tokens], None)
        self._resident.move_to_end(tokens)
        slot = self._resident[tokens]
        block = self._block(slot, batch, heads, tokens)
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
        where = self._part(self._current, tokens)
        if self.holds(self._current, tokens) or tuple(map(len, where)) != self._current.rows_shape(tokens):
            return None
        block = self._block(0, *where)
        if not block.flags.c_contiguous or (located := locate(self._source, where, block)) is None:
            return None
        heads = range(block.ctypes.data, block.ctypes.data + block.nbytes, block[0, 0].nbytes)
        return (block, located[0]) if [target.ctypes.data for target in located[1]] == list(heads) else None

    def _read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        if not read_compiled(self._source, (batch, heads, tokens), out, self._threads):
            self._source.read(batch, heads, tokens, out)

    def holds(self, group: Group, tokens: Range) -> bool:
        """Whether some tokens are in memory already, so that reading them ahead is useless."""
        tokens, filled = self._part(group, tokens)[2], map(self._filled.__getitem__, self._resident.values())
        return self._in_place or (group == self._group and any(one & tokens == tokens for one in filled))

    def prefetch(self, group: Group, tokens: Range) -> Iterator[None]:
        """Read a block into the page cache, some of it at each iteration. Meant for another thread."""
        return self._source.prefetch(*self._part(group, tokens))

    def size_bytes(self, group: Group, tokens: Range) -> int:
        """Size of a block in the source, in bytes."""
        return block_bytes(self._source, *self._part(group, tokens))

    @property
    def _current(self) -> Group:
        assert self._group is not None, "call begin() first"
        return self._group

    def _part(self, group: Group, tokens: Range) -> tuple[Range, Range, Range]:
        return group.block_of(self._along, tokens, self._source.shape)

    def _block(self, slot: int, batch: Range, heads: Range, tokens: Range) -> np.ndarray:
        """The memory of a slot as a block, in the axis order of the file, so that each read is one long run."""
        *outer, dim = len(batch), len(heads), len(tokens), self._source.shape[3]
        flat = self._slots[slot].reshape(-1)[: math.prod(outer) * dim]
        if self._source.token_major:
            return flat.reshape(outer[0], outer[2], outer[1], dim).swapaxes(1, 2)
        return flat.reshape(*outer, dim)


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
