"""The best keys on the CPU: divides a part into work items for ``search``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, cast

import numpy as np

from ...kernels.base import ignore_rows
from ...kernels.cpu.addresses import NO_ARRAY, strided
from ...kernels.cpu.code import address_of, host_tile
from ...kernels.cpu.codegen.panels import LAYER_BYTES
from ...kernels.cpu.codegen.scores import score_block
from ...kernels.cpu.descriptor import Descriptor
from ...kernels.cpu.driver import ITEMS_PER_THREAD, Done, ItemProgress, work_items
from ...kernels.cpu.thread_pool import load_queue, run_items
from ...kernels.cpu.tiles import BLOCK_KEYS, GROUP_PANELS, MIN_SEGMENT_KEYS
from ...planner import Problem
from ...planner.kernel import Part
from ...planner.sizes import Residency
from ...scoring.attention import Attention
from ...scoring.masking.condition import Condition
from ...scoring.masking.intervals import Layers
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct
from ...scoring.state_layout import State, rows_of_state
from ...system.arithmetic import ceil_div
from ..panels import PanelKernel, launches, score_variant
from .candidates import SearchCall
from .pairs import score_rows
from .search import search
from .sizes import SearchScratch, folded_heads

# Keys are visited in scattered segments: in their given order, sorted keys would each beat the floor.
MAX_SEGMENTS = 512
# A step of this share of the segments, the golden ratio, spreads them most evenly.
SEGMENT_STEP = 0.618
# ``pairs`` needs a whole vector of coordinates on any processor.
MIN_PAIR_DIM = 16
# With more queries, panels are faster than single rows.
MAX_SINGLE_ROWS = 3
# Threads that share the keys of a row each build a full list, so each gets at least this many keys per place in it.
MIN_KEYS_PER_PLACE = 64
# Sorted rows that are computed and reported before all others.
LEADING_ROWS = 96
_SCORE_FIELD = (SearchCall.score_block.offset - SearchCall.batches.offset) // 8  # in ``Descriptor.fields``


class Code(NamedTuple):
    """The addresses of ``search`` and of any ``score_rows``, and whether products screen distances."""

    search: int
    score_rows: int
    screens: bool


def _by_products(attention: Attention) -> Attention:
    return replace(attention, score=DotProduct(1.0))


def load_kernel(problem: Problem, scratch: SearchScratch) -> Code:
    """Compile or load the code that ``problem`` needs."""
    attention = problem.attention
    score = attention.score
    dtype = problem.compute_dtype
    distance = score.kind if isinstance(score, Distance) and score.formula is None else ""
    has_bias = attention.bias is not None or problem.bias is not None
    # Both single rows and the screen need the code of ``pairs``, which has only plain scores.
    suits_pairs = (bool(distance) or score.is_product) and not has_bias and problem.head_dim >= MIN_PAIR_DIM
    rows = problem.query_tokens * folded_heads(problem)
    by_rows = suits_pairs and rows <= MAX_SINGLE_ROWS and not isinstance(attention.mask, Condition)
    screened = distance if suits_pairs and not by_rows else ""
    load_queue()
    if not by_rows:
        scored = replace(problem, definition=_by_products(attention)) if screened else problem
        address_of(score_block, dtype, score_variant(scored))
    rows_code = address_of(score_rows, dtype, distance or "product") if by_rows else 0
    return Code(address_of(search, dtype, scratch.entry_bits, screened), rows_code, bool(screened))


def _power_of_2(limit: int) -> int:
    """Return the largest power of 2 up to ``limit``, or 1."""
    return 1 << max(0, limit.bit_length() - 1)


class HostTopK(PanelKernel):
    """The HostKernel of ``TopK``, with a thread for each array of ``memory``."""

    def __init__(
        self, problem: Problem, sizes: Residency, scratch: SearchScratch, memory: Sequence[np.ndarray]
    ) -> None:
        super().__init__(memory, sizes.query_chunk)
        self._scratch = scratch
        self._code = load_kernel(problem, scratch)
        self._order = problem.order
        self._folds_heads = folded_heads(problem) > 1
        self._tile = host_tile(problem.compute_dtype)
        score = problem.attention.score
        factors = score.factors(problem.head_dim) if isinstance(score, Distance) else cast(DotProduct, score).scale
        self._factors = np.full(problem.head_dim, factors, problem.compute_dtype)

    def accumulate(self, part: Part, state: State) -> None:
        rows = part.rows.tokens
        if self._order is None or rows.start > 0 or len(rows) <= LEADING_ROWS:
            super().accumulate(part, state)
            return
        # Threads begin with the last rows, where sorting puts queries with NaN. Only others get a NaN key refused.
        for tokens in (Range(0, LEADING_ROWS), Range(LEADING_ROWS, rows.stop)):
            super().accumulate(replace(part, rows=part.rows.part(tokens)), rows_of_state(state, tokens.slice))

    def compute(self, part: Part, state: State, addresses: np.ndarray, done: Done) -> None:
        attention = _by_products(part.attention) if self._code.screens else part.attention
        mask = attention.mask
        masks = [mask]
        if self._order is not None and isinstance(mask, Layers):
            # The keys are sorted. The first layer goes first: it has the nearest keys, which raise the floors.
            masks = [mask.layers[0], Layers(mask.layers[1:])]
        order_fields = self._order_fields(part)
        blocks = [block.key_block for block in part.columns]
        by_rows = bool(self._code.score_rows)

        def goes_on(rows: Range, heads: int = 1) -> None:
            """No row is finished yet, but the caller may look at the state, and stop."""
            if done is not None:
                done(Range(rows.start, rows.start), heads)

        for launch_mask in masks:
            for inputs in launches(
                part.rows, blocks, replace(attention, mask=launch_mask), self.chunk_rows,
                by_rows=by_rows, folds_heads=self._folds_heads,
            ):  # fmt: skip
                self._search(inputs, state, order_fields, addresses, done if launch_mask is masks[-1] else goes_on)

    def _order_fields(self, part: Part) -> tuple[int, ...]:
        """Return the ``key_indices``, ``hidden_windows`` and ``query_indices`` of a ``SearchCall``."""
        order = self._order
        if order is None:
            return 3 * NO_ARRAY
        batch = part.group.batch.slice
        key_indices = strided(order.keys[batch, part.group.key_heads.slice, :, None])
        if order.hidden_windows is None:
            return key_indices + 2 * NO_ARRAY
        heads = part.group.query_heads.slice
        windows = strided(order.hidden_windows[batch, heads, None])
        query_indices = strided(order.queries[batch, heads, part.rows.tokens.slice, None])
        return key_indices + windows + query_indices

    def _search(
        self, inputs: Descriptor, state: State, order_fields: tuple[int, ...], addresses: np.ndarray, done: Done
    ) -> None:
        """Divide one launch into work items, pack its ``SearchCall``, and run it."""
        count = state["scores"].shape[3]
        batches, heads, rows, head_dim, _ = shape = inputs.folded_shape
        keys = inputs.key_tokens
        threads = len(addresses)
        panels = min(GROUP_PANELS, ceil_div(self._scratch.rows, self._tile.rows))
        wanted_rows, _, _ = work_items(inputs.dtype, shape, threads, panels)  # the rows that balance the threads
        item_rows = min(self._scratch.rows, wanted_rows)
        items = batches * heads * ceil_div(rows, item_rows)

        is_sorted = self._order is not None  # then most segments would be empty
        segments = 1 if is_sorted else _power_of_2(min(MAX_SEGMENTS, keys // BLOCK_KEYS))
        segment_keys = ceil_div(keys, segments * BLOCK_KEYS) * BLOCK_KEYS  # in whole cache blocks
        segment_step = int(segments * SEGMENT_STEP) | 1  # an odd step visits each of 2**n segments once
        # If there are few rows, several items have the same rows, and each takes a share of the segments.
        max_shares = min(segments, keys // max(MIN_SEGMENT_KEYS, MIN_KEYS_PER_PLACE * count))
        shares = _power_of_2(min(max_shares, ITEMS_PER_THREAD * (threads - 1) // items))
        mutex = np.zeros(1, np.int64)  # 1 while a thread holds it

        fields = list(inputs.fields)
        if self._code.score_rows:  # few rows: this function takes the place of ``score_block``
            fields[_SCORE_FIELD] = self._code.score_rows
        call = SearchCall.layout.pack(
            item_rows, panels, segment_keys, *fields,
            *strided(state["scores"]), *strided(state["indices"]), count, self._scratch.capacity,
            segments, segment_step, segments // shares, mutex.ctypes.data if shares > 1 else 0,
            self._factors.ctypes.data, *order_fields,
        )  # fmt: skip
        flops = items * item_rows * keys * 2 * head_dim
        # Rows are done when all their shares are.
        progress = ItemProgress(done or ignore_rows, inputs, item_rows)
        run_items(
            self._code.search, call, shares * items, threads, flops, LAYER_BYTES * inputs.layer_count, addresses,
            in_parts=False,
            report=lambda finished: progress.report(np.logical_and.reduce(finished.reshape(shares, items))),
        )  # fmt: skip
        progress.finish()
