"""Emits kernels that sum over the queries of each key. Threads add to the shared sums in a fixed order.

A work item is a range of queries of one head, or of folded heads. It sums a cache block of keys in its own scratch. It
adds the result to the shared sums once all earlier items with the same sums have passed that block. These items form a
chain. Threads take items from last to first, so the items that one waits for are already running. If there are several
chains, neighbouring items belong to different ones, and seldom wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np

from ....scoring.masking.base import FAR
from ....system.exponentials import LOG2E
from ....system.ir_builder import F64, I64, POINTER, Field, Value, subroutine
from ..tiles import BLOCK_KEYS
from .emitter import Emitter
from .folding import runs, token_range, vector_rows
from .panels import Around, PanelGroup, groups, scored_blocks
from .records import CacheBlock, Item, KernelCall, Keys, Panel, Strided
from .totals import normalized
from .transpose_ir import gather
from .vector_ir import EXP_KEYS, weights
from .visible import bounds, piece_of, pieces
from .work_queue import Work, load_atomic, update_atomic, wait_while


class KeySumsCall(KernelCall):
    """A call in which a pair has the weight ``exp(score - m) / normalizer``. A missing normalizer is 1."""

    m, normalizer = Field(Strided), Field(Strided)
    # A ``Keys`` record with the sums of each key block, if they are wanted, and whether they are float64.
    sums = Field(POINTER)
    is_wide = Field()
    heads_per_sum = Field()  # how many query heads add to the same sums
    # For each item, the key before which it will add nothing more.
    items = Field()
    passed = Field(POINTER)


class OrderedItem:
    """Emits the loops of a work item.

    The item's number is the flat index of (row group, query head within its chain, batch, chain of that entry).
    """

    def __init__(self, e: Emitter, call: KeySumsCall, work: Work) -> None:
        self._e = e
        self._call = call
        self._work = work
        self.item = item = Item.on_stack(e)
        chain_heads = e.maximum(call.heads_per_sum, call.folded_heads)
        entry_chains = call.heads // chain_heads
        members = chain_heads // call.folded_heads  # the items of a chain that have the same rows
        self._chains = call.batches * entry_chains
        chain, position = work.item % self._chains, work.item // self._chains
        item.segment = 0
        item.batch = chain // entry_chains
        item.head = chain % entry_chains * chain_heads + position % members
        item.first_row = position // members * call.item_rows
        item.stop_row = e.minimum(item.first_row + call.item_rows, call.rows * call.folded_heads)
        # The oldest item of this chain that may still be unfinished.
        self._oldest = e.variable(call.items - self._chains + chain)

    @contextmanager
    def groups(self, scratch: Value, panel_bytes: Value) -> Iterator[PanelGroup]:
        """Emit ``panels.groups``, and tell later items which keys this item does not touch.

        Before the loop, the item passes all keys below the lowest that it sees. After the loop, it passes all keys.
        """
        e = self._e
        call = self._call
        lowest_key = self._e.variable(FAR)
        start, stop = token_range(e, call, self.item.first_row, self.item.stop_row - self.item.first_row)
        with e.range(0, call.layer_count) as index:
            layer = self.item.layers(call)[index]
            with pieces(e, layer, piece_of(e, layer, start), start, stop) as (piece, token, _):
                lowest_key.value = e.minimum(lowest_key.value, bounds(layer, piece, token)[0])
        self._pass(lowest_key.value)
        with groups(e, call, self.item, self._work.workspace, scratch, panel_bytes) as group:
            yield group
        self._pass(FAR)

    @contextmanager
    def blocks(
        self, group: PanelGroup, begin: Callable[[CacheBlock], object], add: Callable[[Keys], object], *around: Around
    ) -> Iterator[tuple[Panel, CacheBlock]]:
        """Emit ``scored_blocks``, with the scores at the start of the scratch.

        ``begin`` emits the code that runs before each cache block. ``add`` emits the code that runs after it, when it
        is this item's turn; its argument points to the block's rows of the shared sums. A call without ``sums`` does
        not run that code.
        """
        e = self._e
        call = self._call
        target = Keys.on_stack(self._e)
        last_panel = group.panels[group.size - 1]
        target.start = -1  # no block has begun

        def end_block() -> None:
            with e.when((target.start >= 0) & call.sums.is_set):
                stop = target.start + target.tokens
                self._oldest.value = wait_turn(e, call.passed, self._work.item, self._chains, stop, self._oldest.value)
                _locate(e, call, self.item, target)
                add(target)

        with scored_blocks(e, call, self.item, group, self._work.scratch, *around) as (panel, block):
            # A block comes once for each panel and layer, so only another start means a new block.
            with e.when(block.start != target.start):
                end_block()
                # Only the item's last group may pass keys: a later group would start at the first key again.
                with e.when(last_panel.first_row + last_panel.rows == self.item.stop_row):
                    self._pass(block.start)
                target.start, target.tokens = block.start, block.tokens
                begin(block)
            yield panel, block
        end_block()

    def _pass(self, key: Value | int) -> None:
        """Emit code that announces that this item adds nothing more to keys before ``key``."""
        update_atomic("xchg", self._call.passed + self._work.item * 8, key)


@subroutine
def wait_turn(e: Emitter, all_passed: Value, item: Value, step: Value, key: Value, oldest: Value) -> Value:
    """Emit a wait until the items ``oldest``, ``oldest - step``, ... above ``item`` have passed ``key``.

    It returns the oldest item that is still unfinished, where the next wait can start.
    """
    other = e.variable(oldest)
    unfinished = e.variable(item)
    with e.repeat(lambda: other.value > item):
        passed = all_passed + other.value * 8
        with e.when(load_atomic(passed) < key):
            wait_while(e, lambda: load_atomic(passed) < key)
        with e.when(load_atomic(passed) < FAR):
            unfinished.value = e.maximum(unfinished.value, other.value)
        other.value -= step
    return unfinished.value


@subroutine
def _locate(e: Emitter, call: KeySumsCall, item: Item, target: Keys) -> None:
    """Emit code that points ``target`` to the shared sums of its tokens."""
    # Key blocks are in token order, so the last one that starts at or before the target contains it.
    with e.loop(call.key_block_count) as index:
        sums = Keys(call.sums)[index]
        with e.when(sums.start <= target.start):
            for rows, array in ((target.keys, sums.keys), (target.values, sums.values)):
                rows.data = array.row(item.batch, item.head // call.heads_per_sum, target.start - sums.start)
                rows.row_stride = array.row_stride


def statistics_of(e: Emitter, call: KeySumsCall, item: Item, panel: Panel, v: Value) -> tuple[Value, Value]:
    """Emit loads of m and the normalizer for vector ``v`` of a panel."""
    normalizer = e.variable(1, e.vector)
    with e.when(call.normalizer.data.is_set):
        normalizer.value = gather(e, vector_rows(e, call, item, call.normalizer, panel, v))
    return gather(e, vector_rows(e, call, item, call.m, panel, v)), normalizer.value


def weights_of(
    e: Emitter, block: CacheBlock, v: Value, m: Value, factor: Value
) -> Iterator[tuple[Value, Value, Value]]:
    """Emit a loop over the scored keys for vector ``v`` of a panel, and yield (key, weights, which pairs are hidden).

    A weight is ``exp(score - m) * factor``. The loop is unrolled, so its last iteration may yield up to three extra
    keys, which are hidden.
    """
    scores = e.at(block.scores, 0, v)
    count = block.count
    for j in range(EXP_KEYS - 1):
        e.store(e.splat(-np.inf), scores, count + j, 0)
    # ``exps`` rounds log2(e). All exponents are near -log(keys), so all weights would share that error.
    correction = factor * (1 - float(np.dtype(e.tile.dtype).type(LOG2E)) / LOG2E)
    with e.loop(count, EXP_KEYS) as key:
        row = e.at(scores, key)
        exponents = [e.load(row, j, 0) - m for j in range(EXP_KEYS)]
        for j, weight in enumerate(e.exps(exponents)):
            index = key + j
            corrected = weight * e.fma(exponents[j], correction, factor)
            is_hidden = e.load(row, j, 0) == -np.inf
            yield index, corrected, is_hidden


def clear(e: Emitter, memory: Value, size_bytes: Value | int) -> None:
    """Emit code that fills memory with zeros, a whole vector at a time."""
    with e.loop(size_bytes, e.lanes * e.itemsize) as offset:
        (memory + offset).store(e.splat(0))


def sum_weights(e: Emitter, call: KeySumsCall, work: Work, keeps_scores: bool = False) -> None:
    """Emit the function that adds the weights of a work item to the float64 sums of their keys.

    The scratch holds a block of scores, the sums of each key by lane, and the panels. A panel's queries are followed by
    its m and 1 / l, at the indices ``head_dim`` and ``head_dim + 1``.

    With ``keeps_scores``, the call needs no statistics. A first loop over the keys stores the scores after the panels
    and finds the statistics, with the bits that attention gives for one span of keys. The second loop reads the stored
    scores, and multiplies nothing.

    Folded heads have sums of their own, so their lanes cannot be summed together. Their items must have whole heads.
    """
    ordered = OrderedItem(e, call, work)
    vector_bytes = e.lanes * e.itemsize
    padded_keys = BLOCK_KEYS + 16  # unrolled loops touch some keys past the end of a block
    lane_sums = e.at(work.scratch, padded_keys)
    row_bytes = e.tile.rows * e.itemsize

    is_folded = call.folded_heads > 1

    def begin(block: CacheBlock) -> None:
        with e.when(~is_folded):
            clear(e, lane_sums, padded_keys * vector_bytes)

    def add(target: Keys) -> None:
        """Emit code that sums the lanes of each key, and adds the result to the shared sums."""
        sums = e.stack(e.vector, BLOCK_KEYS // e.lanes)
        keys = e.where(is_folded, 0, target.tokens)  # ``_add_by_head`` has added those of folded heads
        with e.range(0, keys, e.lanes) as key:
            vectors = [(lane_sums + (key + j) * vector_bytes).load(e.vector) for j in range(e.lanes)]
            (sums + key * e.itemsize).store(e.sums(vectors))
        with e.range(0, keys) as key:
            total = target.keys.data + key * target.keys.row_stride
            total.store(total.load(F64) + (sums + key * e.itemsize).load(e.scalar).astype(F64))

    def next_kept(block: CacheBlock, score: Callable[[], object], *, is_new: bool) -> None:
        """Emit code that points ``block`` to the next stored scores. If they are new, compute them there.

        A header of one row holds the block's offset and count.
        """
        header = kept_cursor.value
        block.scores = kept_cursor.value + row_bytes
        kept_cursor.value += (1 + padded_keys) * row_bytes
        if is_new:
            score()
            header.store(block.offset)
            (header + 8).store(block.count)
        block.offset, block.count = header.load(I64), (header + 8).load(I64)

    panels = e.at(lane_sums, padded_keys)
    panel_bytes = (call.head_dim + 2) * row_bytes
    first_kept = panels + call.max_panels * panel_bytes
    kept_cursor = e.variable(first_kept)

    @contextmanager
    def each_vector(group: PanelGroup) -> Iterator[tuple[Panel, Value]]:
        with e.loop(group.size) as index:
            panel = group.panels[index]
            with e.loop(panel.vectors) as v:
                yield panel, v

    with ordered.groups(panels, panel_bytes) as group:
        if keeps_scores:  # the first loop: store the scores, and find m and l
            with each_vector(group) as (panel, v):
                e.store(e.splat(-np.inf), panel.queries, call.head_dim, v)
                e.store(e.splat(0), panel.queries, call.head_dim + 1, v)
            kept_cursor.value = first_kept
            keep = partial(next_kept, is_new=True)
            with scored_blocks(e, call, ordered.item, group, work.scratch, keep) as (panel, block):
                m, normalizer = (e.at(panel.queries, call.head_dim + i) for i in range(2))
                # Nothing needs alpha, so it goes to the unused scores at the start of the scratch.
                weights(e, block, panel.vectors, m, normalizer, work.scratch, stores=False)
            kept_cursor.value = first_kept
        # Put m and 1 / l after the queries of each panel.
        with each_vector(group) as (panel, v):
            if keeps_scores:
                top, total = (e.load(panel.queries, call.head_dim + i, v).astype(F64) for i in (0, 1))
                m, normalizer, _ = normalized(e, top, total)
            else:
                m, normalizer = statistics_of(e, call, ordered.item, panel, v)
            e.store(m, panel.queries, call.head_dim, v)
            e.store(e.splat(1) / normalizer, panel.queries, call.head_dim + 1, v)
        # The main loop: add the weights of each block to the sums by lane, and these to the shared sums.
        around = [partial(next_kept, is_new=False)] if keeps_scores else []
        with ordered.blocks(group, begin, add, *around) as (panel, block), e.either(is_folded) as (by_head, by_lane):
            with by_head:
                _add_by_head(e, call, ordered.item, panel, block)
            with by_lane, e.loop(panel.vectors) as v:
                m, factor = (e.load(panel.queries, call.head_dim + i, v) for i in range(2))
                is_padding = ~e.below(panel.rows - v * e.lanes)  # lanes past the last row
                first = lane_sums + block.offset * vector_bytes
                for key, weight, is_hidden in weights_of(e, block, v, m, factor):
                    lane_sum = first + key * vector_bytes
                    lane_sum.store(lane_sum.load(e.vector) + e.where(is_hidden | is_padding, 0, weight))


@subroutine
def _add_by_head(e: Emitter, call: KeySumsCall, item: Item, panel: Panel, block: CacheBlock) -> None:
    """Emit code that adds the weights of a panel of folded heads to the sums of each head, in the order of the rows.

    The call has a single block of keys. No other item has these heads, so this one need not wait for its turn.
    """
    with e.loop(panel.vectors) as v:
        m, factor = (e.load(panel.queries, call.head_dim + i, v) for i in range(2))
        for key, weight, is_hidden in weights_of(e, block, v, m, factor):
            e.store(e.where(is_hidden, 0, weight), block.scores, key, v)
    sums = Keys(call.sums)
    stride = sums.keys.row_stride
    with runs(e, call, item, panel) as run, e.loop(run.stop, start=run.start) as row:
        first_total = sums.keys.row(item.batch, run.head, block.start + block.offset - sums.start)
        first_weight = block.scores + row * e.itemsize
        with e.loop(block.count) as key:
            total = first_total + key * stride
            total.store(total.load(F64) + e.at(first_weight, key).load(e.scalar).astype(F64))
