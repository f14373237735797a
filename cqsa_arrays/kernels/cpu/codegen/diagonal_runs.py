"""Emits the inner loop of the diagonal kernel: a few neighbouring diagonals, for consecutive queries.

Lane i of a vector holds the query ``r + i``. On one diagonal it meets the key ``r + i + difference``, so the keys of a
vector are consecutive too. With transposed keys and values, they are one unaligned load for each coordinate:

    queries      r   r+1 r+2 ... r+7
    diagonal 0   k   k+1 k+2 ... k+7
    diagonal 1   k+1 k+2 k+3 ... k+8

A *run* is at most ``RUN_DIAGONALS`` diagonals. Its scores and weights stay in registers, and its sums are added to
float64 totals by one step of the online softmax. ``diagonals`` emits the loops around it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from operator import add

import numpy as np

from ....system.ir_builder import F64, POINTER, Field, Record, Value
from ..diagonal_tiles import QueryLayout
from ..tiles import CAPPED, DISTANCES, SEGMENT_DIM, SQUARES
from . import wide
from .emitter import Emitter
from .formula import formula
from .records import AttentionCall, Item
from .scores import Variant, distance_biases


class GridAxis(Record):
    """An ``Axis``: a cell sees the ``count`` cells from the offset ``first`` on."""

    length = Field()
    first = Field()
    count = Field()
    wraps = Field()


class IdTable(Record):
    """``Ids``, whose table has ``length`` numbers in float64."""

    numbers = Field(POINTER)
    length = Field()
    first = Field()
    batch_step = Field()
    head_step = Field()


class DiagonalCall(AttentionCall):
    """A call of the diagonal kernel. Its mask is given by the fields of ``Diagonals``.

    The single layer of each head has only the ``intervals``.
    """

    # A *plane* has the last two axes. The ``outer_axes`` before them are listed from the last to the first.
    outer_axes = Field(POINTER)
    outer_axis_count = Field()
    window_planes = Field()
    line_axis = Field(GridAxis)  # the axis that counts the lines of a plane
    line_cells = Field()
    first_query = Field()
    first_key = Field()
    sweeps, sweep_count = Field(POINTER), Field()
    bands, band_count = Field(POINTER), Field()
    key_flags, key_flag_count = Field(POINTER), Field()
    query_flags, query_flag_count = Field(POINTER), Field()
    query_ids = Field(IdTable)
    key_ids = Field(IdTable)

    # A ``Tiling``.
    tile_lines = Field()
    tile_cells = Field()
    key_stride = Field()
    selects_pairs = Field()

    # Queries and keys are multiplied by these as they are transposed, and sums of squares by the third.
    query_factor = Field(F64)
    key_factor = Field(F64)
    square_factor = Field(F64)
    margin = Field(F64)  # see ``tiles.MARGIN``
    run_functions = Field(POINTER)  # the address of ``add_run`` for each width, from 0


class DiagonalRun(Record):
    """``vectors`` vectors of queries at ``queries``, and the transposed keys of their first diagonal at ``biases``.

    Their first lane has the tokens ``query`` and ``key``. The first row of the keys has their biases, with -inf for
    hidden keys. The rows of the values follow, which are 0 for hidden keys, and then those of the keys themselves.
    If the mask selects pairs, the last row has the ids of the keys.
    """

    queries = Field(POINTER)
    vectors = Field()
    biases = Field(POINTER)
    query = Field()
    key = Field()


def query_layout(e: Emitter, call: DiagonalCall) -> QueryLayout:
    """Emit the offsets within the scratch of a vector of queries."""
    return QueryLayout(e.lanes, e.itemsize, call.head_dim, call.value_dim, call.selects_pairs)


def add_run(
    e: Emitter, call: DiagonalCall, item: Item, run: DiagonalRun, variant: Variant, has_factors: bool, width: int
) -> None:
    """Emit the function that adds a run of ``width`` diagonals to the totals of its queries.

    With ``has_factors``, each difference of coordinates is multiplied by its factor, as in the panel kernel.
    """
    layout = query_layout(e, call)
    stride = call.key_stride
    head_dim = call.head_dim
    value_dim = call.value_dim
    first_queries = run.queries
    first_biases = run.biases
    selection = _Selection(e, call, run, width)
    factors = call.factors if has_factors else None
    squares = variant.form in (SQUARES, DISTANCES)
    transform = _transform(e, call, item, run, variant, width)
    with e.loop(run.vectors) as v:
        queries = first_queries + v * layout.size
        biases = first_biases + v * (e.lanes * e.itemsize)
        values = biases + stride
        keys = values + value_dim * stride

        def segment(first: Value | int, stop: Value) -> list[Value]:
            return _sums(e, queries, keys, stride, first, stop, width, squares=squares, factors=factors)

        if variant.is_long:
            totals = [e.variable(0, e.vector) for _ in range(width)]
            with e.loop(head_dim, SEGMENT_DIM) as first:
                for total, term in zip(totals, segment(first, e.minimum(first + SEGMENT_DIM, head_dim)), strict=True):
                    total.value += term
            sums = [total.value for total in totals]
        else:
            sums = segment(0, head_dim)
        scores = [
            e.where(bias == -np.inf, bias, score + bias)
            for score, bias in zip(transform(sums, v * e.lanes), _shifted(e, biases, width), strict=True)
        ]
        scores = selection.of_scores(scores, queries, layout, keys + head_dim * stride)
        _add_scores(e, scores, selection, queries, layout, values, stride, value_dim)


class _Selection:
    """Emits the code that hides the pairs of a run that lie outside the interval or the segment of their query.

    Other masks branch around it. As a variant of its own, it would have to be compiled for each score and width.
    """

    def __init__(self, e: Emitter, call: DiagonalCall, run: DiagonalRun, width: int) -> None:
        self._e = e
        self.is_needed = call.selects_pairs != 0
        self._first_difference = (run.key - run.query).astype(F64)
        # For each diagonal, the lanes of visible pairs have all bits set.
        self._shown = [e.variable(e.splat(0).view(e.integer)) for _ in range(width)]

    def of_scores(self, scores: list[Value], queries: Value, layout: QueryLayout, key_ids: Value) -> list[Value]:
        """Emit the test of the pairs of a vector, and its ``scores`` with -inf for the hidden ones."""
        e = self._e
        selected = [e.variable(score) for score in scores]
        with e.when(self.is_needed):
            # These count from the first diagonal. Large numbers may be rounded, but lie outside the run.
            start = ((queries + layout.start).load(e.wide) - self._first_difference).astype(e.scalar)
            stop = ((queries + layout.stop).load(e.wide) - self._first_difference).astype(e.scalar)
            query_id = (queries + layout.ids).load(e.vector).view(e.integer)
            for diagonal, key_id in enumerate(_shifted(e, key_ids, len(scores))):
                is_shown = (key_id.view(e.integer) == query_id) & (start <= diagonal) & (stop > diagonal)
                self._shown[diagonal].value = -is_shown.astype(e.integer)
                selected[diagonal].value = e.where(is_shown, scores[diagonal], -np.inf)
        return [score.value for score in selected]

    def of_values(self, values: list[Value]) -> list[Value]:
        """Emit the ``values`` of each diagonal with 0 for hidden pairs. Their weight is 0, but 0 times NaN is NaN."""
        e = self._e
        pairs = zip(values, self._shown, strict=True)
        return [(value.view(e.integer) & shown.value).view(e.scalar) for value, shown in pairs]


def _shifted(e: Emitter, row: Value, width: int) -> list[Value]:
    """Emit the loads of a row of transposed keys, for each diagonal."""
    return [(row + diagonal * e.itemsize).load(e.vector) for diagonal in range(width)]


def _sums(
    e: Emitter, queries: Value, keys: Value, stride: Value, first: Value | int, stop: Value, width: int,
    *, squares: bool, factors: Value | None,
) -> list[Value]:  # fmt: skip
    """Emit the products or squared distances of each diagonal, over the coordinates from ``first`` to ``stop``."""
    sums = [e.variable(0, e.vector) for _ in range(width)]
    row = e.variable(keys + stride * first)
    with e.loop(stop, start=first) as coordinate:
        query = (queries + coordinate * (e.lanes * e.itemsize)).load(e.vector)
        factor = None if factors is None else (factors + coordinate * e.itemsize).load(e.scalar)
        for total, key in zip(sums, _shifted(e, row.value, width), strict=True):
            if squares:
                difference = query - key if factor is None else (query - key) * factor
                total.value = e.fma(difference, difference, total.value)
            else:
                total.value = e.fma(query, key, total.value)
        row.value += stride
    return [total.value for total in sums]


def _transform(
    e: Emitter, call: DiagonalCall, item: Item, run: DiagonalRun, variant: Variant, width: int
) -> Callable[[list[Value], Value], list[Value]]:
    """Emit what all vectors of a run share, and return a function that emits the scores of one from its ``_sums``.

    That function also takes the number of queries before the vector.
    """
    square_factor = e.splat(-call.square_factor.astype(e.scalar))
    if variant.form == CAPPED:
        inverse_cap, cap = (e.splat((call.factors + i * e.itemsize).load(e.scalar)) for i in range(2))
    if variant.has_distance_bias:  # a diagonal has one distance; they are listed from the last diagonal to the first
        by_distance = distance_biases(e, call, item.head, run.key - run.query + (width - 1), e.value(width))

    def scores_of(sums: list[Value], rows: Value) -> list[Value]:
        head = call.first_head + item.head
        evaluate = formula(e, variant.steps, call.formula_parameters, head, run.query + rows, keys=None)
        scores = []
        for diagonal, score in enumerate(sums):
            if variant.form in (SQUARES, DISTANCES):
                score *= square_factor
            if variant.form == DISTANCES:
                score = -e.intrinsic("sqrt", -score)
            if variant.form == CAPPED:
                score = e.tanh(score * inverse_cap) * cap
            if variant.steps:
                score = evaluate(score, run.key + rows + diagonal)
            if variant.has_distance_bias:
                score += (by_distance + (width - 1 - diagonal) * e.itemsize).load(e.scalar)
            scores.append(score)
        return scores

    return scores_of


def _add_scores(
    e: Emitter, scores: list[Value], selection: _Selection, queries: Value, layout: QueryLayout, values: Value,
    stride: Value, value_dim: Value,
) -> None:  # fmt: skip
    """Emit one step of the online softmax. A row whose scores are all -inf keeps the bits of its totals."""
    largest = reduce(lambda best, score: e.maximum(score, best), scores, e.splat(-np.inf))  # ignores NaN
    old_m = (queries + layout.m).load(e.vector)
    new_m = e.maximum(largest + (queries + layout.margins).load(e.vector), old_m)
    (queries + layout.m).store(new_m + 0)  # the addition prevents a masked store; see ``apply_mask``
    # A row that has seen only -inf keeps m = -inf. Subtracting 0 instead of m gives weight 0, not NaN.
    base = e.where(new_m == -np.inf, 0, new_m)
    alpha, *weights = e.exps([score - base for score in (old_m, *scores)])
    rescale = alpha.astype(F64)

    def add_to_total(number: Value | int, term: Value) -> None:
        offset = number * (e.lanes * 8)
        wide.add_to_sum(e, queries + layout.high + offset, queries + layout.low + offset, rescale, term.astype(F64))

    def add_values(select: Callable[[list[Value]], list[Value]]) -> None:
        with e.range(0, value_dim) as column:
            first_value, *later_values = select(_shifted(e, values + column * stride, len(weights)))
            weighted = weights[0] * first_value
            for weight, value in zip(weights[1:], later_values, strict=True):
                weighted = e.fma(weight, value, weighted)
            add_to_total(column + 1, weighted)

    add_to_total(0, reduce(add, weights))
    with e.either(selection.is_needed) as (with_selection, without_selection):
        with with_selection:
            add_values(selection.of_values)
        with without_selection:
            add_values(list)
