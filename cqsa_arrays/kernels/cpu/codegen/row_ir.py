"""Emits the inner loops of the row kernel (``rows.py``), as ``vector_ir`` does for panels.

Here lanes are coordinates, and in the softmax they are keys. Nothing is transposed or copied. So few rows against few
keys take no longer than their arithmetic, and few rows against many keys no longer than reading the keys.
"""

from __future__ import annotations

import numpy as np
from llvmlite import ir

from ....system.ir_builder import F64, I8, POINTER, Field, Record, Value, subroutine
from . import wide
from .emitter import Emitter
from .folding import place_of
from .records import Item, KernelCall, Strided
from .scores import distance_biases
from .work_queue import LINE_BYTES

# The keys of a step. They stay in the first-level cache while several rows use them.
STEP_KEYS = 32
# Independent sums that are accumulated together, enough to hide the latency of an addition.
SUMS = 8


class Step(Record):
    """At most ``STEP_KEYS`` keys. Unless ``ahead`` is 0, the keys that many tokens further on are prefetched.

    All weights are multiplied by ``unit``.
    """

    keys = Field(POINTER)
    key_stride = Field()
    values = Field(POINTER)
    value_stride = Field()
    count = Field()
    ahead = Field()
    head_dim = Field()
    value_dim = Field()
    unit = Field(F64)
    # If the row is biased: two terms for the score of each key. ``biases`` are -inf for hidden keys.
    distance_biases = Field(POINTER)
    biases = Field(POINTER)


def vector_start(e: Emitter, column: Value, dim: Value) -> Value:
    """Emit the first column of the vector that covers a row of ``dim`` columns from ``column`` on.

    The last vector of a row ends with the row, so that nothing beyond it is touched. It may overlap the one before.
    """
    return e.minimum(column, dim - e.lanes)


def new_lanes(e: Emitter, column: Value, dim: Value) -> Value:
    """Emit a mask of the lanes of that vector which the vector before it does not have."""
    return ~e.below(column - vector_start(e, column, dim))


def sum_bytes(e: Emitter, value_dim: Value) -> tuple[Value, Value]:
    """Emit the offset of the low-order parts within the sums of a row, and the total size of these sums.

    The sums are float64: a vector for the weights, then one for each vector of the values. Only float64 arithmetic has
    low-order parts.
    """
    whole_vectors = (value_dim + (e.lanes - 1)) & -e.lanes
    size = (whole_vectors + e.lanes) * 8
    return size, size * (e.itemsize // 4)


@subroutine
def add_step(e: Emitter, step: Step, queries: Value, tops: Value, sums: Value, *, rows: int, biased: bool) -> None:
    """Emit code that adds the keys of a step to the ``sums`` of one or two rows, and updates their maxima ``tops``.

    The sums are float64 (8 bytes), laid out as ``sum_bytes`` says. ``high`` points to a sum, and its rounding error
    lies ``low_offset`` further on.
    """
    scores = [e.stack(e.vector, STEP_KEYS // e.lanes) for _ in range(rows)]
    low_offset, row_bytes = sum_bytes(e, step.value_dim)
    rescales = []
    count = step.count
    stride = step.value_stride
    value_dim = step.value_dim
    # The online softmax of each row: the new maximum, the factor for the old sums, and the weights.
    for row, maxima in enumerate(_scores(e, step, queries, scores, biased)):
        old_top = (tops + row * e.itemsize).load(e.scalar)
        factor = e.variable(1, F64)
        top = e.variable(old_top)
        with e.when(e.reduce("or", maxima > old_top)):
            top.value = e.largest_lane(maxima)
            (tops + row * e.itemsize).store(top.value)
            with e.when(old_top > -np.inf):  # before its first key, a row has nothing to rescale
                factor.value = wide.exp(e, old_top.astype(F64) - top.value.astype(F64))
        rescales.append(e.splat(factor.value))
        total = _to_weights(e, scores[row], count, top.value, step.unit)
        high = sums + row_bytes * row
        wide.add_to_sum(e, high, high + low_offset, rescales[row], total.astype(F64))
    # The weighted values: first several vectors of columns at a time, then the remaining vectors one by one.
    grouped_columns = value_dim & -(SUMS // rows * e.lanes)
    values = step.values
    ahead = step.ahead * stride
    if biased:
        zeros = e.stack(e.vector, SUMS)
        biases = step.biases
        for v in range(SUMS):
            e.store(e.splat(0), zeros, 0, v)
    for start, stop, vectors in ((e.value(0), grouped_columns, SUMS // rows), (grouped_columns, value_dim, 1)):
        with e.range(start, stop, vectors * e.lanes) as d:  # taking many vectors at once reads memory in order
            totals = [[e.variable(0, e.vector) for _ in range(vectors)] for _ in range(rows)]
            columns = values + vector_start(e, d, value_dim) * e.itemsize
            with e.loop(count) as i:
                first = columns + i * stride
                with e.when(ahead != 0):
                    for line in range(0, vectors * e.lanes * e.itemsize, LINE_BYTES):
                        e.prefetch(first + ahead + line)
                if biased:  # read zeros for a hidden value: it may be NaN, which a weight of 0 does not remove
                    bias = (biases + i * e.itemsize).load(e.integer)
                    first = e.where(bias == e.value(-np.inf, e.scalar).view(e.integer), zeros, first)
                loaded = [e.load(first, 0, v) for v in range(vectors)]
                for row in range(rows):
                    weight = e.splat((scores[row] + i * e.itemsize).load(e.scalar))
                    for value, column_sum in zip(loaded, totals[row], strict=True):
                        column_sum.value = e.fma(weight, value, column_sum.value)
            for row in range(rows):
                first = sums + row_bytes * row + d * 8
                for v, column_sum in enumerate(totals[row], 1):  # vector 0 is the sum of the weights
                    high = e.at(first, 0, v, e.wide)
                    wide.add_to_sum(e, high, high + low_offset, rescales[row], column_sum.value.astype(F64))


def _scores(e: Emitter, step: Step, queries: Value, scores: list[Value], biased: bool) -> list[Value]:
    """Emit code that sets the ``scores`` of each row, padded with -inf to a whole vector.

    Return a vector for each row, whose largest lane is the row's largest score.
    """
    lanes = e.lanes
    rows = len(scores)
    count = step.count
    # ``e.sums`` reduces ``lanes`` products to one vector of scores, and the rows share these products evenly.
    keys_at_once = max(lanes, SUMS) // rows
    maxima = [e.variable(-np.inf, e.vector) for _ in scores]
    with e.loop(count, max(lanes, keys_at_once)) as first:
        vectors = []
        for start in range(0, max(lanes, keys_at_once), keys_at_once):
            pointers = e.following(step.keys, first + start, count, step.key_stride, keys_at_once)
            totals = _products(e, step, queries, pointers, rows)
            vectors += [e.sums(totals[i : i + lanes]) for i in range(0, len(totals), lanes)]
        if keys_at_once < lanes:  # half of each vector belongs to another row
            vectors = [e.interleaved(vectors[0], vectors[1], lanes // 2, half) for half in range(2)]
        for i, vector in enumerate(vectors):
            row, v = divmod(i, len(vectors) // rows)
            if biased:
                by_distance, bias = (e.load(x + first * e.itemsize, 0, v) for x in (step.distance_biases, step.biases))
                # A hidden key gets -inf even if its product is NaN.
                vector = e.where(bias == -np.inf, bias, vector + by_distance + bias)
            vector = e.where(e.below(count - first - v * lanes), vector, -np.inf)
            e.store(vector, scores[row] + first * e.itemsize, 0, v)
            maxima[row].value = e.maximum(vector, maxima[row].value)
    return [best.value for best in maxima]


def _products(e: Emitter, step: Step, queries: Value, pointers: list[Value], rows: int) -> list[Value]:
    """Emit, for each row and then each key, a vector whose lanes add up to their dot product."""
    totals = [[e.variable(0, e.vector) for _ in pointers] for _ in range(rows)]
    head_dim = step.head_dim
    row_bytes = head_dim * e.itemsize
    ahead = step.ahead * step.key_stride
    vector_bytes = e.lanes * e.itemsize

    def add_products(offset: Value, lanes: Value | None = None) -> None:
        """Emit code that multiplies the vectors at ``offset``, in all lanes or only in these."""
        with e.when(ahead != 0):  # prefetch in memory order, if keys are contiguous
            for line in range(0, len(pointers) * vector_bytes, LINE_BYTES):
                e.prefetch(pointers[0] + ahead + offset * len(pointers) + line)
        keys = [(pointer + offset).load(e.vector) for pointer in pointers]
        for row in range(rows):
            query = (queries + row_bytes * row + offset).load(e.vector)
            for key, total in zip(keys, totals[row], strict=True):
                added = e.fma(query, key, total.value)
                total.value = added if lanes is None else e.where(lanes, added, total.value)

    tail = head_dim & -e.lanes
    with e.loop(tail * e.itemsize, vector_bytes) as offset:
        add_products(offset)
    with e.when(tail < head_dim):
        add_products(vector_start(e, tail, head_dim) * e.itemsize, new_lanes(e, tail, head_dim))
    return [total.value for row_totals in totals for total in row_totals]


def _to_weights(e: Emitter, scores: Value, count: Value, top: Value, unit: Value) -> Value:
    """Emit code that turns the scores of a row into weights. Return a vector whose lanes add up to their sum."""
    base = e.splat(e.where(top == -np.inf, 0, top))
    unit = e.splat(unit.astype(e.scalar))
    total = e.variable(0, e.vector)
    with e.loop(count, e.lanes) as i:
        pointer = scores + i * e.itemsize
        weight = e.exp(pointer.load(e.vector) - base) * unit
        pointer.store(weight)
        total.value += weight
    return total.value


@subroutine
def read_biases(e: Emitter, call: KernelCall, item: Item, step: Step, row: Value, first_key: Value) -> Value:
    """Emit code that fills ``step.biases`` and ``step.distance_biases``. It returns 1 if the row sees a key, else 0.

    ``biases`` are those of the call's bias array, or 0; keys that its booleans hide get -inf.
    """
    kind = ir.VectorType(e.scalar, STEP_KEYS)
    place = place_of(e, call, item, row)

    def read(array: Strided, element: ir.Type, itemsize: int) -> Value:
        """Emit a load of the step's entries of ``array``. Lanes beyond the step repeat its last key."""
        first = array.row(item.batch, *place) + first_key * array.column_stride
        copy = e.stack(element, STEP_KEYS)
        is_full_vector = (array.column_stride == itemsize) & (step.count == STEP_KEYS)
        with e.when(~is_full_vector), e.loop(STEP_KEYS) as i:
            (copy + i * itemsize).store((first + e.minimum(i, step.count - 1) * array.column_stride).load(element))
        return e.where(is_full_vector, first, copy).load(ir.VectorType(element, STEP_KEYS))

    biases = e.variable(0, kind)
    by_distance = e.variable(0, kind)
    with e.when(call.bias.data.is_set):
        biases.value = read(call.bias, e.scalar, e.itemsize)
    with e.when(call.booleans.data.is_set):
        biases.value = e.where(read(call.booleans, I8, 1) != 0, biases.value, -np.inf)
    with e.when(call.distance_bias.data.is_set):
        # ``distance_biases`` counts down from the largest key - query, so reverse its result.
        farthest = first_key + (STEP_KEYS - 1) - (call.query_start + place.row)
        descending = distance_biases(e, call, place.head, farthest, e.value(STEP_KEYS)).load(kind)
        by_distance.value = e.shuffled(descending, descending, list(range(STEP_KEYS))[::-1])
    step.biases.store(biases.value)
    step.distance_biases.store(by_distance.value)
    return e.where(e.reduce("or", biases.value != -np.inf), 1, 0)
