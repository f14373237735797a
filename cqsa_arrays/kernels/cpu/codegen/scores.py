"""Emits the function that scores a panel against a cache block, for every kind of score, bias and mask.

``score_block`` is compiled separately from the reductions that call it, with only the features that a call needs.
``Variant`` and ``variant_of`` run in Python and select these features.
"""

from __future__ import annotations

from typing import NamedTuple, cast

import numpy as np

from ....scoring.attention import Attention
from ....scoring.scores.score import Distance, DotProduct
from ....system.ir_builder import F64, I32, Value
from ..tiles import BLOCK_KEYS, CAPPED, DISTANCES, PRODUCTS, SEGMENT_DIM, SQUARES
from .emitter import Emitter
from .folding import blended, runs, vector_rows, vectors_of
from .formula import KeyRange, Steps, formula, program_of, uses_rows
from .records import CacheBlock, Item, KernelCall, Layer, Panel, Reach
from .transpose_ir import to_lanes
from .vector_ir import all_products
from .visible import apply_mask, find_visible


class Variant(NamedTuple):
    """The features that select the machine code of scores. ``is_long``: the head dimension exceeds ``SEGMENT_DIM``."""

    form: int = PRODUCTS
    steps: Steps = ()
    is_long: bool = False
    has_distance_bias: bool = False
    has_bias: bool = False
    has_booleans: bool = False

    @property
    def is_biased(self) -> bool:
        """Whether the row kernel reads biases or booleans."""
        return self.has_distance_bias or self.has_bias or self.has_booleans


def variant_of(dtype: str, attention: Attention, head_dim: int, has_bias: bool, has_booleans: bool) -> Variant:
    """Return the variant of a call."""
    score = attention.score
    if isinstance(score, DotProduct):
        form = PRODUCTS if score.softcap is None else CAPPED
    else:
        form = DISTANCES if cast("Distance", score).kind == "laplacian" else SQUARES
    steps = () if score.formula is None else program_of(score.node, dtype).steps
    return Variant(form, steps, head_dim > SEGMENT_DIM, attention.bias is not None, has_bias, has_booleans)


def score_block(
    e: Emitter,
    call: KernelCall,
    item: Item,
    panel: Panel,
    layer: Layer,
    reach: Reach,
    block: CacheBlock,
    variant: Variant,
) -> None:
    """Emit the function that finds which keys of a block a panel sees in a layer, and scores them.

    It sets the block's scores, which are -inf for hidden pairs, and their row maxima.
    """
    find_visible(
        e, call, item, panel, layer, reach, block, has_booleans=variant.has_booleans, has_bias=variant.has_bias
    )
    with e.when(block.count <= 0):
        e.leave()
    keys = block.keys + block.offset * block.key_stride
    squares = variant.form in (SQUARES, DISTANCES)
    all_products(
        e, call, block, panel.queries, keys, panel.vectors, squares=squares, is_long=variant.is_long, prefetches=True
    )
    if variant.form in (CAPPED, DISTANCES) or variant.steps or variant.has_distance_bias:
        _transform(e, call, item, panel, block, variant)
    if variant.has_bias:
        _add_bias(e, call, item, panel, block)
    with e.when(block.is_masked != 0):
        apply_mask(e, block)


def _transform(e: Emitter, call: KernelCall, item: Item, panel: Panel, block: CacheBlock, variant: Variant) -> None:
    """Emit one pass over the scores that applies the root, softcap or formula, and adds the distance bias.

    It also recomputes the row maxima.
    """
    first_key = block.start + block.offset
    count = block.count
    if variant.form == CAPPED:
        inverse_cap, cap = (e.splat((call.factors + i * e.itemsize).load(e.scalar)) for i in range(2))
    by_head = variant.has_distance_bias or uses_rows(variant.steps)
    with runs(e, call, item, panel, by_head=by_head) as run:
        query = run.token - run.start  # the token that the panel's first row would have in this head
        if variant.has_distance_bias:
            # Entry i is the bias at the largest key - query minus i. So the lanes of one key read consecutive entries.
            diagonals = distance_biases(e, call, run.head, first_key + count - 1 - query, count + e.tile.rows)
        with vectors_of(e, run, panel) as (v, in_run):
            head = call.first_head + run.head
            key_range = KeyRange(first_key, count)
            evaluate = formula(e, variant.steps, call.formula_parameters, head, query + v * e.lanes, key_range)
            scores = e.at(block.scores, 0, v)
            maxima = e.variable(-np.inf, e.vector)
            with e.loop(count) as key:
                before = e.load(scores, key, 0)
                score = before
                if variant.form == DISTANCES:
                    score = -e.intrinsic("sqrt", -score)  # it was minus the squared distance
                if variant.form == CAPPED:
                    score = e.tanh(score * inverse_cap) * cap
                if variant.steps:
                    score = evaluate(score, first_key + key)
                if variant.has_distance_bias:
                    score += e.load(diagonals + (count - 1 - key) * e.itemsize, 0, v)
                if by_head:
                    score = blended(e, in_run, score, before)
                e.store(score, scores, key, 0)
                maxima.value = e.maximum(score, maxima.value)
            e.store(maxima.value, block.maxima, 0, v)  # the last run of a vector sees the final scores of all its lanes


def distance_biases(e: Emitter, call: KernelCall, head: Value, farthest: Value, count: Value) -> Value:
    """Emit code that computes the biases of ``count`` distances, from ``farthest`` down. Return a pointer to them.

    A distance is key - query, so all pairs on a diagonal have the same bias. The numbers of a head are two slopes, for
    before and after its table, and then the table of the distances ``first`` to ``last``. Outside the table, the bias
    continues linearly.
    """
    diagonals = e.stack(e.scalar, BLOCK_KEYS + e.tile.rows)
    numbers = call.distance_bias
    row = numbers.data + head * numbers.row_stride
    step = numbers.column_stride
    last = call.last_distance
    slope_before = row.load(F64)
    slope_after = (row + step).load(F64)
    first = call.first_distance

    def entry(distance: Value) -> Value:
        return (row + (e.clip(distance, first, last) - first + 2) * step).load(F64)

    # If all distances lie on one side of the table, their biases are one line, which is computed in vectors.
    with e.either((farthest < first) | (farthest - count >= last)) as (outside_table, near_table):
        with outside_table:
            slope = e.where(farthest < first, -slope_before, slope_after)
            end = e.clip(farthest, first, last)
            end_bias = entry(farthest)
            past_end = (farthest - end).astype(F64)
            with e.loop(count, e.lanes) as i:
                line = end_bias + slope * (past_end - (e.lane_numbers() + i.astype(I32)).astype(F64))
                (diagonals + i * e.itemsize).store(line.astype(e.scalar))
        with near_table, e.loop(count) as i:
            distance = farthest - i
            outside = slope_before * e.maximum(first - distance, 0).astype(F64)
            outside += slope_after * e.maximum(distance - last, 0).astype(F64)
            (diagonals + i * e.itemsize).store((entry(distance) + outside).astype(e.scalar))
    return diagonals


def _add_bias(e: Emitter, call: KernelCall, item: Item, panel: Panel, block: CacheBlock) -> None:
    """Emit code that adds the bias array to the scores, and recomputes their maxima."""
    bias = call.bias
    step = call.bias.column_stride
    count = block.count
    with e.loop(panel.vectors) as v:
        scores = e.at(block.scores, 0, v)
        best = e.variable(-np.inf, e.vector)
        rows = vector_rows(e, call, item, bias, panel, v)
        first = rows.first + (block.start + block.offset) * step
        rows.first = first
        with e.either(rows.are_one_row) as (same_for_all_rows, by_row):
            with same_for_all_rows, e.loop(count) as key:
                score = e.load(scores, key, 0) + (first + key * step).load(e.scalar)
                e.store(score, scores, key, 0)
                best.value = e.maximum(score, best.value)
            with by_row:
                to_lanes(e, scores, rows, step, count, add=True)
                with e.loop(count) as key:
                    best.value = e.maximum(e.load(scores, key, 0), best.value)
        e.store(best.value, block.maxima, 0, v)
