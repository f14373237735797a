"""The softmax reduction of a work item, in panels.

Spans of ``SPAN_KEYS`` keys are accumulated from zero and merged into float64 totals (in two parts if the arithmetic is
float64), whose precision keeps the error from growing with the number of spans. The totals are merged into the state
once.
"""

from __future__ import annotations

import numpy as np

from ...system.ir_builder import F64, I64, Value, Variable, subroutine
from . import wide
from .emitter import Emitter
from .panels import groups, scored_blocks
from .records import AttentionCall, Block, Item, Panel, attention_item
from .tiles import ALIGNMENT, BLOCK_KEYS, MARGIN, PART_KEYS, Layout
from .totals import merge_weights, merged_acc
from .transpose_ir import to_lanes, to_rows
from .vector_ir import copy_values, values, weights
from .work_queue import Work

# Values whose rows are farther apart are copied to rows with a cache line of padding: at a stride that is a multiple
# of 1024 bytes, a column maps to too few cache sets for the keys of a part.
MAX_VALUE_STRIDE = 512


def attend_panels(e: Emitter, call: AttentionCall, work: Work) -> None:
    """Compute one work item. The scratch has its panels, then alpha, a block of scores and one of values.

    Rows with a sum that is not finite are computed again with a margin, because the sum may have overflowed. If that
    does not help, their inputs are not finite, and they are computed a third time without it.
    """
    item, layout = attention_item(e, call, work), Layout(e.tile, call.head_dim, call.value_dim)
    alpha = work.scratch + call.max_panels * layout.size
    scores = alpha + e.tile.rows * (4 * e.itemsize + 2 * 8)  # as ``Tile.panel_bytes`` counts
    with groups(e, call, item, work.workspace, work.scratch, layout.size) as group:
        attempt, pending, is_finite = e.variable(0), e.variable(1), e.variable(1)
        with e.repeat(lambda: pending.value != 0):
            with scored_blocks(e, call, item, group, scores) as (panel, block):
                with e.when(attempt.value > 0), e.loop(panel.vectors) as v:
                    margins = e.load(panel.queries + layout.margins, 0, v)
                    e.store(e.load(block.maxima, 0, v) + margins, block.maxima, 0, v)
                with e.when((panel.span < 0) & (block.during_values.rows <= 0)):
                    out = call.acc.row(item.state_batch, item.head, panel.first_row)
                    block.during_values.request(e, out, call.acc.row_stride, panel.rows, call.value_dim)
                is_finite.value = _add_block(e, call, panel, block, alpha, is_finite.value)
            pending.value = 0
            with e.loop(group.size) as index, e.when(group.panels[index].is_pending != 0):
                _finish(e, call, item, group.panels[index], work.scratch, attempt.value)
                pending.value |= group.panels[index].is_pending
            attempt.value += 1


@subroutine
def _add_block(e: Emitter, call: AttentionCall, panel: Panel, block: Block, alpha: Value, was_finite: Value) -> Value:
    """Add a block to the sums of a panel. Return whether the values that were copied last are finite."""
    layout, value_dim, is_new = Layout(e.tile, call.head_dim, call.value_dim), call.value_dim, panel.span != block.span
    with e.when(is_new):
        with e.when(panel.span >= 0):
            _merge_span(e, call, panel, panel.queries, alpha, value_dim + 1)
        _begin_span(e, call, panel, block.span)
    acc, copied = e.at(panel.queries + layout.sums, 1), e.at(block.scores, BLOCK_KEYS)
    weights(e, block, panel.vectors, panel.queries + layout.m, panel.queries + layout.sums, alpha)
    with e.when(value_dim == 0):
        e.leave(was_finite)
    is_masked, is_finite = block.is_masked != 0, Variable(was_finite)
    with e.when(
        (block.values.astype(I64) != copied.astype(I64)) & (is_masked | (block.value_stride > MAX_VALUE_STRIDE))
    ):
        is_finite.value = copy_values(e, block, copied, layout.columns * e.itemsize + ALIGNMENT, value_dim)
    with e.when((block.offset >= PART_KEYS) & ~is_new), e.loop(panel.vectors) as v:
        with e.loop(value_dim) as column:  # rounded as by the part that was left out
            e.store(e.fma(e.load(acc, column, v), e.load(alpha, 0, v), 0), acc, column, v)
        e.store(e.splat(1), alpha, 0, v)
    with e.either(is_masked & (is_finite.value == 0)) as (masked, plain):
        with masked, e.loop(panel.vectors) as v:
            values(e, block, value_dim, alpha, acc, v, width=1, masked=True)
        with plain:
            for width in e.widths(panel.vectors):
                values(e, block, value_dim, alpha, acc, 0, width=width, masked=False)
    return is_finite.value


@subroutine
def _begin_span(e: Emitter, call: AttentionCall, panel: Panel, span: Value) -> None:
    layout, memory, panel.span = Layout(e.tile, call.head_dim, call.value_dim), panel.queries, span
    for v in range(e.tile.vectors):
        e.store(e.splat(-np.inf), memory + layout.m, 0, v)
    with e.loop(layout.columns + 1) as column:
        for v in range(e.tile.vectors):
            e.store(e.splat(0), memory + layout.sums, column, v)


@subroutine
def _merge_span(e: Emitter, call: AttentionCall, panel: Panel, totals: Value, checks: Value, widened: Value) -> None:
    """Merge the span of a panel into the totals of the panel scratch at ``totals``.

    The sum of the weights stays at most 1: if it would be larger, all sums and the unit are multiplied by a power of 2,
    which is exact. ``checks`` become NaN for rows with a total that is not finite, and 0 for others. Of a first
    span, only the first ``widened`` sums become totals.
    """
    layout, columns = Layout(e.tile, call.head_dim, call.value_dim), call.value_dim + 1
    with e.loop(panel.vectors) as v:
        top, unit, high, low = (
            e.at(totals + x, 0, v, e.wide) for x in (layout.top, layout.unit, layout.high, layout.low)
        )
        sums, m = e.at(panel.queries + layout.sums, 0, v), e.load(panel.queries + layout.m, 0, v).astype(F64)
        weight = sums.load(e.vector).astype(F64)
        with e.either(panel.has_totals == 0) as (first, later):
            with first:
                top.store(m)
                unit.store(e.where(weight > 1, wide.inverse_power(weight), 1))
                _begin_totals(e, sums, unit, high, low, widened)
                check = e.variable(e.splat(0).view(e.integer))
                with e.loop(columns) as column:
                    term = e.load(sums, column, 0)
                    check.value |= (term - term).view(e.integer)
                e.store(check.value.view(e.scalar), checks, 0, v)
            with later:
                best = top.load(e.wide)
                top.store(joint := e.maximum(m, best))
                smaller = e.where(m == best, 1, wide.exp(e, e.minimum(m, best) - joint))
                kept, added = e.where(m > best, smaller, 1), e.where(m > best, 1, smaller) * unit.load(e.wide)
                total = high.load(e.wide) * kept + weight * added
                less = e.where(total > 1, wide.inverse_power(total), 1)
                unit.store(unit.load(e.wide) * less)
                kept, added, check = kept * less, added * less, e.variable(e.splat(e.value(0)))
                with e.loop(columns) as column:
                    term = e.load(sums, column, 0).astype(F64) * added
                    total = wide.add_to_sum(e, e.at(high, column, 0, e.wide), e.at(low, column, 0, e.wide), kept, term)
                    check.value |= (total - total).view(I64)
                e.store(check.value.view(F64).astype(e.scalar), checks, 0, v)
    panel.has_totals = 1


@subroutine
def _begin_totals(e: Emitter, sums: Value, unit: Value, high: Value, low: Value, columns: Value) -> None:
    factor = unit.load(e.wide)
    with e.loop(columns) as column:
        e.store(e.load(sums, column, 0).astype(F64) * factor + 0, high, column, 0)  # adding to 0 drops the sign of -0
        if e.itemsize == 8:
            e.store(e.splat(0), low, column, 0)


@subroutine
def _finish(e: Emitter, call: AttentionCall, item: Item, panel: Panel, spare: Value, attempt: Value) -> None:
    """Write the results of a panel, or leave it pending with margins for the next attempt.

    A panel of one span uses the totals of the ``spare`` panel scratch, which are still in the cache. In float32
    its results come straight from the sums, of which the totals would be exact multiples.
    """
    layout, panel.is_pending = Layout(e.tile, call.head_dim, call.value_dim), e.value(0)
    with e.when(panel.span < 0):
        with e.when(call.normalizer.data.is_set):
            e.leave()
        _begin_span(e, call, panel, 0)
    totals, checks = e.where(panel.has_totals != 0, panel.queries, spare), e.stack(e.vector, e.tile.vectors)
    from_sums = (panel.has_totals == 0) & (e.itemsize < 8)
    _merge_span(e, call, panel, totals, checks, e.where(from_sums, 1, call.value_dim + 1))
    panel.span, panel.has_totals = -1, 0
    with e.when(attempt < 2), e.loop(panel.vectors) as v:
        failed = (e.load(checks, 0, v) != 0) & e.below(panel.rows - v * e.lanes)
        margins = e.at(panel.queries + layout.margins, 0, v)
        first, second = e.where(failed, e.splat(MARGIN), 0), e.where(failed, 0, margins.load(e.vector))
        margins.store(e.where(attempt == 0, first, second))
        panel.is_pending |= e.reduce("or", failed).astype(I64)
    with e.when(panel.is_pending == 0), e.loop(panel.vectors) as v:
        _write_vector(e, call, item, panel, layout, totals, v, from_sums)


def _write_vector(
    e: Emitter, call: AttentionCall, item: Item, panel: Panel, layout: Layout, totals: Value, v: Value, from_sums: Value
) -> None:
    top, unit, high, low = (e.at(totals + x, 0, v, e.wide) for x in (layout.top, layout.unit, layout.high, layout.low))
    row, count, value_dim = panel.first_row + v * e.lanes, panel.rows - v * e.lanes, call.value_dim
    factors = merge_weights(e, call, item, row, count, top.load(e.wide), high.load(e.wide), unit.load(e.wide))
    out, acc = call.acc.row(item.state_batch, item.head, row), e.at(panel.queries + layout.sums, 1, v)
    has_state, saw_no_key = call.normalizer.data.is_set, factors.new < 0

    def total(column: Value) -> Value:
        return wide.whole_sum(e, e.at(high, column + 1, 0, e.wide), e.at(low, column + 1, 0, e.wide))

    needs_acc = e.reduce("or", (saw_no_key | ~(factors.old < 0)) & e.below(count))
    with e.when(value_dim != 0):
        with e.either(has_state & needs_acc) as (merged, fresh):
            with merged:
                with e.when(from_sums):
                    _begin_totals(e, e.at(acc, -1), unit, high, low, value_dim + 1)
                to_lanes(e, acc, out, call.acc.row_stride, count, e.itemsize, value_dim)
                with e.loop(value_dim) as column:
                    e.store(merged_acc(e, e.load(acc, column, 0), total(column), factors), acc, column, 0)
            with fresh:
                divisor = e.where(has_state, 1, factors.normalizer)
                kept = e.where(saw_no_key, 0, e.splat(e.value(-1, e.integer)))
                factor = unit.load(e.wide) * factors.new

                def write(scaled: Value, column: Value) -> None:
                    result = scaled.astype(e.scalar) / divisor
                    e.store((result.view(e.integer) & kept).view(e.scalar), acc, column, 0)

                with e.either(from_sums) as (of_sums, of_totals):
                    with of_sums, e.loop(value_dim) as column:
                        write(e.fma(e.load(acc, column, 0).astype(F64), factor, 0), column)
                    with of_totals, e.loop(value_dim) as column:
                        write(total(column) * factors.new, column)
        to_rows(e, acc, out, call.acc.row_stride, count, value_dim)
