"""The resident blocks of patches on the CPU. Several threads make them, if possible while the kernel computes."""

from __future__ import annotations

from collections import deque

import numpy as np

from ..planner import Buffer, Group
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..storage.boxes.memory import HostBoxes, MappedBoxes
from ..storage.grids.boxes import whole_boxes
from ..storage.grids.source import ROWS, patches_in
from ..system.arithmetic import ceil_div
from ..system.limits import room_bytes
from ..system.workers import Batch, Workers
from .pages import Pages

# A thread makes at least this many bytes of a block. Each cut adds a box, which takes time in Python.
MIN_PIECE_BYTES = 1 << 20


def suits_patch_threads(source: TokenSource) -> bool:
    """Whether ``source`` has a patch in each row, and other threads can read its array while this one waits."""
    patches = patches_in(source)
    if patches is None or patches.layout != ROWS:
        return False
    if room_bytes() is not None:  # ``ulimit -v`` counts the stack and the heap that each thread reserves
        return False
    stored = source.innermost
    # Any other array may depend on the caller's thread, such as on its CUDA stream or its connection to a database.
    return isinstance(stored, (HostBoxes, MappedBoxes)) or "path" in stored.identity


class PatchPages(Pages):
    """Pages of a ``source`` that ``suits_patch_threads``, whose blocks the threads of ``makers`` fill.

    ``load_ahead`` takes no further slots. It does early what ``load`` would do, but evicts no block that is in use.
    """

    def __init__(
        self, source: TokenSource, buffer: Buffer, along: str | None, makers: Workers, head_repeats: int = 1
    ) -> None:
        super().__init__(source, buffer, along, head_repeats=head_repeats)
        patches = patches_in(source)
        assert patches is not None
        self._grid = patches.geometry.grid
        self._makers = makers
        self._batches: deque[Batch] = deque()
        self._in_use: set[Range] = set()  # the blocks that were loaded since the last ``release``

    def begin(self, group: Group) -> None:
        self._wait()
        self.release()
        super().begin(group)

    def load(self, tokens: Range, needed: Range | None = None) -> np.ndarray:
        self._wait()  # before any slot is given to another block
        block = super().load(tokens, needed)
        self._wait()
        _, _, tokens = self._place(self._current, tokens)
        self._in_use.add(tokens)
        return block

    def load_ahead(self, tokens: Range, needed: Range) -> None:
        """Start to make the ``needed`` tokens of a block, if there is a slot for it. The next ``load`` waits for them.

        A block in use may get further tokens meanwhile. A kernel does not depend on those that it does not need.
        """
        _, _, block_tokens = self._place(self._current, tokens)
        if block_tokens in self._resident or self._free or self._least_recent not in self._in_use:
            super().load(tokens, needed)
            self._in_use.add(block_tokens)

    def release(self) -> None:
        """Say that the blocks loaded so far will be out of use by the next ``load``."""
        self._in_use.clear()

    def _read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        def make(cells: Range) -> None:
            self._source.read(batch, heads, cells, out[:, :, cells.within(tokens)])

        min_cells = ceil_div(MIN_PIECE_BYTES, out[:, :, 0].nbytes)
        max_cells = max(min_cells, ceil_div(len(tokens), self._makers.threads))
        self._batches.append(self._makers.start(whole_boxes(tokens, self._grid, max_cells), make))

    def _wait(self) -> None:
        """Wait until all blocks are complete, or raise the error of one."""
        try:
            while self._batches:
                self._batches[0].wait()
                self._batches.popleft()  # after an error, ``close`` drops it, and with it those of other pages
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop making patches. No block stays resident, because any may be incomplete."""
        while self._batches:
            self._batches.popleft().drop()
        self._evict_all()
