"""Sums over the queries of each key, to which threads add in a fixed order.

A work item is some queries of one head. It sums a cache block of keys in its scratch, and adds that to the shared sums
once all earlier items of the same key head have passed the block. Items are taken from the last to the first, so those
that it waits for are running. Neighbouring items have different key heads if there are several, and then seldom wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np

from ...scoring.masking.base import FAR
from ...system.exponentials import LOG2E
from ...system.ir_builder import F64, I64, POINTER, Field, Value, subroutine
from .emitter import Emitter
from .panels import Around, Group, groups, scored_blocks
from .records import Block, Call, Item, Keys, Panel, Strided
from .tiles import BLOCK_KEYS
from .totals import normalized
from .transpose_ir import gather
from .vector_ir import EXP_KEYS, weights
from .visible import bounds, piece_of, pieces
from .work_queue import Work, load_atomic, update_atomic, wait_while


class KeySumsCall(Call):
    """Pairs weigh ``exp(score - m) / normalizer``; a missing normalizer is 1."""

    m, normalizer = Field(Strided), Field(Strided)
    # A ``Keys`` record with the sums of each key block, if they are wanted, and whether they are float64.
    sums, is_wide = Field(POINTER), Field()
    # For each item, the key before which it will add nothing more.
    items, passed = Field(), Field(POINTER)


class OrderedItem:
    """Writes the loops of a work item. Its number is the index of (queries, head of the key, batch, key head)."""

    def __init__(self, e: Emitter, call: KeySumsCall, work: Work) -> None:
        self._e, self._call, self._work, self.item = e, call, work, Item.on_stack(e)
        item, sharing, key_heads = self.item, call.heads_per_key, call.heads // call.heads_per_key
        self._chains = call.batches * key_heads
        chain, position = work.item % self._chains, work.item // self._chains
        item.segment, item.batch, item.head = 0, chain // key_heads, chain % key_heads * sharing + position % sharing
        item.first_row = position // sharing * call.item_rows
        item.stop_row = e.minimum(item.first_row + call.item_rows, call.rows)
        self._oldest = e.variable(call.items - self._chains + chain)  # that may be unfinished

    @contextmanager
    def groups(self, scratch: Value, panel_bytes: Value) -> Iterator[Group]:
        """``panels.groups``."""
        e, call, lowest = self._e, self._call, self._e.variable(FAR)
        start, stop = call.query_start + self.item.first_row, call.query_start + self.item.stop_row
        with e.range(0, call.layer_count) as index:
            layer = self.item.layers(call)[index]
            with pieces(e, layer, piece_of(e, layer, start), start, stop) as (piece, token, _):
                lowest.value = e.minimum(lowest.value, bounds(layer, piece, token)[0])
        self._pass(lowest.value)
        with groups(e, call, self.item, self._work.workspace, scratch, panel_bytes) as group:
            yield group
        self._pass(FAR)

    @contextmanager
    def blocks(
        self, group: Group, begin: Callable[[Block], object], add: Callable[[Keys], object], *around: Around
    ) -> Iterator[tuple[Panel, Block]]:
        """``scored_blocks``, with the scores at the start of the scratch.

        Each cache block has a call of ``begin`` and, in its turn, one of ``add`` with the rows of its sums.
        """
        e, call, target, last = self._e, self._call, Keys.on_stack(self._e), group.panels[group.size - 1]
        target.start = -1

        def end_block() -> None:
            with e.when((target.start >= 0) & call.sums.is_set):
                stop = target.start + target.tokens
                self._oldest.value = wait_turn(e, call.passed, self._work.item, self._chains, stop, self._oldest.value)
                _locate(e, call, self.item, target)
                add(target)

        with scored_blocks(e, call, self.item, group, self._work.scratch, *around) as (panel, block):
            with e.when(block.start != target.start):
                end_block()
                with e.when(last.first_row + last.rows == self.item.stop_row):  # a later group would start over
                    self._pass(block.start)
                target.start, target.tokens = block.start, block.tokens
                begin(block)
            yield panel, block
        end_block()

    def _pass(self, key: Value | int) -> None:
        update_atomic("xchg", self._call.passed + self._work.item * 8, key)


@subroutine
def wait_turn(e: Emitter, all_passed: Value, own: Value, step: Value, key: Value, oldest: Value) -> Value:
    """Wait until the items from ``oldest`` down to ``own`` have passed ``key``. Return the oldest unfinished one."""
    other, unfinished = e.variable(oldest), e.variable(own)
    with e.repeat(lambda: other.value > own):
        passed = all_passed + other.value * 8
        with e.when(load_atomic(passed) < key):
            wait_while(e, lambda: load_atomic(passed) < key)
        with e.when(load_atomic(passed) < FAR):
            unfinished.value = e.maximum(unfinished.value, other.value)
        other.value -= step
    return unfinished.value


@subroutine
def _locate(e: Emitter, call: KeySumsCall, item: Item, target: Keys) -> None:
    """Point ``target`` to the sums of its tokens."""
    with e.loop(call.key_block_count) as index, e.when((sums := Keys(call.sums)[index]).start <= target.start):
        for rows, array in ((target.keys, sums.keys), (target.values, sums.values)):
            rows.data = array.row(item.batch, item.head // call.heads_per_key, target.start - sums.start)
            rows.row_stride = array.row_stride


def statistics_of(e: Emitter, call: KeySumsCall, item: Item, panel: Panel, v: Value) -> tuple[Value, Value]:
    """Return m and the normalizer of a vector of queries."""
    row, count, normalizer = panel.first_row + v * e.lanes, panel.rows - v * e.lanes, e.variable(1, e.vector)
    with e.when(call.normalizer.data.is_set):
        first = call.normalizer.row(item.batch, item.head, row)
        normalizer.value = gather(e, first, call.normalizer.row_stride, count)
    return gather(e, call.m.row(item.batch, item.head, row), call.m.row_stride, count), normalizer.value


def weights_of(e: Emitter, block: Block, v: Value, m: Value, factor: Value) -> Iterator[tuple[Value, Value, Value]]:
    """Loop over the scored keys of a vector of queries: yield the key, the weights, and which pairs are hidden.

    The last iteration may add up to three hidden keys.
    """
    scores, count = e.at(block.scores, 0, v), block.count
    for j in range(EXP_KEYS - 1):
        e.store(e.splat(-np.inf), scores, count + j, 0)
    # ``exps`` rounds log2(e). All exponents are near -log(keys), so that error would be common to all weights.
    correction = factor * (1 - float(np.dtype(e.tile.dtype).type(LOG2E)) / LOG2E)
    with e.loop(count, EXP_KEYS) as key:
        row = e.at(scores, key)
        exponents = [e.load(row, j, 0) - m for j in range(EXP_KEYS)]
        for j, weight in enumerate(e.exps(exponents)):
            yield key + j, weight * e.fma(exponents[j], correction, factor), e.load(row, j, 0) == -np.inf


def clear(e: Emitter, memory: Value, size_bytes: Value | int) -> None:
    """Fill whole vectors with zeros."""
    with e.loop(size_bytes, e.lanes * e.itemsize) as offset:
        (memory + offset).store(e.splat(0))


def sum_weights(e: Emitter, call: KeySumsCall, work: Work, keeps_scores: bool = False) -> None:
    """Add the weights of a work item to the float64 sums of their keys. Each panel is followed by m and 1 / l.

    If it ``keeps_scores``, after the panels, it needs no statistics: a first loop finds them, with the bits that
    attention gives for one span of keys, and the second multiplies nothing.
    """
    ordered, size, keys = OrderedItem(e, call, work), e.lanes * e.itemsize, BLOCK_KEYS + 16
    by_lane, row_bytes = e.at(work.scratch, keys), e.tile.rows * e.itemsize

    def add(target: Keys) -> None:
        sums = e.stack(e.vector, BLOCK_KEYS // e.lanes)
        with e.loop(target.tokens, e.lanes) as key:
            vectors = [(by_lane + (key + j) * size).load(e.vector) for j in range(e.lanes)]
            (sums + key * e.itemsize).store(e.sums(vectors))
        with e.loop(target.tokens) as key:
            total = target.keys.data + key * target.keys.row_stride
            total.store(total.load(F64) + (sums + key * e.itemsize).load(e.scalar).astype(F64))

    def next_kept(block: Block, score: Callable[[], object], *, is_new: bool) -> None:
        header, block.scores = kept.value, kept.value + row_bytes
        kept.value += (1 + keys) * row_bytes
        if is_new:
            score()
            header.store(block.offset)
            (header + 8).store(block.count)
        block.offset, block.count = header.load(I64), (header + 8).load(I64)

    panels, panel_bytes = e.at(by_lane, keys), (call.head_dim + 2) * row_bytes
    kept = e.variable(first_kept := panels + call.max_panels * panel_bytes)
    with ordered.groups(panels, panel_bytes) as group:
        if keeps_scores:
            with e.loop(group.size) as index, e.loop((panel := group.panels[index]).vectors) as v:
                e.store(e.splat(-np.inf), panel.queries, call.head_dim, v)
                e.store(e.splat(0), panel.queries, call.head_dim + 1, v)
            kept.value, keep = first_kept, partial(next_kept, is_new=True)
            with scored_blocks(e, call, ordered.item, group, work.scratch, keep) as (panel, block):
                m, normalizer = (e.at(panel.queries, call.head_dim + i) for i in range(2))
                weights(e, block, panel.vectors, m, normalizer, work.scratch, stores=False)
            kept.value = first_kept
        with e.loop(group.size) as index, e.loop((panel := group.panels[index]).vectors) as v:
            if keeps_scores:
                m, normalizer, _ = normalized(
                    e, *(e.load(panel.queries, call.head_dim + i, v).astype(F64) for i in (0, 1))
                )
            else:
                m, normalizer = statistics_of(e, call, ordered.item, panel, v)
            e.store(m, panel.queries, call.head_dim, v)
            e.store(e.splat(1) / normalizer, panel.queries, call.head_dim + 1, v)
        around = [partial(next_kept, is_new=False)] * keeps_scores
        with (
            ordered.blocks(group, lambda _: clear(e, by_lane, keys * size), add, *around) as (panel, block),
            e.loop(panel.vectors) as v,
        ):
            m, factor = (e.load(panel.queries, call.head_dim + i, v) for i in range(2))
            is_padding, first = ~e.below(panel.rows - v * e.lanes), by_lane + block.offset * size
            for key, weight, is_hidden in weights_of(e, block, v, m, factor):
                total = first + key * size
                total.store(total.load(e.vector) + e.where(is_hidden | is_padding, 0, weight))
