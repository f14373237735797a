"""The row kernel: attention for few rows, as fast as the arithmetic or the memory allows.

Other problems are computed in panels, whose lanes are rows. Panels transpose queries and results and copy values, and
few rows would leave their lanes empty. Here lanes are coordinates, and rows are computed one by one, or in pairs if
they see the same keys.

``suits`` runs in Python; the other functions emit code.
"""

from __future__ import annotations

import numpy as np

from ....scoring.masking.base import FAR
from ....system.ir_builder import F64, Field, Record, Value, subroutine
from ..code import host_tile
from . import wide
from .emitter import Emitter
from .folding import place_of, row_of
from .records import AttentionCall, CacheBlock, Item, attention_item, key_blocks
from .row_ir import STEP_KEYS, Step, add_step, new_lanes, read_biases, sum_bytes, vector_start
from .totals import Factors, empty_vector, merge_weights, merged_acc
from .visible import bounds, piece_of
from .work_queue import Work

# A panel is faster once the rows fill over half of a vector, or over a quarter if the head dimension is at most
# SHORT_DIM.
SHORT_DIM = 16
# With longer dimensions and this few keys, more rows are faster one by one, because a panel must transpose them.
FEW_KEYS = 32
MAX_ROWS_OF_FEW_KEYS = 16
# Rows with biases or booleans are computed one by one, not in pairs. From LONG_DIM on, that is still faster than a
# panel for rows that fill half of a vector.
MAX_BIASED_ROWS = 2
LONG_DIM = 64
# These limits were measured with AVX2. A panel of wide vectors (AVX-512) computes twice as many rows at a time. So it
# gets all calls with more than MAX_BIASED_ROWS biased rows. It also gets more than MAX_WIDE_ROWS rows against few
# keys, unless their dimensions are whole vectors.
WIDE_VECTOR_BYTES = 64
MAX_WIDE_ROWS = 8
# More than MEMORY_KEYS keys do not fit a cache, and are prefetched KEYS_AHEAD keys ahead. Processors do not prefetch
# across pages.
MEMORY_KEYS = 4096
KEYS_AHEAD = 16


class Interval(Record):
    """The keys that a row sees in a layer."""

    low, high = Field(), Field()


def suits(dtype: str, rows: int, head_dim: int, value_dim: int, key_tokens: int, biased: bool = False) -> bool:
    """Return whether ``attend_rows`` can compute a dot-product problem, and is faster than panels."""
    tile = host_tile(dtype)
    lanes = tile.lanes
    is_wide = lanes * tile.itemsize >= WIDE_VECTOR_BYTES
    has_few_keys = 0 < key_tokens <= FEW_KEYS and rows <= MAX_ROWS_OF_FEW_KEYS
    if head_dim < lanes or 0 < value_dim < lanes:
        return False
    if biased and rows > MAX_BIASED_ROWS and (is_wide or head_dim < LONG_DIM or rows > lanes // 2):
        return False
    if is_wide and has_few_keys and rows > MAX_WIDE_ROWS:
        return head_dim % lanes == 0 and value_dim % lanes == 0
    if head_dim <= SHORT_DIM:
        return rows <= max(1, lanes // 4)
    return rows <= lanes // 2 or has_few_keys


def attend_rows(e: Emitter, call: AttentionCall, work: Work, biased: bool) -> None:
    """Emit the function that computes one work item, like ``attend_panels``.

    Scores are dot products. A query fills at least one vector, and so does a value, if there are any. The sums of each
    ``STEP_KEYS`` keys are added up in float64, together with their rounding errors. Keys outside a row's intervals are
    not read. Only the ``biased`` version reads biases and booleans.

    The scratch holds the scaled queries, and then their sums. ``tops`` has the largest score of each row.
    """
    item = attention_item(e, call, work)
    step = Step.on_stack(e)
    tops = e.stack(e.vector, e.tile.vectors)
    step.head_dim, step.value_dim = call.head_dim, call.value_dim
    step.distance_biases, step.biases = (e.stack(e.scalar, STEP_KEYS) for _ in range(2))
    # This factor keeps sums of weighted values from overflowing: those of a segment, or in float32 those of a step.
    step.unit = wide.inverse_power((call.segment_keys if e.itemsize == 8 else e.value(STEP_KEYS)).astype(F64))
    query_bytes = call.head_dim * e.itemsize
    _, row_bytes = sum_bytes(e, call.value_dim)
    queries = work.scratch
    sums = work.scratch + query_bytes * e.tile.rows
    scale = e.splat(call.scale)
    # Take as many rows at a time as a panel has, so that their sums stay in the first-level cache.
    with e.loop(item.stop_row, step=e.tile.rows, start=item.first_row) as first:
        count = e.minimum(item.stop_row - first, e.tile.rows)
        for v in range(e.tile.vectors):
            e.store(e.splat(-np.inf), tops, 0, v)
        with e.loop(count * row_bytes, e.lanes * 8) as offset:  # clear the float64 sums
            (sums + offset).store(e.value(0, e.wide))
        with e.loop(count) as row:
            query = row_of(e, call, item, call.queries, first + row)
            packed = queries + row * query_bytes
            with e.loop(call.head_dim, e.lanes) as d:
                offset = vector_start(e, d, call.head_dim) * e.itemsize
                target = packed + offset
                scaled = (query + offset).load(e.vector).astype(F64) * scale
                target.store(scaled.astype(e.scalar))
        _add_keys(e, call, item, step, Interval(work.workspace), first, count, queries, tops, sums, biased=biased)
        with e.loop(count, e.lanes) as row:
            rows = e.minimum(count - row, e.lanes)
            _write_rows(e, call, item, first + row, rows, tops + row * e.itemsize, sums + row * row_bytes, step.unit)


@subroutine
def _add_keys(
    e: Emitter, call: AttentionCall, item: Item, step: Step, intervals: Interval,
    first_row: Value, rows: Value, queries: Value, tops: Value, sums: Value, *, biased: bool,
) -> None:  # fmt: skip
    """Emit code that adds the visible keys of ``rows`` rows to their sums.

    It first finds the interval of each row in each layer, and then goes through the keys in steps.
    """
    lowest_key = e.variable(FAR)
    highest_key = e.variable(0)
    block = CacheBlock.on_stack(e)
    with e.loop(call.layer_count) as index, e.loop(rows) as i:
        layer = item.layers(call)[index]
        token = call.query_start + place_of(e, call, item, first_row + i).row
        interval = intervals[index * rows + i]
        interval.low, interval.high = bounds(layer, piece_of(e, layer, token), token)
        new_lowest = e.minimum(lowest_key.value, interval.low)
        new_highest = e.maximum(highest_key.value, interval.high)
        lowest_key.value = new_lowest
        highest_key.value = new_highest
    with key_blocks(e, call, item, block) as (first_key, tokens, keys, values):
        step.key_stride, step.value_stride = block.key_stride, block.value_stride
        step.ahead = e.where(tokens > MEMORY_KEYS, KEYS_AHEAD, 0)
        first, stop = (e.clip(key.value - first_key, 0, tokens) for key in (lowest_key, highest_key))
        # Steps begin at multiples of STEP_KEYS, so the sums of a row do not depend on the other rows.
        with e.range(first & -STEP_KEYS, stop, STEP_KEYS) as start, e.loop(call.layer_count) as index:
            row = e.variable(0)
            end = e.minimum(start + STEP_KEYS, tokens)

            def seen(row: Value) -> tuple[Value, Value]:
                """Emit the range of this step's keys that ``row`` sees."""
                interval = intervals[index * rows + row]
                return e.maximum(interval.low - first_key, start), e.minimum(interval.high - first_key, end)

            with e.repeat(lambda: row.value < rows):
                i = row.value
                low, high = seen(i)
                next_low, next_high = seen(e.minimum(i + 1, rows - 1))
                # Two neighbouring rows that see the same keys share their loads.
                rows_at_once = e.where((i + 1 < rows) & (low == next_low) & (high == next_high), 2, 1)
                step.keys, step.values = keys + low * step.key_stride, values + low * step.value_stride
                count = high - low
                query = queries + i * call.head_dim * e.itemsize
                step.count = count
                top = tops + i * e.itemsize
                _, row_bytes = sum_bytes(e, call.value_dim)
                row_sums = sums + i * row_bytes
                if biased:
                    with e.when(low < high):
                        sees_a_key = read_biases(e, call, item, step, first_row + i, first_key + low) != 0
                        with e.when(sees_a_key):
                            add_step(e, step, query, top, row_sums, rows=1, biased=True)
                else:
                    for number in (1, 2):  # ``add_step`` is compiled for each number of rows
                        with e.when((low < high) & (rows_at_once == number)):
                            add_step(e, step, query, top, row_sums, rows=number, biased=False)
                row.value += 1 if biased else rows_at_once


@subroutine
def _write_rows(
    e: Emitter, call: AttentionCall, item: Item, first_row: Value, rows: Value, tops: Value, sums: Value, unit: Value
) -> None:
    """Emit code that merges the sums of at most one vector of rows into their state, or writes their output.

    The sums of a row are float64 (8 bytes): a vector for the weights, then the weighted values. In float64 arithmetic,
    the rounding error of each lies ``low_offset`` further on.
    """
    low_offset, row_bytes = sum_bytes(e, call.value_dim)
    weights = e.stack(e.wide)
    weights.store(e.value(0, e.wide))
    # Add up the lanes of each row's sum of weights, and put the results in one vector.
    with e.loop(rows) as row:
        high = sums + row * row_bytes
        total = sum(((high + 8 * lane).load(F64) for lane in range(1, e.lanes)), high.load(F64))
        if e.itemsize == 8:  # the rounding error of an infinite sum is NaN
            exact = sum(((high + low_offset + 8 * lane).load(F64) for lane in range(e.lanes)), total)
            total = e.where(total < np.inf, exact, total)
        (weights + row * 8).store(total)
    factors = merge_weights(e, call, item, first_row, rows, tops.load(e.vector).astype(F64), weights.load(e.wide), unit)
    with e.loop(rows) as row:
        row_factors = Factors(*(Value(e, e.build.extract_element(vector, row)) for vector in factors))
        out = call.acc.row(item.state_batch, *place_of(e, call, item, first_row + row))
        has_state = call.normalizer.data.is_set
        with e.range(0, call.value_dim, e.lanes) as d:
            high = sums + row * row_bytes + (d + e.lanes) * 8
            target = out + vector_start(e, d, call.value_dim) * e.itemsize
            total = wide.load_sum(e, high, high + low_offset)
            with e.either(has_state) as (state, output):
                with state:
                    old = target.load(e.vector)
                    merged = merged_acc(e, old, total, row_factors)
                    target.store(e.where(new_lanes(e, d, call.value_dim), merged, old))
                with output:
                    saw_no_key = row_factors.new < 0
                    mean = (total * row_factors.new).astype(e.scalar) / row_factors.normalizer
                    target.store(e.where(saw_no_key, empty_vector(e, call), mean))
