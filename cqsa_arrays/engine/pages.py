"""The resident blocks of one input: read into a fixed number of slots, or used in place."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from bisect import bisect_right, insort
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Any

import numpy as np

from ..kernels.base import StoredBlock
from ..planner import Buffer, Group, Plan
from ..planner.groups import WHOLE
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..system.maps import allocate
from .reads import locate, read_compiled

# The batch entries, heads and tokens of a block in its array.
BlockRanges = tuple[Range, Range, Range]
_START = attrgetter("start")


def unflattened(flat: Any, shape: tuple[int, ...], *, token_major: bool) -> Any:
    """Return ``flat`` as an array (batch, heads, tokens, ...); ``token_major``: the heads of a token lie together."""
    if token_major:
        return flat.reshape(shape[0], shape[2], shape[1], *shape[3:]).swapaxes(1, 2)
    return flat.reshape(shape)


class Blocks(ABC):
    """The resident blocks of ``source``, which has the heads of the axis ``along``, on the CPU or a GPU."""

    def __init__(self, source: TokenSource, along: str | None, head_repeats: int = 1) -> None:
        self._source = source
        self._head_repeats = head_repeats  # how many heads of a group use each head of the source
        self._along = along
        self._group: Group | None = None
        self._whole: BlockRanges | None = None  # the place of all tokens of the current group

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``."""
        self._group = group
        shape = self._source.shape
        self._whole = group.block_of(self._along, Range(0, shape[2]), shape, self._head_repeats)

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

    def _place(self, group: Group, tokens: Range) -> BlockRanges:
        if group is not self._group or self._whole is None:
            return group.block_of(self._along, tokens, self._source.shape, self._head_repeats)
        batch, heads, all_tokens = self._whole
        if self._along == WHOLE or all_tokens.stop == 1:
            return self._whole
        return batch, heads, tokens if all_tokens.includes(tokens) else tokens & all_tokens

    def _block(self, memory: Any, *outer: int) -> Any:
        """The start of ``memory`` as a block, in the axis order of the source, so that each read is one long run."""
        shape = *outer, self._source.shape[3]
        return unflattened(memory.reshape(-1)[: math.prod(shape)], shape, token_major=self._source.token_major)


class Pages(Blocks):
    """A cache of blocks on the CPU, with one block in each slot of ``buffer``.

    If all slots are taken, the least recently used block is evicted. An array that can be used in place takes no slots.
    ``threads`` share the reads of large blocks.
    """

    def __init__(
        self, source: TokenSource, buffer: Buffer, along: str | None, threads: int = 1, head_repeats: int = 1
    ) -> None:
        super().__init__(source, along, head_repeats)
        self._threads = threads
        self._in_place = source.in_place and source.dtype == buffer.dtype
        self._resident: OrderedDict[Range, int] = OrderedDict()
        self._in_token_order: list[Range] = []  # the resident blocks again
        self._filled: dict[int, Range] = {}  # the tokens that were read into each slot
        self._free = list(range(buffer.shape[0]))
        self._slots = allocate(buffer.shape, buffer.dtype)

    def begin(self, group: Group) -> None:
        super().begin(group)
        if self._along != WHOLE:
            self._evict_all()

    def load(self, tokens: Range, needed: Range | None = None) -> np.ndarray:
        """Return the block of ``tokens``. Of the ``needed`` tokens, read those that its slot does not have yet."""
        batch, heads, tokens = self._place(self._current, tokens)  # as indices of the source
        if self._in_place:
            return self._source.view(batch, heads, tokens)
        if needed is None:
            needed = tokens
        else:
            _, _, needed = self._place(self._current, needed)
        slot = self._slot_of(tokens)
        block = self._block(self._slots[slot], len(batch), len(heads), len(tokens))
        filled = self._filled.get(slot)
        if filled is None:
            filled = Range(needed.start, needed.start)
        elif filled.includes(needed):
            return block
        # The tokens that a slot has are one range. Extend it on both sides until it includes the needed ones.
        extended = Range(min(filled.start, needed.start), max(filled.stop, needed.stop))
        try:
            for missing in (Range(extended.start, filled.start), Range(filled.stop, extended.stop)):
                if len(missing):
                    self._read(batch, heads, missing, block[:, :, missing.within(tokens)])
        except BaseException:
            self._evict(tokens)  # incomplete: it must not count as resident
            raise
        self._filled[slot] = extended
        return block

    def _slot_of(self, tokens: Range) -> int:
        """Return the slot of a block, and mark it as recently used. A new block gets an empty slot."""
        slot = self._resident.get(tokens)
        if slot is not None:
            self._resident.move_to_end(tokens)
            return slot
        if not self._free:
            self._evict(self._least_recent)
        slot = self._free.pop()
        self._resident[tokens] = slot
        insort(self._in_token_order, tokens, key=_START)
        self._filled.pop(slot, None)
        return slot

    @property
    def _least_recent(self) -> Range:
        return next(iter(self._resident))

    def _evict(self, tokens: Range) -> None:
        self._free.append(self._resident.pop(tokens))
        self._in_token_order.remove(tokens)

    def _evict_all(self) -> None:
        self._free += self._resident.values()
        self._resident.clear()
        self._in_token_order.clear()

    def unread(self, tokens: Range) -> tuple[np.ndarray, StoredBlock] | None:
        """Describe a block for a kernel that reads it itself: return an array like it, and where it is stored.

        Return None if the block is resident, or unless each key head of the group has one contiguous run of it.
        """
        place = self._place(self._current, tokens)
        shape = tuple(map(len, place))
        group = self._current
        if self.holds(group, tokens) or shape != (len(group.batch), len(group.key_heads), len(tokens)):
            return None
        block = self._block(self._slots[0], *shape)
        if not block.flags.c_contiguous:
            return None
        located = locate(self._source, place, block)
        if located is None:
            return None
        stored, targets = located
        if targets.shape[:2] != block.shape[:2]:  # a run has several heads
            return None
        return block, stored

    def _read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        if not read_compiled(self._source, (batch, heads, tokens), out, self._threads):
            self._source.read(batch, heads, tokens, out)

    def holds(self, group: Group, tokens: Range) -> bool:
        if self._in_place:
            return True
        if group is not self._group and group != self._group:
            return False
        _, _, tokens = self._place(group, tokens)
        earlier_blocks = bisect_right(self._in_token_order, tokens.start, key=_START)
        if not earlier_blocks:
            return False
        slot = self._resident[self._in_token_order[earlier_blocks - 1]]
        return self._filled[slot].includes(tokens)


def shared_buffers(plan: Plan, *, across_axes: bool) -> Iterator[tuple[list[str], Buffer]]:
    """Yield the names of the inputs that have the same elements, with one buffer that has the slots of them all."""
    problem = plan.problem
    for names in problem.shared_inputs(across_axes=across_axes):
        # Inputs along one axis need the same blocks, so only the slots of the first count.
        slots_by_axis = {problem.axes[name]: plan.chosen.buffer(name).shape[0] for name in reversed(names)}
        buffer = plan.chosen.buffer(names[0])
        yield names, replace(buffer, shape=(sum(slots_by_axis.values()), *buffer.shape[1:]))
