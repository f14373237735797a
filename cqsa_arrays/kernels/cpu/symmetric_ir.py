"""Writes the kernel for the attention of points over themselves, in which one weight serves both directions.

A row's largest score is its own, 0, so all weights share that base. Work item I is a tile of rows. It computes the
weights of each tile J of the key blocks, in its own chunk from J = I on, and adds them to the totals of I. Transposed,
it adds them to those of J, once item I - 1 has done so. Both sides are summed in the same order, and each row gets its
tiles in the order of its keys. So a row has the same bits if it is computed against all tiles, without mirroring.
"""

from __future__ import annotations

from functools import reduce
from operator import add
from typing import Any

import numpy as np

from ...system.ir_builder import F64, POINTER, Field, Value, subroutine
from . import wide
from .emitter import Emitter
from .key_sums import clear, wait_turn
from .records import AttentionCall, Block, Keys, Strided, item_of
from .tiles import SQUARE_TOKENS, SYMMETRIC_TILE_TOKENS
from .totals import merge_weights, merged_acc
from .transpose_ir import to_lanes, to_rows
from .vector_ir import EXP_KEYS, all_products, multiply_tile
from .work_queue import Work, update_atomic


class SymmetricCall(AttentionCall):
    """A call whose first key block is the chunk of its rows, which see the others. Tokens are places in ``totals``.

    Its work items are the tiles from ``first_tile`` on, of each head.
    """

    # (batch * heads, 1 + Dv, parts, tokens): l and acc in float64. In that arithmetic, a second part has their errors.
    totals, part_stride = Field(POINTER), Field()
    first_tile, items, mirrors = Field(), Field(), Field()
    unit = Field(F64)  # the factor of all weights, with which no sum of weighted values overflows
    passed = Field(POINTER)  # for each item, a number that grows with each tile that it has added


def _total(e: Emitter, call: SymmetricCall, head: Value, column: Any, token: Value) -> tuple[Value, Value]:
    """Pointers to both parts of a total."""
    high = call.totals + (head * (call.value_dim + 1) + column) * (e.itemsize // 4) * call.part_stride + token * 8
    return high, high + call.part_stride


def sum_tiles(e: Emitter, call: SymmetricCall, work: Work, roots: bool, has_values: bool) -> None:
    """Complete the totals of a tile of rows. With ``roots``, scores are minus distances, not minus their squares."""
    own, heads, number = Keys(call.key_blocks), call.batches * call.heads, call.items - 1 - work.item
    head, start = number % heads, (call.first_tile + number // heads) * SYMMETRIC_TILE_TOKENS
    rows, sum_bytes = e.minimum(own.tokens - start, SYMMETRIC_TILE_TOKENS), (call.value_dim + 1) * e.itemsize
    square_bytes, block, at = SQUARE_TOKENS * e.itemsize, Block.on_stack(e), (head // call.heads, head % call.heads)
    weights, mirrored, own_sums = (work.scratch + i * SQUARE_TOKENS * square_bytes for i in range(3))
    other_sums, queries = (own_sums + sum_bytes * (i * SYMMETRIC_TILE_TOKENS) for i in (1, 2))
    block.maxima, may_mirror = e.stack(e.vector, e.tile.vectors), call.mirrors != 0
    with e.loop(rows, e.tile.rows) as row, e.loop(e.tile.vectors) as v:
        first = e.minimum(row + v * e.lanes, rows - 1)
        packed, source = e.at(queries + row * call.head_dim * e.itemsize, 0, v), own.keys.row(*at, start + first)
        to_lanes(e, packed, source, own.keys.row_stride, rows - first, e.itemsize, call.head_dim)

    def add_values(pairs: Value, values: Strided, token: Value, count: Value, sums: Value) -> None:
        _add_values(e, pairs, count, values.row(*at, token), values.row_stride, call.value_dim, e.at(sums, 1))

    def add_square(keys: Keys, other: Value, first_row: Value, key: Value, mirrors: Value) -> None:
        height, first = e.minimum(rows - first_row, SQUARE_TOKENS), keys.keys.row(*at, other + key)
        block.count, block.key_stride = e.minimum(keys.tokens - other - key, SQUARE_TOKENS), keys.keys.row_stride
        with e.loop(first_row + height, e.tile.rows, first_row) as row:
            block.scores, sums = weights + (row - first_row) * square_bytes, own_sums + row * sum_bytes
            panel = queries + row * call.head_dim * e.itemsize
            _set_weights(e, call, block, panel, first, roots=roots, scales=has_values)
            _add_along_keys(e, block.scores, sums)
            if has_values:
                add_values(block.scores, keys.values, other + key, block.count, sums)
        with e.range(height, e.value(SQUARE_TOKENS)) as row, e.loop(SQUARE_TOKENS) as j:  # past the end of the chunk
            lane = row % e.tile.rows
            (e.at(weights + (row - lane) * square_bytes, j) + lane * e.itemsize).store(e.value(0, e.scalar))
        with e.when(mirrors), e.loop(block.count, e.tile.rows) as column:
            sums = other_sums + (key + column) * sum_bytes
            _add_along_rows(e, e.at(weights, column), sums)
            if has_values:
                _transpose(e, e.at(weights, column), mirrored)
                add_values(mirrored, own.values, start + first_row, height, sums)

    with e.range(1, call.key_block_count) as index:
        keys, is_own = own[index], own[index].start == own.start
        with e.loop(keys.tokens, SYMMETRIC_TILE_TOKENS, e.where(may_mirror & is_own, start, 0)) as other:
            tokens = e.minimum(keys.tokens - other, SYMMETRIC_TILE_TOKENS)
            mirrors, passed = may_mirror & (~is_own | (other > start)), index * call.part_stride + other
            clear(e, own_sums, sum_bytes * (2 * SYMMETRIC_TILE_TOKENS))
            with e.loop(rows, SQUARE_TOKENS) as first_row, e.loop(tokens, SQUARE_TOKENS) as key:
                add_square(keys, other, first_row, key, mirrors)
            with e.when(may_mirror & (number >= heads)):
                wait_turn(e, call.passed, work.item, heads, passed, work.item + heads)
            _add_to_totals(e, call, own_sums, head, own.start + start, rows)
            with e.when(mirrors):
                _add_to_totals(e, call, other_sums, head, keys.start + other, tokens)
            update_atomic("xchg", call.passed + work.item * 8, passed)


@subroutine
def _set_weights(
    e: Emitter, call: SymmetricCall, block: Block, queries: Value, keys: Value, *, roots: bool, scales: bool
) -> None:
    """Set ``block.scores`` to the weights of a panel, followed by zeros up to a square."""
    all_products(e, call, block, queries, keys, e.tile.vectors, squares=True)
    scores, size, unit = block.scores, e.lanes * e.itemsize, call.unit.astype(e.scalar)
    with e.loop(block.count * (e.tile.vectors * size), EXP_KEYS * size) as offset:
        exponents = [e.load(scores + offset, 0, j) for j in range(EXP_KEYS)]
        for j, weight in enumerate(e.exps([-e.intrinsic("sqrt", -x) if roots else x for x in exponents])):
            e.store(weight * unit if scales else weight, scores + offset, 0, j)
    with e.when(block.count < SQUARE_TOKENS):
        clear(e, e.at(scores, block.count), (SQUARE_TOKENS - block.count) * (e.tile.vectors * size))


@subroutine
def _add_along_keys(e: Emitter, weights: Value, sums: Value) -> None:
    """Add the weights of each row of a panel to its sum, in the order of ``_add_along_rows``."""
    with e.loop(e.tile.vectors) as v:
        first = e.at(weights, 0, v)
        terms = [reduce(add, (e.load(first, j, 0) for j in range(i, SQUARE_TOKENS, e.lanes))) for i in range(e.lanes)]
        while half := len(terms) // 2:
            terms = list(map(add, terms[:half], terms[half:]))
        e.store(e.load(sums, 0, v) + terms[0], sums, 0, v)


@subroutine
def _add_along_rows(e: Emitter, weights: Value, sums: Value) -> None:
    """Add the weights of each of a panel of keys to its sum: first the vectors of a square, then their lanes."""
    places = [(panel * SQUARE_TOKENS, v) for panel, v in np.ndindex(SQUARE_TOKENS // e.tile.rows, e.tile.vectors)]
    with e.loop(e.tile.vectors) as w:
        first = e.at(weights, w * e.lanes)
        terms = [reduce(add, (e.load(first, at + j, v) for at, v in places)) for j in range(e.lanes)]
        e.store(e.load(sums, 0, w) + e.sums(terms), sums, 0, w)


@subroutine
def _transpose(e: Emitter, weights: Value, out: Value) -> None:
    """Write the weights of a panel of keys, for all rows of a square, as a panel array whose lanes are these keys."""
    with e.loop(SQUARE_TOKENS // e.tile.rows) as panel, e.loop(e.tile.vectors) as v, e.loop(e.tile.vectors) as w:
        source = e.at(weights, panel * SQUARE_TOKENS + w * e.lanes, v)
        target = e.at(out, panel * e.tile.rows + v * e.lanes, w)
        for i, vector in enumerate(e.transposed([e.load(source, j, 0) for j in range(e.lanes)])):
            e.store(vector, target, i, 0)


@subroutine
def _add_values(
    e: Emitter, weights: Value, count: Value, values: Value, stride: Value, value_dim: Value, sums: Value
) -> None:
    """Add ``count`` weighted values to the ``sums`` (Dv, rows) of a panel."""
    vectors, whole = range(e.tile.vectors), value_dim & -e.tile.keys
    paired = value_dim & -2
    for start, stop, step in ((e.value(0), whole, e.tile.keys), (whole, paired, 2), (paired, value_dim, 1)):
        with e.range(start, stop, step) as column:
            pointers, out = [values + (column + j) * e.itemsize for j in range(step)], e.at(sums, column)
            for j, terms in enumerate(multiply_tile(e, pointers, stride, weights, count, e.tile.vectors)):
                for v in vectors:
                    e.store(e.load(out, j, v) + terms[v], out, j, v)


@subroutine
def _add_to_totals(e: Emitter, call: SymmetricCall, sums: Value, head: Value, start: Value, tokens: Value) -> None:
    """Add the sums of a tile to its totals."""
    with e.loop(call.value_dim + 1) as column, e.loop(tokens, e.tile.rows) as row:
        panel, first = sums + row * (call.value_dim + 1) * e.itemsize, _total(e, call, head, column, start + row)
        for v in range(e.tile.vectors):
            high, low = (part + v * e.lanes * 8 for part in first)
            wide.add_to_sum(e, high, low, e.splat(e.value(1.0, F64)), e.load(panel, column, v).astype(F64))


def write_rows(e: Emitter, call: SymmetricCall, work: Work) -> None:
    """Merge complete totals into the state of their rows."""
    item, acc = item_of(e, call, work.item), work.scratch
    with e.loop(item.stop_row, e.lanes, item.first_row) as row:
        head, count = item.batch * call.heads + item.head, item.stop_row - row

        def total(column: Any) -> Value:
            return wide.whole_sum(e, *_total(e, call, head, column, call.query_start + row))

        factors = merge_weights(e, call, item, row, count, e.value(0, e.wide), total(0), e.splat(call.unit))
        with e.when(call.value_dim > 0):
            stored = call.acc.row(item.batch, item.head, row), call.acc.row_stride, count
            to_lanes(e, acc, *stored, e.itemsize, call.value_dim)
            with e.loop(call.value_dim) as column:
                e.store(merged_acc(e, e.load(acc, column, 0), total(column + 1), factors), acc, column, 0)
            to_rows(e, acc, *stored, call.value_dim)
