"""Emits the code that finds which keys the rows of a panel see: from mask tables, booleans, and biases of -inf.

A layer of a mask shows each row one range of keys. Its table has pieces: ranges of rows in which both bounds are
constant or rise by one key for each row. A word of 32 bits holds the flags of ``PART_KEYS`` keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from llvmlite import ir

from ....scoring.masking.base import FAR
from ....scoring.masking.tables import HIGH, LOW, START
from ....system.ir_builder import I1, I8, I32, I64, Value, subroutine
from ..tiles import BLOCK_KEYS, PART_KEYS
from .emitter import Emitter
from .folding import Rows, rows_of, runs, token_range
from .records import CacheBlock, Item, KernelCall, Layer, Panel, Reach, Strided


@subroutine
def piece_of(e: Emitter, layer: Layer, token: Value) -> Value:
    """Emit a binary search for the piece that contains the query ``token``."""
    low, high = e.variable(0), e.variable(layer.pieces)
    with e.repeat(lambda: high.value - low.value > 1):
        middle = (low.value + high.value) >> 1
        is_after = layer.entry(START, middle) > token
        low.value, high.value = e.where(is_after, low.value, middle), e.where(is_after, middle, high.value)
    return low.value


def bounds(layer: Layer, piece: Value, token: Value) -> list[Value]:
    """Emit the first key that the query ``token`` sees, and the key after its last."""
    return [layer.entry(intercept, piece) + layer.entry(slope, piece) * token for intercept, slope in (LOW, HIGH)]


@contextmanager
def pieces(e: Emitter, layer: Layer, first: Value, start: Value, stop: Value) -> Iterator[tuple[Value, Value, Value]]:
    """Emit a loop over the pieces of the queries from ``start`` to ``stop``, beginning with the piece ``first``.

    Yield (piece, its first query in that range, its end).
    """
    piece = e.variable(first)
    token = e.variable(start)
    with e.repeat(lambda: token.value < stop):
        next_piece = e.minimum(piece.value + 1, layer.pieces - 1)
        end = e.where(next_piece > piece.value, layer.entry(START, next_piece), FAR)
        yield piece.value, token.value, end
        piece.value = next_piece
        token.value = end


@subroutine
def cut_panel(e: Emitter, call: KernelCall, layers: Layer, reaches: Reach, first_row: Value, max_rows: Value) -> Value:
    """Emit code that returns the number of rows of the panel at ``first_row``, and sets its reach in each layer.

    A panel computes every key that any of its rows sees. So it ends before a piece of at least one vector of rows whose
    first row shares no key with the row before it. A panel of folded heads is not cut, because their tokens repeat.

    A reach has the range of keys that any row sees, and the range that all rows see.
    """
    start, uncut_stop = token_range(e, call, first_row, max_rows)
    stop = e.variable(uncut_stop)
    with e.loop(call.layer_count) as index:
        layer = layers[index]
        reach = reaches[index]
        reach.piece = piece_of(e, layer, start)
        with (
            pieces(e, layer, reach.piece, start, stop.value) as (piece, token, end),
            e.when((token > start) & (end - token >= e.lanes) & (call.folded_heads == 1)),
        ):
            low, high = bounds(layer, piece, token)
            previous_low, previous_high = bounds(layer, piece - 1, token - 1)
            with e.when(e.maximum(low, previous_low) >= e.minimum(high, previous_high)):
                stop.value = e.minimum(stop.value, token)
    with e.loop(call.layer_count) as index:
        layer = layers[index]
        reach = reaches[index]
        reach.any_low = FAR
        reach.any_high = 0
        reach.all_low = 0
        reach.all_high = FAR
        with pieces(e, layer, reach.piece, start, stop.value) as (piece, token, end):
            # Bounds never fall within a piece, so its first and its last row have the extremes.
            low, high = bounds(layer, piece, token)
            reach.any_low, reach.all_high = e.minimum(reach.any_low, low), e.minimum(reach.all_high, high)
            low, high = bounds(layer, piece, e.minimum(end, stop.value) - 1)
            reach.all_low, reach.any_high = e.maximum(reach.all_low, low), e.maximum(reach.any_high, high)
    return max_rows - (uncut_stop - stop.value)


@subroutine
def find_visible(
    e: Emitter, call: KernelCall, item: Item, panel: Panel, layer: Layer, reach: Reach, block: CacheBlock,
    *, has_booleans: bool, has_bias: bool,
) -> None:  # fmt: skip
    """Emit code that sets ``offset``, ``count``, ``is_masked`` and ``bits`` of a block.

    The panel sees only keys among the ``count`` from ``offset`` on; ``is_masked`` says whether any of these pairs is
    hidden. ``count`` is not positive if the panel sees no key.

    If all rows see the same range, ``bits`` is not needed. Otherwise each row gets a word for each ``PART_KEYS`` keys,
    with a set bit for each visible key.
    """
    start = block.start
    tokens = block.tokens
    rows = panel.rows
    if not (has_booleans or has_bias):
        limits = reach.any_low, reach.any_high, reach.all_low, reach.all_high
        low, high, all_low, all_high = (e.clip(key - start, 0, tokens) for key in limits)
        with e.when((low == all_low) & (high == all_high)):
            block.offset, block.count = low, high - low
            block.is_masked = 0
            e.leave()
    selections = []
    if has_booleans:
        selections.append(_read_flags(e, call, call.booleans, I8, 0, item, panel, block))
    if has_bias:
        selections.append(_read_flags(e, call, call.bias, e.scalar, -np.inf, item, panel, block))
    row_bounds = _row_bounds(e, call, item, panel, layer, reach, block)
    first, stop = e.variable(BLOCK_KEYS), e.variable(0)  # the range of the keys that any row sees
    common = e.variable(0)  # the number of keys that all rows see
    zero_is_poison = e.value(0, I1)  # the second argument of LLVM's cttz and ctlz
    with e.loop(tokens, PART_KEYS) as key:
        any_row = e.variable(0, e.words)
        all_rows = e.variable(-1, e.words)
        with e.loop(panel.vectors) as v:
            low, high = (e.maximum(e.load(array, 0, v, e.words) - key.astype(I32), 0) for array in row_bounds)
            word = e.where(low < 32, -1 << low, 0) & ~e.where(high < 32, -1 << high, 0)  # bits low to high - 1
            for bits in selections:
                word &= e.load(bits, key // PART_KEYS, v, e.words)
            is_row = e.below(rows - v * e.lanes)
            word = e.where(is_row, word, 0)
            e.store(word, block.bits, key // PART_KEYS, v)
            any_row.value |= word
            all_rows.value &= e.where(is_row, word, -1)
        common.value += e.intrinsic("ctpop", e.reduce("and", all_rows.value)).astype(I64)
        seen = e.reduce("or", any_row.value)
        # The lowest and the highest set bit are the first and the last key that any row sees.
        with e.when(seen != 0):
            first.value = e.minimum(first.value, key + e.intrinsic("cttz", seen, zero_is_poison).astype(I64))
            stop.value = key + PART_KEYS - e.intrinsic("ctlz", seen, zero_is_poison).astype(I64)
    block.offset, block.count = first.value, stop.value - first.value
    block.is_masked = (common.value != block.count).astype(I64)


def _row_bounds(
    e: Emitter, call: KernelCall, item: Item, panel: Panel, layer: Layer, reach: Reach, block: CacheBlock
) -> list[Value]:
    """Emit two arrays of 32-bit integers: the low and the high bound of each row, counted from the block's start."""
    arrays = [e.stack(e.words, e.tile.vectors + 1) for _ in range(2)]
    with runs(e, call, item, panel) as run:
        first_piece = e.variable(reach.piece)
        with e.when((call.folded_heads > 1) & (run.token > call.query_start)):  # the reach begins at an earlier token
            first_piece.value = piece_of(e, layer, run.token)
        stop = run.token + (run.stop - run.start)
        with (
            pieces(e, layer, first_piece.value, run.token, stop) as (piece, first, end),
            e.loop(e.minimum(end, stop), e.lanes, first) as token,  # the next piece overwrites lanes past the end
        ):
            row = run.start + (token - run.token)
            for array, bound, (_, slope) in zip(arrays, bounds(layer, piece, token), (LOW, HIGH), strict=True):
                rise = e.where(layer.entry(slope, piece) != 0, e.lane_numbers(), 0)
                keys = rise + e.clip(bound - block.start, -e.lanes, BLOCK_KEYS).astype(I32)
                (array + row * 4).store(e.minimum(keys, block.tokens.astype(I32)))
    return arrays


def _read_flags(
    e: Emitter, call: KernelCall, array: Strided, kind: ir.Type, hidden: float, item: Item, panel: Panel,
    block: CacheBlock,
) -> Value:  # fmt: skip
    """Emit words like ``block.bits``, with a set bit for each pair whose entry in ``array`` is not ``hidden``.

    The entries have the type ``kind``. A stride of 0 broadcasts the array along rows or keys; only the first row or key
    is then read.
    """
    rows = rows_of(e, call, item, array, panel.first_row, panel.rows)
    are_one_row = rows.are_one_row
    key_stride = array.column_stride
    tokens = block.tokens
    bits = e.stack(e.words, e.tile.vectors * BLOCK_KEYS // PART_KEYS)
    itemsize = 1 if kind == I8 else e.itemsize
    rows.first += block.start * key_stride
    with _each_row(e, rows) as (row, flags), e.loop(tokens, PART_KEYS) as key:
        word = e.variable(0, I32)
        with e.either((key_stride == itemsize) & (tokens >= PART_KEYS)) as (at_once, one_by_one):
            with at_once:
                start = e.minimum(key, tokens - PART_KEYS)  # never read past the end; the shift drops the overlap
                shown = (flags + start * itemsize).load(ir.VectorType(kind, PART_KEYS)) != hidden
                word.value = Value(e, e.build.bitcast(shown, I32)) >> (key - start).astype(I32)
            with one_by_one:
                with e.loop(e.where(key_stride == 0, 1, e.minimum(tokens - key, PART_KEYS))) as i:
                    shown = (flags + (key + i) * key_stride).load(kind) != hidden
                    word.value |= shown.astype(I32) << i.astype(I32)
                word.value = e.where(key_stride == 0, -word.value, word.value)  # broadcast: 1 becomes all bits
        (e.at(bits, key // PART_KEYS, 0, e.words) + row * 4).store(word.value)  # the lane of this row
        with e.when(are_one_row):
            for v in range(e.tile.vectors):
                e.store(e.splat(word.value), bits, key // PART_KEYS, v)
    return bits


@contextmanager
def _each_row(e: Emitter, rows: Rows) -> Iterator[tuple[Value, Value]]:
    """Emit a loop that yields the index and the address of each distinct row."""
    with e.loop(e.where(rows.are_one_row, 1, rows.count)) as row:
        yield row, rows.at(e, row)


@contextmanager
def parts(e: Emitter, offset: Value, count: Value) -> Iterator[tuple[Value, Value]]:
    """Emit a loop over the scored keys of a block in parts. Yield (first key, counted from ``offset``; number of keys).

    Parts end at multiples of ``PART_KEYS`` in the block, so that their sums do not depend on which keys are skipped.
    """
    with e.loop(count, PART_KEYS, -(offset % PART_KEYS)) as start:
        first = e.maximum(start, 0)
        yield first, e.minimum(start + PART_KEYS, count) - first


def sees(e: Emitter, bits: Value, key: Value, v: Value) -> Value:
    """Emit a mask of the rows of vector ``v`` that see this ``key`` of a masked block."""
    return e.load(bits, key // PART_KEYS, v, e.words) & (1 << (key % PART_KEYS).astype(I32)) != 0


@subroutine
def apply_mask(e: Emitter, block: CacheBlock) -> None:
    """Emit code that sets the scores of hidden pairs to -inf, and recomputes the maxima."""
    offset = block.offset
    scores = block.scores
    vectors = range(e.tile.vectors)
    maxima = [e.variable(-np.inf, e.vector) for _ in vectors]
    with parts(e, offset, block.count) as (first, count):
        words = [e.load(block.bits, (offset + first) // PART_KEYS, v, e.words) for v in vectors]
        bit = e.variable(1 << ((offset + first) % PART_KEYS).astype(I32), e.words)
        with e.loop(first + count, start=first) as key:
            row = e.at(scores, key)
            for v in vectors:
                # Without the addition of 0, LLVM turns this into a masked store, which takes ten cycles
                # on AMD processors.
                score = e.where(words[v] & bit.value == 0, -np.inf, e.load(row, 0, v) + 0)
                e.store(score, row, 0, v)
                maxima[v].value = e.maximum(score, maxima[v].value)
            bit.value += bit.value
    for v in vectors:
        e.store(maxima[v].value, block.maxima, 0, v)
