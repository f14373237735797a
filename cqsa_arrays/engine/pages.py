"""The resident blocks of one input: read into a fixed number of slots, or used in place."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator

import numpy as np

from ..planner import Buffer, Group
from ..planner.groups import WHOLE
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..system.maps import allocate


def block_bytes(source: TokenSource, batch: Range, heads: Range, tokens: Range) -> int:
    """Size of a block of ``source`` in bytes."""
    return len(batch) * len(heads) * len(tokens) * source.shape[3] * source.dtype.itemsize


class Pages:
    """A cache of blocks of ``source``, with one block in each slot of ``buffer``.

    If all slots are taken, the least recently used block is evicted. An array that can be used in place takes no slots.
    """

    def __init__(self, source: TokenSource, buffer: Buffer, along: str | None) -> None:
        self._source, self._along = source, along
        self._in_place = source.in_place and source.dtype == buffer.dtype
        self._resident: OrderedDict[Range, int] = OrderedDict()
        self._free = list(range(buffer.shape[0]))
        self._group: Group | None = None
        self._slots = allocate(buffer.shape, buffer.dtype)

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``, and drop the blocks of others."""
        self._group = group
        if self._along != WHOLE:
            self._free += self._resident.values()
            self._resident.clear()

    def load(self, tokens: Range) -> np.ndarray:
        """The block of ``tokens``, (batch, heads, tokens, dim), for the current group.

        It stays valid until as many other blocks have been loaded as there are slots.
        """
        batch, heads, tokens = self._part(self._current, tokens)
        if self._in_place:
            return self._source.view(batch, heads, tokens)
        if tokens in self._resident:
            self._resident.move_to_end(tokens)
            return self._block(self._resident[tokens], batch, heads, tokens)
        slot = self._free.pop() if self._free else self._resident.popitem(last=False)[1]
        try:
            block = self._block(slot, batch, heads, tokens)
            self._source.read(batch, heads, tokens, block)
        except BaseException:
            self._free.append(slot)  # incomplete: it must not count as resident
            raise
        self._resident[tokens] = slot
        return block

    def holds(self, group: Group, tokens: Range) -> bool:
        """Whether a block is in memory already, so that reading it ahead is useless."""
        return self._in_place or (group == self._group and self._part(group, tokens)[2] in self._resident)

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
