"""The inner loops of single query rows, as LLVM vector code like ``vector_ir``.

Lanes are coordinates here, and keys in the softmax. Nothing is transposed or copied, so that few rows against few keys
take no longer than their arithmetic, and few rows against many keys no longer than reading them.
"""

from __future__ import annotations

import numpy as np
from llvmlite import ir

from ...system.ir_builder import F64, I8, POINTER, Field, Record, Value, subroutine
from . import wide
from .emitter import Emitter
from .records import Call, Item, Strided
from .scores import distance_biases
from .work_queue import LINE_BYTES

# Keys at once: they stay in the first-level cache while some rows use them.
STEP_KEYS = 32
# Sums that are added up side by side: as many as take the time of one addition.
SUMS = 8


class Step(Record):
    """At most ``STEP_KEYS`` keys. Those ``ahead`` keys later are prefetched, unless it is 0.

    Both dimensions are multiples of the lanes. ``unit`` is the factor of all weights.
    """

    keys, key_stride, values, value_stride = Field(POINTER), Field(), Field(POINTER), Field()
    count, ahead, head_dim, value_dim, unit = Field(), Field(), Field(), Field(), Field(F64)
    # If the row is biased: two terms for the score of each key. ``biases`` are -inf for hidden keys.
    distance_biases, biases = Field(POINTER), Field(POINTER)


def sum_bytes(e: Emitter, value_dim: Value) -> tuple[Value, Value]:
    """The offset of the low-order parts within the sums of a row, and the size of both.

    The sums are of float64: a vector for the weights, then ``value_dim`` weighted values.
    """
    size = (value_dim + e.lanes) * 8
    return size, size * (e.itemsize // 4)


@subroutine
def add_step(e: Emitter, step: Step, queries: Value, tops: Value, sums: Value, *, rows: int, biased: bool) -> None:
    """Add the keys of a step to the ``sums`` of one or two rows, and update their largest scores, ``tops``."""
    scores = [e.stack(e.vector, STEP_KEYS // e.lanes) for _ in range(rows)]
    low, row_bytes = sum_bytes(e, step.value_dim)
    kept, count, stride, value_dim = [], step.count, step.value_stride, step.value_dim
    for row, best in enumerate(_scores(e, step, queries, scores, biased)):
        before, factor = (tops + row * e.itemsize).load(e.scalar), e.variable(1, F64)
        top = e.variable(before)
        with e.when(e.reduce("or", best > before)):
            top.value = e.largest_lane(best)
            (tops + row * e.itemsize).store(top.value)
            with e.when(before > -np.inf):
                factor.value = wide.exp(e, before.astype(F64) - top.value.astype(F64))
        kept.append(e.splat(factor.value))
        total, high = _weigh(e, scores[row], count, top.value, step.unit), sums + row_bytes * row
        wide.add_to_sum(e, high, high + low, kept[row], total.astype(F64))
    whole, values, ahead = value_dim & -(SUMS // rows * e.lanes), step.values, step.ahead * stride
    if biased:
        zeros, biases = e.stack(e.vector, SUMS), step.biases
        for v in range(SUMS):
            e.store(e.splat(0), zeros, 0, v)
    for start, stop, vectors in ((e.value(0), whole, SUMS // rows), (whole, value_dim, 1)):
        with e.range(start, stop, vectors * e.lanes) as d:  # many at once read memory in order
            totals = [[e.variable(0, e.vector) for _ in range(vectors)] for _ in range(rows)]
            with e.loop(count) as i:
                first = values + d * e.itemsize + i * stride
                with e.when(ahead != 0):
                    for line in range(0, vectors * e.lanes * e.itemsize, LINE_BYTES):
                        e.prefetch(first + ahead + line)
                if biased:  # a hidden value may be NaN, which a weight of 0 does not remove
                    bias = (biases + i * e.itemsize).load(e.integer)
                    first = e.where(bias == e.value(-np.inf, e.scalar).view(e.integer), zeros, first)
                loaded = [e.load(first, 0, v) for v in range(vectors)]
                for row in range(rows):
                    weight = e.splat((scores[row] + i * e.itemsize).load(e.scalar))
                    for value, part in zip(loaded, totals[row], strict=True):
                        part.value = e.fma(weight, value, part.value)
            for row in range(rows):
                first = sums + row_bytes * row + d * 8
                for v, part in enumerate(totals[row], 1):
                    high = e.at(first, 0, v, e.wide)
                    wide.add_to_sum(e, high, high + low, kept[row], part.value.astype(F64))


def _scores(e: Emitter, step: Step, queries: Value, scores: list[Value], biased: bool) -> list[Value]:
    """Set the ``scores`` of each row, with -inf up to a whole vector. Return a vector with the largest for each row."""
    lanes, rows, count = e.lanes, len(scores), step.count
    together, maxima = max(lanes, SUMS) // rows, [e.variable(-np.inf, e.vector) for _ in scores]
    with e.loop(count, max(lanes, together)) as first:
        vectors = []
        for start in range(0, max(lanes, together), together):
            pointers = e.following(step.keys, first + start, count, step.key_stride, together)
            totals = _products(e, step, queries, pointers, rows)
            vectors += [e.sums(totals[i : i + lanes]) for i in range(0, len(totals), lanes)]
        if together < lanes:  # half of each vector belongs to another row
            vectors = [e.interleaved(vectors[0], vectors[1], lanes // 2, half) for half in range(2)]
        for i, vector in enumerate(vectors):
            row, v = divmod(i, len(vectors) // rows)
            if biased:
                by_distance, bias = (e.load(x + first * e.itemsize, 0, v) for x in (step.distance_biases, step.biases))
                vector = e.where(bias == -np.inf, bias, vector + by_distance + bias)
            vector = e.where(e.below(count - first - v * lanes), vector, -np.inf)
            e.store(vector, scores[row] + first * e.itemsize, 0, v)
            maxima[row].value = e.maximum(vector, maxima[row].value)
    return [best.value for best in maxima]


def _products(e: Emitter, step: Step, queries: Value, pointers: list[Value], rows: int) -> list[Value]:
    """For each row and then each key, a vector whose lanes add up to the dot product."""
    totals, row_bytes = [[e.variable(0, e.vector) for _ in pointers] for _ in range(rows)], step.head_dim * e.itemsize
    ahead, vector_bytes = step.ahead * step.key_stride, e.lanes * e.itemsize
    with e.loop(row_bytes, vector_bytes) as at:
        with e.when(ahead != 0):  # in the order of memory, if keys are contiguous
            for line in range(0, len(pointers) * vector_bytes, LINE_BYTES):
                e.prefetch(pointers[0] + ahead + at * len(pointers) + line)
        keys = [(pointer + at).load(e.vector) for pointer in pointers]
        for row in range(rows):
            query = (queries + row_bytes * row + at).load(e.vector)
            for key, total in zip(keys, totals[row], strict=True):
                total.value = e.fma(query, key, total.value)
    return [total.value for some in totals for total in some]


def _weigh(e: Emitter, scores: Value, count: Value, top: Value, unit: Value) -> Value:
    """Turn the scores of a row into weights, and return a vector whose lanes add up to their sum."""
    base, unit = e.splat(e.where(top == -np.inf, 0, top)), e.splat(unit.astype(e.scalar))
    total = e.variable(0, e.vector)
    with e.loop(count, e.lanes) as i:
        place = scores + i * e.itemsize
        place.store(weight := e.exp(place.load(e.vector) - base) * unit)
        total.value += weight
    return total.value


@subroutine
def read_biases(e: Emitter, call: Call, item: Item, step: Step, row: Value, first_key: Value) -> Value:
    """Fill ``step.biases`` and ``step.distance_biases``. Return 1 if the row sees any key of the step, else 0."""
    kind = ir.VectorType(e.scalar, STEP_KEYS)

    def read(array: Strided, element: ir.Type, itemsize: int) -> Value:
        """Lanes beyond the step repeat its last key."""
        first = array.row(item.batch, item.head, row) + first_key * array.column_stride
        copy, is_whole = e.stack(element, STEP_KEYS), (array.column_stride == itemsize) & (step.count == STEP_KEYS)
        with e.when(~is_whole), e.loop(STEP_KEYS) as i:
            (copy + i * itemsize).store((first + e.minimum(i, step.count - 1) * array.column_stride).load(element))
        return e.where(is_whole, first, copy).load(ir.VectorType(element, STEP_KEYS))

    biases, by_distance = e.variable(0, kind), e.variable(0, kind)
    with e.when(call.bias.data.is_set):
        biases.value = read(call.bias, e.scalar, e.itemsize)
    with e.when(call.booleans.data.is_set):
        biases.value = e.where(read(call.booleans, I8, 1) != 0, biases.value, -np.inf)
    with e.when(call.distance_bias.data.is_set):
        farthest = first_key + (STEP_KEYS - 1) - (call.query_start + row)
        descending = distance_biases(e, call, item, farthest, e.value(STEP_KEYS)).load(kind)
        by_distance.value = e.shuffled(descending, descending, list(range(STEP_KEYS))[::-1])
    step.biases.store(biases.value)
    step.distance_biases.store(by_distance.value)
    return e.where(e.reduce("or", biases.value != -np.inf), 1, 0)
