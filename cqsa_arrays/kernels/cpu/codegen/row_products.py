"""Emits the products of one or two queries with a block of keys, for everything that the row kernel does not compute.

A panel would leave nearly all of its lanes empty. Here lanes are coordinates, as in ``row_ir``, and the products are
then spread into a panel array. Scores, masks and reductions continue from there as for any panel.
"""

from __future__ import annotations

import numpy as np

from ....system.ir_builder import F64, I32, Value
from .emitter import Emitter
from .folding import blended, row_of
from .records import CacheBlock, Item, KernelCall, Panel
from .work_queue import LINE_BYTES

# The rows fit one vector on every processor.
MAX_ROWS = 2
# With fewer coordinates for each row, adding up the lanes takes longer than the empty lanes of a panel.
MIN_DIM_PER_ROW = 32
# A lane sums its share of longer vectors less accurately than a panel, which sums them in segments.
MAX_DIM = 1024
# Keys are prefetched this many tokens ahead. Processors do not prefetch across pages.
KEYS_AHEAD = 16


def suits_row_products(rows: int, head_dim: int) -> bool:
    """Return whether ``row_products`` is faster for this many ``rows`` of each key head. This emits no code."""
    return rows <= MAX_ROWS and rows * MIN_DIM_PER_ROW <= head_dim <= MAX_DIM


def row_products(e: Emitter, call: KernelCall, item: Item, panel: Panel, block: CacheBlock, keys: Value) -> None:
    """Emit code that sets the scores and maxima of a block as ``vector_ir.all_products`` does, but rounds otherwise."""
    count = block.count
    scores = block.scores
    with e.loop(count, e.lanes) as first:
        block.during_scores.advance(e, e.lanes)
        pointers = e.following(keys, first, count, block.key_stride, e.lanes)
        with e.loop(panel.rows) as row:
            query = row_of(e, call, item, call.queries, panel.first_row + row)
            products = _products(e, call, query, pointers, block.key_stride)
            lanes = ~e.below(row)  # all further lanes get this row too, so spare lanes repeat the last
            for key in range(e.lanes):
                product = e.splat(Value(e, e.build.extract_element(products, I32(key))))
                e.store(blended(e, lanes, product, e.load(scores, first + key, 0)), scores, first + key, 0)
    maxima = e.variable(-np.inf, e.vector)
    with e.loop(count) as key:
        maxima.value = e.maximum(e.load(scores, key, 0), maxima.value)
    e.store(maxima.value, block.maxima, 0, 0)


def _products(e: Emitter, call: KernelCall, query: Value, keys: list[Value], key_stride: Value) -> Value:
    """Emit a vector with the scaled products of a ``query`` and as many ``keys`` as there are lanes."""
    vector_bytes = e.lanes * e.itemsize
    scale = e.splat(call.scale)
    ahead = keys[0] + KEYS_AHEAD * key_stride

    def scaled_query(offset: Value) -> Value:
        return ((query + offset).load(e.vector).astype(F64) * scale).astype(e.scalar)

    def prefetch(offset: Value) -> None:  # in memory order, if keys are contiguous
        for line in range(0, len(keys) * vector_bytes, LINE_BYTES):
            e.prefetch(ahead + offset * len(keys) + line)

    # Begin with the last vector of coordinates, without the lanes that it shares with the vector before it.
    last = (call.head_dim - e.lanes) * e.itemsize
    overlap = e.below(-call.head_dim % e.lanes)
    last_query = scaled_query(last)
    totals = [e.variable(e.where(overlap, 0, last_query * (key + last).load(e.vector))) for key in keys]
    with e.loop(last, vector_bytes) as offset:
        prefetch(offset)
        coordinates = scaled_query(offset)
        for key, total in zip(keys, totals, strict=True):
            total.value = e.fma(coordinates, (key + offset).load(e.vector), total.value)
    prefetch(last)
    return e.sums([total.value for total in totals])
