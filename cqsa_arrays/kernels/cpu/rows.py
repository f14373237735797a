"""Query rows one by one: few rows, or few keys, as fast as the arithmetic or the memory allows.

Others are computed in panels, whose lanes are rows: queries and results are transposed, values are copied, and few rows
would leave lanes empty. Here lanes are coordinates. Two rows that see the same keys are computed together.
"""

from __future__ import annotations

import numpy as np

from ...scoring.masking.base import FAR
from ...system.ir_builder import F64, Field, Record, Value, subroutine
from . import wide
from .code import host_tile
from .emitter import Emitter
from .records import AttentionCall, Block, Item, attention_item, key_blocks
from .row_ir import STEP_KEYS, Step, add_step, read_biases, sum_bytes
from .totals import Factors, merge_weights, merged_acc
from .visible import bounds, piece_of
from .work_queue import Work

# With more of both, panels are faster.
MOST_ROWS, MOST_KEYS = 8, 32
# Rows with biases or booleans are computed one by one, not in pairs.
MAX_BIASED_ROWS = 2
# Against many keys, a panel is faster as soon as rows fill over half of a vector, or a quarter if they are short.
MANY_KEYS, SHORT_DIM = 1 << 16, 16
# Later keys are asked for if there are more than in a cache. Processors do not read ahead across pages.
MEMORY_KEYS, KEYS_AHEAD = 4096, 16


class Interval(Record):
    """The keys that a row sees in a layer."""

    low, high = Field(), Field()


def suits(dtype: str, rows: int, head_dim: int, value_dim: int, key_tokens: int, biased: bool = False) -> bool:
    """Whether ``attend_rows`` computes the dot products of a problem: few rows or few keys."""
    if biased and rows > MAX_BIASED_ROWS:
        return False
    few = 0 < key_tokens <= MOST_KEYS or rows <= MOST_ROWS
    if key_tokens >= MANY_KEYS:
        few = rows <= host_tile(dtype).lanes // (2 if head_dim > SHORT_DIM else 4) or rows == 1
    return few and (head_dim | value_dim) % host_tile(dtype).lanes == 0


def attend_rows(e: Emitter, call: AttentionCall, work: Work, biased: bool) -> None:
    """What ``attend_panels`` does, for dot products in dimensions of whole vectors.

    The sums of ``STEP_KEYS`` keys are added up in float64, with what rounding leaves of them. Keys outside a row's
    intervals are not touched. Only the ``biased`` version reads biases and booleans.
    """
    item, step, tops = attention_item(e, call, work), Step.on_stack(e), e.stack(e.vector, e.tile.vectors)
    step.head_dim, step.value_dim = call.head_dim, call.value_dim
    step.distance_biases, step.biases = (e.stack(e.scalar, STEP_KEYS) for _ in range(2))
    # With this factor no sum of weighted values overflows; in float32 arithmetic those of a step.
    step.unit = wide.inverse_power((call.segment_keys if e.itemsize == 8 else e.value(STEP_KEYS)).astype(F64))
    query_bytes, row_bytes = call.head_dim * e.itemsize, sum_bytes(e, call.value_dim)[1]
    queries, sums, scale = work.scratch, work.scratch + query_bytes * e.tile.rows, e.splat(call.scale)
    with e.loop(item.stop_row, e.tile.rows, item.first_row) as first:  # their sums stay in the first-level cache
        count = e.minimum(item.stop_row - first, e.tile.rows)
        for v in range(e.tile.vectors):
            e.store(e.splat(-np.inf), tops, 0, v)
        with e.loop(count * row_bytes, e.lanes * 8) as at:
            (sums + at).store(e.value(0, e.wide))
        with e.loop(count) as row:
            query, packed = call.queries.row(item.batch, item.head, first + row), queries + row * query_bytes
            with e.loop(query_bytes, e.lanes * e.itemsize) as at:
                (packed + at).store(((query + at).load(e.vector).astype(F64) * scale).astype(e.scalar))
        _add_keys(e, call, item, step, Interval(work.workspace), first, count, queries, tops, sums, biased=biased)
        with e.loop(count, e.lanes) as row:
            rows = e.minimum(count - row, e.lanes)
            _write_rows(e, call, item, first + row, rows, tops + row * e.itemsize, sums + row * row_bytes, step.unit)


@subroutine
def _add_keys(
    e: Emitter, call: AttentionCall, item: Item, step: Step, intervals: Interval,
    first_row: Value, rows: Value, queries: Value, tops: Value, sums: Value, *, biased: bool,
) -> None:  # fmt: skip
    """Add what some rows see to their sums."""
    lowest, highest, block = e.variable(FAR), e.variable(0), Block.on_stack(e)
    with e.loop(call.layer_count) as index, e.loop(rows) as i:
        layer, token = item.layers(call)[index], call.query_start + first_row + i
        interval = intervals[index * rows + i]
        interval.low, interval.high = bounds(layer, piece_of(e, layer, token), token)
        lowest.value, highest.value = e.minimum(lowest.value, interval.low), e.maximum(highest.value, interval.high)
    with key_blocks(e, call, item, block) as (first_key, tokens, keys, values):
        step.key_stride, step.value_stride = block.key_stride, block.value_stride
        step.ahead = e.where(tokens > MEMORY_KEYS, KEYS_AHEAD, 0)
        first, stop = (e.clip(key.value - first_key, 0, tokens) for key in (lowest, highest))
        with e.range(first & -STEP_KEYS, stop, STEP_KEYS) as start, e.loop(call.layer_count) as index:
            row, end = e.variable(0), e.minimum(start + STEP_KEYS, tokens)

            def seen(row: Value) -> tuple[Value, Value]:
                interval = intervals[index * rows + row]
                return e.maximum(interval.low - first_key, start), e.minimum(interval.high - first_key, end)

            with e.repeat(lambda: row.value < rows):
                i = row.value
                (low, high), (next_low, next_high) = seen(i), seen(e.minimum(i + 1, rows - 1))
                together = e.where((i + 1 < rows) & (low == next_low) & (high == next_high), 2, 1)
                step.keys, step.values = keys + low * step.key_stride, values + low * step.value_stride
                step.count, query = high - low, queries + i * call.head_dim * e.itemsize
                own = query, tops + i * e.itemsize, sums + i * sum_bytes(e, call.value_dim)[1]
                if biased:
                    with (
                        e.when(low < high),
                        e.when(read_biases(e, call, item, step, first_row + i, first_key + low) != 0),
                    ):
                        add_step(e, step, *own, rows=1, biased=True)
                else:
                    for number in (1, 2):
                        with e.when((low < high) & (together == number)):
                            add_step(e, step, *own, rows=number, biased=False)
                row.value += 1 if biased else together


@subroutine
def _write_rows(
    e: Emitter, call: AttentionCall, item: Item, first_row: Value, rows: Value, tops: Value, sums: Value, unit: Value
) -> None:
    """Merge the sums of at most a vector of rows into their state, or write their output."""
    (low, row_bytes), weights = sum_bytes(e, call.value_dim), e.stack(e.wide)
    weights.store(e.value(0, e.wide))
    with e.loop(rows) as row:
        high = sums + row * row_bytes
        total = sum(((high + 8 * lane).load(F64) for lane in range(1, e.lanes)), high.load(F64))
        if e.itemsize == 8:  # the rounding error of an infinite sum is NaN
            exact = sum(((high + low + 8 * lane).load(F64) for lane in range(e.lanes)), total)
            total = e.where(total < np.inf, exact, total)
        (weights + row * 8).store(total)
    factors = merge_weights(e, call, item, first_row, rows, tops.load(e.vector).astype(F64), weights.load(e.wide), unit)
    with e.loop(rows) as row:
        own = Factors(*(Value(e, e.build.extract_element(vector, row)) for vector in factors))
        out, has_state = call.acc.row(item.state_batch, item.head, first_row + row), call.normalizer.data.is_set
        with e.range(0, call.value_dim, e.lanes) as d:
            high, place = sums + row * row_bytes + (d + e.lanes) * 8, out + d * e.itemsize
            total = wide.whole_sum(e, high, high + low)
            with e.either(has_state) as (state, output):
                with state:
                    place.store(merged_acc(e, place.load(e.vector), total, own))
                with output:
                    place.store(e.where(own.new < 0, 0, (total * own.new).astype(e.scalar) / own.normalizer))
