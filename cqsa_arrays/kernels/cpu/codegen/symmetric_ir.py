"""Emits the kernel for the attention of points over themselves, in which one weight serves both directions.

A row's largest score is its score with itself, 0, so all weights share that base. Work item I is a tile of rows. It
computes the weights of each tile J of the key blocks; in its own chunk it starts at J = I. It adds them to the totals
of I. It also adds them, transposed, to the totals of J, after item I - 1 has done so. This is called mirroring.

Both sides are summed in the same order, and each row receives its tiles in the order of its keys. So a row has the same
bits as if it were computed against all tiles, without mirroring.
"""

from __future__ import annotations

from functools import reduce
from operator import add
from typing import Any

import numpy as np

from ....system.ir_builder import F64, POINTER, Field, Value, subroutine
from ..tiles import SQUARE_TOKENS, SYMMETRIC_TILE_TOKENS
from . import wide
from .emitter import Emitter
from .folding import evenly_spaced
from .key_sums import clear, wait_turn
from .records import AttentionCall, CacheBlock, Keys, Strided, item_of
from .totals import merge_weights, merged_acc
from .transpose_ir import to_lanes, to_rows
from .vector_ir import EXP_KEYS, all_products, multiply_tile
from .work_queue import Work, update_atomic


class SymmetricCall(AttentionCall):
    """A call whose first key block is the chunk of its rows; the rows attend to the other key blocks.

    Tokens are positions in ``totals``. The work items are the tiles from ``first_tile`` on, of each head.
    """

    # (batch * heads, 1 + Dv, parts, tokens): l and acc in float64. In float64 arithmetic, a second part holds their
    # rounding errors.
    totals = Field(POINTER)
    part_stride = Field()
    first_tile = Field()
    items = Field()
    mirrors = Field()
    unit = Field(F64)  # scales all weights, so that no sum of weighted values overflows
    passed = Field(POINTER)  # for each item, a number that grows with each tile that it has added


def _total(e: Emitter, call: SymmetricCall, head: Value, column: Any, token: Value) -> tuple[Value, Value]:
    """Emit pointers to the high and the low part of a total."""
    high = call.totals + (head * (call.value_dim + 1) + column) * (e.itemsize // 4) * call.part_stride + token * 8
    return high, high + call.part_stride


def _load_total(e: Emitter, call: SymmetricCall, head: Value, column: Any, token: Value) -> Value:
    """Emit code that loads one ``column`` of the totals, for a vector of tokens from ``token`` on."""
    high, low = _total(e, call, head, column, token)
    return wide.load_sum(e, high, low)


def sum_tiles(e: Emitter, call: SymmetricCall, work: Work, roots: bool, has_values: bool) -> None:
    """Emit the function that completes the totals of one tile of rows.

    With ``roots``, scores are minus distances instead of minus squared distances. A tile is computed in squares of
    ``SQUARE_TOKENS`` rows and keys. The scratch holds a square of weights, a square for their transpose, the sums of
    the row tile, the sums of the key tile, and the packed queries. The sums of a token are l and then acc.
    """
    key_blocks = Keys(call.key_blocks)
    row_chunk = key_blocks[0]
    heads = call.batches * call.heads
    number = call.items - 1 - work.item  # threads take items from last to first, and earlier tiles must start first
    head = number % heads
    start = (call.first_tile + number // heads) * SYMMETRIC_TILE_TOKENS
    rows = e.minimum(row_chunk.tokens - start, SYMMETRIC_TILE_TOKENS)
    token_sum_bytes = (call.value_dim + 1) * e.itemsize
    square_row_bytes = SQUARE_TOKENS * e.itemsize
    block = CacheBlock.on_stack(e)
    batch_and_head = (head // call.heads, head % call.heads)
    weights, mirrored, row_sums = (work.scratch + i * SQUARE_TOKENS * square_row_bytes for i in range(3))
    key_sums, queries = (row_sums + token_sum_bytes * (i * SYMMETRIC_TILE_TOKENS) for i in (1, 2))
    maxima = e.stack(e.vector, e.tile.vectors)
    may_mirror = call.mirrors != 0
    block.maxima = maxima
    # Pack the rows of the tile as panels.
    with e.loop(rows, e.tile.rows) as row, e.loop(e.tile.vectors) as v:
        first = e.minimum(row + v * e.lanes, rows - 1)  # vectors past the end repeat the last row
        packed = e.at(queries + row * call.head_dim * e.itemsize, 0, v)
        first_row = row_chunk.keys.row(*batch_and_head, start + first)
        source = evenly_spaced(e, first_row, row_chunk.keys.row_stride, rows - first)
        to_lanes(e, packed, source, e.itemsize, call.head_dim)

    def add_values(pair_weights: Value, values: Strided, token: Value, count: Value, sums: Value) -> None:
        first_value = values.row(*batch_and_head, token)
        _add_values(e, pair_weights, count, first_value, values.row_stride, call.value_dim, e.at(sums, 1))

    def add_square(keys: Keys, key_tile: Value, first_row: Value, key: Value, mirrors: Value) -> None:
        """Emit code that adds one square of weights to the sums of its rows and, if it ``mirrors``, of its keys.

        ``first_row`` counts from the start of the row tile, and ``key`` from ``key_tile``.
        """
        height = e.minimum(rows - first_row, SQUARE_TOKENS)
        first_key = keys.keys.row(*batch_and_head, key_tile + key)
        width = e.minimum(keys.tokens - key_tile - key, SQUARE_TOKENS)
        key_stride = keys.keys.row_stride
        block.count = width
        block.key_stride = key_stride
        with e.loop(first_row + height, step=e.tile.rows, start=first_row) as row:
            panel_weights = weights + (row - first_row) * square_row_bytes
            sums = row_sums + row * token_sum_bytes
            block.scores = panel_weights
            panel = queries + row * call.head_dim * e.itemsize
            _set_weights(e, call, block, panel, first_key, roots=roots, scales=has_values)
            _add_along_keys(e, block.scores, sums)
            if has_values:
                add_values(block.scores, keys.values, key_tile + key, block.count, sums)
        # Rows past the end of the chunk get the weight 0.
        with e.range(height, e.value(SQUARE_TOKENS)) as row, e.loop(SQUARE_TOKENS) as j:
            lane = row % e.tile.rows
            (e.at(weights + (row - lane) * square_row_bytes, j) + lane * e.itemsize).store(e.value(0, e.scalar))
        # Mirror, a panel of keys at a time: the keys act as rows, and add the values of the rows.
        with e.when(mirrors), e.loop(block.count, e.tile.rows) as column:
            sums = key_sums + (key + column) * token_sum_bytes
            _add_along_rows(e, e.at(weights, column), sums)
            if has_values:
                _transpose(e, e.at(weights, column), mirrored)
                add_values(mirrored, row_chunk.values, start + first_row, height, sums)

    # Sum each tile of keys from zero, square by square, and add it to the totals in this item's turn.
    with e.range(1, call.key_block_count) as index:
        keys = key_blocks[index]
        is_row_chunk = key_blocks[index].start == row_chunk.start
        key_tokens = keys.tokens
        first_key_tile = e.where(may_mirror & is_row_chunk, start, 0)
        with e.loop(key_tokens, step=SYMMETRIC_TILE_TOKENS, start=first_key_tile) as key_tile:
            tokens = e.minimum(keys.tokens - key_tile, SYMMETRIC_TILE_TOKENS)
            mirrors = may_mirror & (~is_row_chunk | (key_tile > start))  # not the tile on the diagonal
            position = index * call.part_stride + key_tile  # it grows with each key tile, also across key blocks
            clear(e, row_sums, token_sum_bytes * (2 * SYMMETRIC_TILE_TOKENS))  # also clears ``key_sums``
            with e.loop(rows, SQUARE_TOKENS) as first_row, e.loop(tokens, SQUARE_TOKENS) as key:
                add_square(keys, key_tile, first_row, key, mirrors)
            with e.when(may_mirror & (number >= heads)):  # wait for the previous row tile of this head
                wait_turn(e, call.passed, work.item, heads, position, work.item + heads)
            _add_to_totals(e, call, row_sums, head, row_chunk.start + start, rows)
            with e.when(mirrors):
                _add_to_totals(e, call, key_sums, head, keys.start + key_tile, tokens)
            update_atomic("xchg", call.passed + work.item * 8, position)  # lets the next row tile add here


@subroutine
def _set_weights(
    e: Emitter, call: SymmetricCall, block: CacheBlock, queries: Value, keys: Value, *, roots: bool, scales: bool
) -> None:
    """Emit code that sets ``block.scores`` to the weights of a panel, padded with zeros to a square."""
    all_products(e, call, block, queries, keys, e.tile.vectors, squares=True)
    scores = block.scores
    vector_bytes = e.lanes * e.itemsize
    unit = call.unit.astype(e.scalar)
    with e.loop(block.count * (e.tile.vectors * vector_bytes), EXP_KEYS * vector_bytes) as offset:
        exponents = [e.load(scores + offset, 0, j) for j in range(EXP_KEYS)]
        if roots:
            exponents = [-e.intrinsic("sqrt", -x) for x in exponents]
        for j, weight in enumerate(e.exps(exponents)):
            e.store(weight * unit if scales else weight, scores + offset, 0, j)
    with e.when(block.count < SQUARE_TOKENS):
        clear(e, e.at(scores, block.count), (SQUARE_TOKENS - block.count) * (e.tile.vectors * vector_bytes))


@subroutine
def _add_along_keys(e: Emitter, weights: Value, sums: Value) -> None:
    """Emit code that adds the weights of each row of a panel to its sum, in the order of ``_add_along_rows``."""
    with e.loop(e.tile.vectors) as v:
        first = e.at(weights, 0, v)
        terms = [reduce(add, (e.load(first, j, 0) for j in range(i, SQUARE_TOKENS, e.lanes))) for i in range(e.lanes)]
        while len(terms) > 1:
            half = len(terms) // 2
            terms = list(map(add, terms[:half], terms[half:]))
        e.store(e.load(sums, 0, v) + terms[0], sums, 0, v)


@subroutine
def _add_along_rows(e: Emitter, weights: Value, sums: Value) -> None:
    """Emit code that adds the weights of a panel of keys to their sums: first across vectors, then across lanes."""
    square_vectors = [
        (panel * SQUARE_TOKENS, v) for panel, v in np.ndindex(SQUARE_TOKENS // e.tile.rows, e.tile.vectors)
    ]
    with e.loop(e.tile.vectors) as w:
        first = e.at(weights, w * e.lanes)
        terms = [reduce(add, (e.load(first, start + j, v) for start, v in square_vectors)) for j in range(e.lanes)]
        e.store(e.load(sums, 0, w) + e.sums(terms), sums, 0, w)


@subroutine
def _transpose(e: Emitter, weights: Value, out: Value) -> None:
    """Emit code that transposes the weights of a panel of keys, for all rows of a square, so that lanes are keys."""
    with e.loop(SQUARE_TOKENS // e.tile.rows) as panel, e.loop(e.tile.vectors) as v, e.loop(e.tile.vectors) as w:
        source = e.at(weights, panel * SQUARE_TOKENS + w * e.lanes, v)
        target = e.at(out, panel * e.tile.rows + v * e.lanes, w)
        for i, vector in enumerate(e.transposed([e.load(source, j, 0) for j in range(e.lanes)])):
            e.store(vector, target, i, 0)


@subroutine
def _add_values(
    e: Emitter, weights: Value, count: Value, values: Value, stride: Value, value_dim: Value, sums: Value
) -> None:
    """Emit code that adds ``count`` weighted values to the ``sums`` (Dv, rows) of a panel."""
    vectors = range(e.tile.vectors)
    tiled = value_dim & -e.tile.keys
    paired = value_dim & -2
    # Whole register tiles of columns, then pairs, then a single column.
    for start, stop, step in ((e.value(0), tiled, e.tile.keys), (tiled, paired, 2), (paired, value_dim, 1)):
        with e.range(start, stop, step) as column:
            pointers = [values + (column + j) * e.itemsize for j in range(step)]
            out = e.at(sums, column)
            for j, terms in enumerate(multiply_tile(e, pointers, stride, weights, count, e.tile.vectors)):
                for v in vectors:
                    e.store(e.load(out, j, v) + terms[v], out, j, v)


@subroutine
def _add_to_totals(e: Emitter, call: SymmetricCall, sums: Value, head: Value, start: Value, tokens: Value) -> None:
    """Emit code that adds the sums of a tile to its totals."""
    with e.loop(call.value_dim + 1) as column, e.loop(tokens, e.tile.rows) as row:
        panel = sums + row * (call.value_dim + 1) * e.itemsize
        first = _total(e, call, head, column, start + row)
        for v in range(e.tile.vectors):
            high, low = (part + v * e.lanes * 8 for part in first)
            wide.add_to_sum(e, high, low, e.splat(e.value(1.0, F64)), e.load(panel, column, v).astype(F64))


def write_rows(e: Emitter, call: SymmetricCall, work: Work) -> None:
    """Emit the function that merges complete totals into the state of their rows."""
    item = item_of(e, call, work.item)
    acc = work.scratch
    with e.loop(item.stop_row, e.lanes, item.first_row) as row:
        head = item.batch * call.heads + item.head
        count = item.stop_row - row

        token = call.query_start + row
        weights = _load_total(e, call, head, 0, token)  # column 0 of the totals is l, and the others are acc
        base = e.value(0, e.wide)  # the best score of every row is its own
        factors = merge_weights(e, call, item, row, count, base, weights, e.splat(call.unit))
        with e.when(call.value_dim > 0):
            stored = evenly_spaced(e, call.acc.row(item.batch, item.head, row), call.acc.row_stride, count)
            to_lanes(e, acc, stored, e.itemsize, call.value_dim)
            with e.loop(call.value_dim) as column:
                old_acc = e.load(acc, column, 0)
                total = _load_total(e, call, head, column + 1, token)
                e.store(merged_acc(e, old_acc, total, factors), acc, column, 0)
            to_rows(e, acc, stored, call.value_dim)
