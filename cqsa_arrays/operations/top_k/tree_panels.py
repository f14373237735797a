"""Scores all pairs of the rows that a tree has given up, by the kernel of ``cpu.py``, on one thread."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...kernels.cpu.addresses import NO_ARRAY, strided
from ...kernels.cpu.code import address_of
from ...kernels.cpu.codegen.scores import score_block, variant_of
from ...kernels.cpu.descriptor import Descriptor
from ...kernels.cpu.thread_pool import load_queue
from ...scoring.attention import Attention
from ...scoring.masking.intervals import Full
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...skipping.inputs.hidden_windows import HiddenWindow
from ...skipping.search.near_masks import ShownRows
from ...skipping.search.paged_tree import PAGE, Sees, TreeSizes
from ...system.workers import raise_if_dropped
from .cpu import SEGMENT_STEP, Code, SearchLaunch
from .search import search
from .sizes import PANEL_ROWS, ScratchSizes
from .tree_pages import Arena, Points, SortedPoints

# An interrupt waits for one launch, and a commit for all launches of some rows. These are their limits.
MAX_LAUNCH_KEYS = 1 << 16
MAX_ROWS = 20 * PANEL_ROWS
MAX_PAIRS = 1 << 27


class Best(NamedTuple):
    """The ``scores`` and ``indices`` (rows, count) of some rows."""

    scores: np.ndarray
    indices: np.ndarray


def _scratch_sizes(sizes: TreeSizes) -> ScratchSizes:
    return ScratchSizes(sizes.itemsize, sizes.dim, sizes.tokens, sizes.count, PANEL_ROWS)


def load_panels(sizes: TreeSizes, score: Distance) -> Code:
    """Compile or load the code of ``Panels``."""
    load_queue()
    variant = variant_of(sizes.dtype, Attention(Full(), score), sizes.dim, has_bias=False, has_booleans=False)
    address_of(score_block, sizes.dtype, variant)
    return Code(address_of(search, sizes.dtype, _scratch_sizes(sizes).entry_bits, ""), 0, screens=False)


class Panels:
    """Searches all sorted ``keys`` within some ``memory``, into which it reads them unless they are ``resident``."""

    def __init__(
        self, keys: SortedPoints, resident: Points | None, sizes: TreeSizes, score: Distance, memory: np.ndarray
    ) -> None:
        self._keys = keys
        self._resident = resident
        self._sizes = sizes
        self._score = score
        self._code = load_panels(sizes, score)
        self._factors = score.factors(sizes.dim).astype(sizes.dtype).tobytes()
        arena = Arena(memory)
        if resident is None:
            key_bytes = min(len(memory) // 2, len(memory) - sizes.panel_bytes)
            self._block = Points.within(arena, max(1, key_bytes // sizes.key_bytes // PAGE) * PAGE, sizes)
        self._scratch = _scratch_sizes(sizes)
        self._scratch_address = np.array([arena.take((self._scratch.size_bytes,), "uint8").ctypes.data])
        rows = len(arena.rest) // (sizes.count * (sizes.itemsize + 8))
        rows = min(rows, MAX_ROWS, max(PANEL_ROWS, MAX_PAIRS // max(1, sizes.tokens)))
        self.max_rows = rows - rows % PANEL_ROWS
        shape = self.max_rows, sizes.count
        self._best = Best(arena.take(shape, sizes.dtype), arena.take(shape, "int64"))

    def search(self, queries: Points, window: HiddenWindow) -> Best:
        """Return the best keys of up to ``max_rows`` ``queries``. They are valid until the next search."""
        best = Best(*(array[: len(queries.indices)] for array in self._best))
        best.scores.fill(-np.inf)
        best.indices.fill(-1)
        state = {"scores": best.scores[None, None], "indices": best.indices[None, None]}
        by_ids = self._sizes.sees == Sees.OTHERS  # the window then hides equal ids
        ends = np.array([[[HiddenWindow(0, 1) if by_ids else window]]], np.int32)
        shown = self._shown(queries)
        for places in self._blocks(shown):
            raise_if_dropped()
            keys = self._read(places)
            low, high = (np.clip(bound - places.start, 0, len(places)) for bound in (shown.low, shown.high))
            attention = Attention(shown._replace(low=low, high=high).mask(len(places)), self._score)
            k = keys.points[None, None]
            inputs = Descriptor(queries.points[None, None], 0, [(0, k, k[..., :0])], attention)
            hidden: tuple[int, ...] = 3 * NO_ARRAY
            if by_ids or window.width:
                tags = (queries.ids, keys.ids) if by_ids else (queries.indices, keys.indices)
                hidden = strided(ends) + _column(tags[0]) + _column(tags[1])
            scatters = bool((high - low).min() == len(places))
            launch = SearchLaunch(inputs, self._scratch, self._code, self._factors, threads=1, sees_all_keys=scatters)
            order_fields = _column(keys.indices) + hidden
            launch.run(inputs.fields, inputs.layer_count, len(places), state, order_fields, self._scratch_address)
        return best

    def _shown(self, queries: Points) -> ShownRows:
        """Return the places of the keys that the ``queries`` see: all, or those of their segments."""
        if self._sizes.sees != Sees.OWN:
            return ShownRows(np.array([0]), np.array([0]), np.array([self._sizes.tokens]), hides_own=False)
        low, high = self._keys.segment_places(queries.ids)
        return ShownRows(np.arange(len(low)), low, high, hides_own=False).merged()

    def _blocks(self, shown: ShownRows) -> list[Range]:
        """Return the blocks with ``shown`` keys in a scattered order. In their own, each might beat the one before."""
        size = MAX_LAUNCH_KEYS if self._resident is not None else min(MAX_LAUNCH_KEYS, len(self._block.indices))
        blocks = Range(int(shown.low.min()), int(shown.high.max())).split(size)
        blocks = [block for block in blocks if ((shown.low < block.stop) & (shown.high > block.start)).any()]
        return sorted(blocks, key=lambda block: block.start // size * SEGMENT_STEP % 1)

    def _read(self, places: Range) -> Points:
        if self._resident is not None:
            return self._resident.part(places)
        keys = self._block.part(Range(0, len(places)))
        keys.read(self._keys, places.start)
        return keys


def _column(numbers: np.ndarray | None) -> tuple[int, ...]:
    """Return the fields of an array with one of the ``numbers`` for each token."""
    assert numbers is not None
    return strided(numbers[None, None, :, None])
