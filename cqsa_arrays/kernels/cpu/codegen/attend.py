"""Emits the attention kernel: the softmax reduction of one work item, panel by panel.

Each span of ``SPAN_KEYS`` keys is accumulated from zero, and then merged into float64 totals. Their precision keeps the
error from growing with the number of spans; in float64 arithmetic, each total has a high and a low part. The totals are
merged into the state once, at the end.

A call without a ``normalizer`` has no state: it writes the output to ``acc``. ``Layout`` describes the scratch of a
panel, which begins at ``panel.queries``.
"""

from __future__ import annotations

import numpy as np

from ....system.ir_builder import F64, I64, Value, Variable, subroutine
from ..tiles import ALIGNMENT, BLOCK_KEYS, MARGIN, PART_KEYS, Layout
from . import wide
from .emitter import Emitter
from .panels import groups, scored_blocks
from .records import AttentionCall, CacheBlock, Item, Panel, attention_item
from .totals import empty_vector, merge_weights, merged_acc, state_rows
from .transpose_ir import to_lanes, to_rows
from .vector_ir import copy_values, values, weights
from .work_queue import Work

# Values with a larger stride, in bytes, are copied to rows with a cache line of padding. At a stride that is a multiple
# of 1024 bytes, the keys of a part would map a column to too few cache sets.
MAX_VALUE_STRIDE = 512


def attend_panels(e: Emitter, call: AttentionCall, work: Work) -> None:
    """Emit the function that computes one work item.

    The scratch holds the item's panels, then alpha, a block of scores and a block of values. alpha is the factor by
    which the online softmax rescales the earlier sums of each row.

    A row whose sum is not finite may have overflowed, so a second attempt computes it with a margin. If that does not
    help, the row's inputs are not finite, and a third attempt computes it without the margin.
    """
    item = attention_item(e, call, work)
    layout = Layout(e.tile, call.head_dim, call.value_dim)
    alpha = work.scratch + call.max_panels * layout.size
    scores = alpha + e.tile.rows * (4 * e.itemsize + 2 * 8)  # the room that ``Tile.panel_bytes`` leaves for alpha
    with groups(e, call, item, work.workspace, work.scratch, layout.size) as group:
        attempt = e.variable(0)
        pending = e.variable(1)
        is_finite = e.variable(1)
        with e.repeat(lambda: pending.value != 0):
            with scored_blocks(e, call, item, group, scores) as (panel, block):
                with e.when(attempt.value > 0), e.loop(panel.vectors) as v:
                    # A larger maximum makes all weights of the row smaller.
                    margins = e.load(panel.queries + layout.margins, 0, v)
                    e.store(e.load(block.maxima, 0, v) + margins, block.maxima, 0, v)
                # At a panel's first block, prefetch its output rows unless other rows are being prefetched.
                with e.when((panel.span < 0) & (block.during_values.rows <= 0)):
                    out = state_rows(e, call, item, call.acc, panel.first_row, panel.rows)
                    block.during_values.request(e, out.first, out.stride, panel.rows, call.value_dim)
                is_finite.value = _add_block(e, call, panel, block, alpha, is_finite.value)
            pending.value = 0
            with e.loop(group.size) as index, e.when(group.panels[index].is_pending != 0):
                _finish(e, call, item, group.panels[index], work.scratch, attempt.value)
                pending.value |= group.panels[index].is_pending
            attempt.value += 1


@subroutine
def _add_block(
    e: Emitter, call: AttentionCall, panel: Panel, block: CacheBlock, alpha: Value, was_finite: Value
) -> Value:
    """Emit code that adds a scored block to the sums of a panel.

    It returns whether the most recently copied values are all finite. Panels share the copy of a block's values, so
    ``was_finite`` is the result of the previous call.
    """
    layout = Layout(e.tile, call.head_dim, call.value_dim)
    value_dim = call.value_dim
    is_new_span = panel.span != block.span
    with e.when(is_new_span):
        with e.when(panel.span >= 0):
            # Only a panel's last merge is checked, so alpha takes the unused checks.
            _merge_span(e, call, panel, panel.queries, alpha, value_dim + 1)
        _begin_span(e, call, panel, block.span)
    acc = e.at(panel.queries + layout.sums, 1)  # the sums begin with l
    copied_values = e.at(block.scores, BLOCK_KEYS)  # after the scores
    weights(e, block, panel.vectors, panel.queries + layout.m, panel.queries + layout.sums, alpha)
    with e.when(value_dim == 0):
        e.leave(was_finite)
    is_masked = block.is_masked != 0
    is_finite = Variable(was_finite)
    # The values of a masked block are copied to learn whether they are finite; see also MAX_VALUE_STRIDE.
    not_yet_copied = block.values.astype(I64) != copied_values.astype(I64)
    with e.when(not_yet_copied & (is_masked | (block.value_stride > MAX_VALUE_STRIDE))):
        is_finite.value = copy_values(e, block, copied_values, layout.columns * e.itemsize + ALIGNMENT, value_dim)
    # Values are added in parts of PART_KEYS keys. If the panel skips the block's first part, rescale acc separately,
    # which rounds as that part would have.
    with e.when((block.offset >= PART_KEYS) & ~is_new_span), e.loop(panel.vectors) as v:
        with e.loop(value_dim) as column:
            e.store(e.fma(e.load(acc, column, v), e.load(alpha, 0, v), 0), acc, column, v)
        e.store(e.splat(1), alpha, 0, v)
    # A hidden value that is not finite needs the masked loop, because its weight of 0 would turn it into NaN.
    with e.either(is_masked & (is_finite.value == 0)) as (masked, plain):
        with masked, e.loop(panel.vectors) as v:
            values(e, block, value_dim, alpha, acc, v, width=1, masked=True)
        with plain:
            for width in e.widths(panel.vectors):
                values(e, block, value_dim, alpha, acc, 0, width=width, masked=False)
    return is_finite.value


@subroutine
def _begin_span(e: Emitter, call: AttentionCall, panel: Panel, span: Value) -> None:
    """Emit code that starts a new span of a panel: m is -inf, and the sums are 0."""
    layout = Layout(e.tile, call.head_dim, call.value_dim)
    memory = panel.queries
    panel.span = span
    for v in range(e.tile.vectors):
        e.store(e.splat(-np.inf), memory + layout.m, 0, v)
    with e.loop(layout.columns + 1) as column:
        for v in range(e.tile.vectors):
            e.store(e.splat(0), memory + layout.sums, column, v)


def _total_pointers(e: Emitter, layout: Layout, totals: Value, v: Value) -> list[Value]:
    """Emit pointers to vector ``v`` of ``top``, ``unit``, ``high`` and ``low`` in the panel scratch at ``totals``."""
    return [e.at(totals + offset, 0, v, e.wide) for offset in (layout.top, layout.unit, layout.high, layout.low)]


@subroutine
def _merge_span(e: Emitter, call: AttentionCall, panel: Panel, totals: Value, checks: Value, widened: Value) -> None:
    """Emit code that merges the current span of a panel into the totals in the panel scratch at ``totals``.

    The totals (``high`` and ``low``) are relative to the score ``top``, and multiplied by ``unit``. The total of the
    weights stays at most 1. If it would be larger, all totals and the unit are multiplied by a power of 2, which is
    exact.

    ``checks`` become NaN for rows with a total that is not finite, and 0 for other rows. If this is the panel's first
    span, only the first ``widened`` sums are converted to totals.
    """
    layout = Layout(e.tile, call.head_dim, call.value_dim)
    columns = call.value_dim + 1  # l, then acc
    with e.loop(panel.vectors) as v:
        top, unit, high, low = _total_pointers(e, layout, totals, v)
        sums = e.at(panel.queries + layout.sums, 0, v)
        m = e.load(panel.queries + layout.m, 0, v).astype(F64)
        weight_sum = sums.load(e.vector).astype(F64)
        with e.either(panel.has_totals == 0) as (first_span, later_span):
            with first_span:
                top.store(m)
                unit.store(e.where(weight_sum > 1, wide.inverse_power(weight_sum), 1))
                _begin_totals(e, sums, unit, high, low, widened)
                nan_bits = e.variable(e.splat(0).view(e.integer))
                with e.loop(columns) as column:
                    term = e.load(sums, column, 0)
                    nan_bits.value |= (term - term).view(e.integer)  # x - x is 0 unless x is not finite
                e.store(nan_bits.value.view(e.scalar), checks, 0, v)
            with later_span:
                # The side with the smaller maximum is scaled down to the larger maximum.
                old_top = top.load(e.wide)
                new_top = e.maximum(m, old_top)
                top.store(new_top)
                rescale = e.where(m == old_top, 1, wide.exp(e, e.minimum(m, old_top) - new_top))
                totals_factor = e.where(m > old_top, rescale, 1)
                span_factor = e.where(m > old_top, 1, rescale) * unit.load(e.wide)
                total = high.load(e.wide) * totals_factor + weight_sum * span_factor
                shrink = e.where(total > 1, wide.inverse_power(total), 1)
                unit.store(unit.load(e.wide) * shrink)
                totals_factor *= shrink
                span_factor *= shrink
                nan_bits = e.variable(e.splat(e.value(0)))
                with e.loop(columns) as column:
                    term = e.load(sums, column, 0).astype(F64) * span_factor
                    high_part = e.at(high, column, 0, e.wide)
                    low_part = e.at(low, column, 0, e.wide)
                    total = wide.add_to_sum(e, high_part, low_part, totals_factor, term)
                    nan_bits.value |= (total - total).view(I64)
                e.store(nan_bits.value.view(F64).astype(e.scalar), checks, 0, v)
    panel.has_totals = 1


@subroutine
def _begin_totals(e: Emitter, sums: Value, unit: Value, high: Value, low: Value, columns: Value) -> None:
    """Emit code that initialises ``columns`` totals to ``sums * unit``."""
    factor = unit.load(e.wide)
    with e.loop(columns) as column:
        e.store(e.load(sums, column, 0).astype(F64) * factor + 0, high, column, 0)  # adding to 0 drops the sign of -0
        if e.itemsize == 8:
            e.store(e.splat(0), low, column, 0)


@subroutine
def _finish(e: Emitter, call: AttentionCall, item: Item, panel: Panel, spare: Value, attempt: Value) -> None:
    """Emit code that writes the results of a panel, or leaves it pending with margins for the next attempt.

    A panel with a single span uses the totals of the ``spare`` panel scratch, which are still in the cache. In float32
    its results come straight from the sums, because the totals would be exact multiples of them.
    """
    layout = Layout(e.tile, call.head_dim, call.value_dim)
    panel.is_pending = e.value(0)
    with e.when(panel.span < 0):  # the panel saw no key: a state stays as it is, but an output must be written
        with e.when(call.normalizer.data.is_set):
            e.leave()
        _begin_span(e, call, panel, 0)
    totals = e.where(panel.has_totals != 0, panel.queries, spare)
    checks = e.stack(e.vector, e.tile.vectors)
    from_sums = (panel.has_totals == 0) & (e.itemsize < 8)
    widened = e.where(from_sums, 1, call.value_dim + 1)  # results from the sums need only the total of the weights
    _merge_span(e, call, panel, totals, checks, widened)
    panel.span = -1
    panel.has_totals = 0
    # Rows that are not finite get a margin after attempt 0, and lose it after attempt 1. Attempt 2 is final.
    with e.when(attempt < 2), e.loop(panel.vectors) as v:
        failed = (e.load(checks, 0, v) != 0) & e.below(panel.rows - v * e.lanes)
        margins = e.at(panel.queries + layout.margins, 0, v)
        with_margin = e.where(failed, e.splat(MARGIN), 0)
        without_margin = e.where(failed, 0, margins.load(e.vector))
        margins.store(e.where(attempt == 0, with_margin, without_margin))
        panel.is_pending |= e.reduce("or", failed).astype(I64)
    with e.when(panel.is_pending == 0), e.loop(panel.vectors) as v:
        _write_vector(e, call, item, panel, layout, totals, v, from_sums)


def _write_vector(
    e: Emitter, call: AttentionCall, item: Item, panel: Panel, layout: Layout, totals: Value, v: Value, from_sums: Value
) -> None:
    """Emit code that merges vector ``v`` of a panel into the state, or writes its output if there is no state.

    The results are built in the panel's acc, and then transposed into rows. With ``from_sums``, only the total of the
    weights exists yet, and the weighted values are still in acc.
    """
    top, unit, high, low = _total_pointers(e, layout, totals, v)
    row = panel.first_row + v * e.lanes
    count = panel.rows - v * e.lanes
    value_dim = call.value_dim
    # The new acc is ``acc * old + totals * new``. A negative factor marks a side that has seen no key.
    factors = merge_weights(e, call, item, row, count, top.load(e.wide), high.load(e.wide), unit.load(e.wide))
    out = state_rows(e, call, item, call.acc, row, count)
    acc = e.at(panel.queries + layout.sums, 1, v)
    has_state = call.normalizer.data.is_set
    saw_no_key = factors.new < 0

    def total(column: Value) -> Value:
        # Total 0 is that of the weights.
        return wide.load_sum(e, e.at(high, column + 1, 0, e.wide), e.at(low, column + 1, 0, e.wide))

    # The old acc matters for rows that saw no key in this call, and for rows that had seen one before it.
    needs_old_acc = e.reduce("or", (saw_no_key | ~(factors.old < 0)) & e.below(count))
    with e.when(value_dim != 0):
        with e.either(has_state & needs_old_acc) as (merged, fresh):
            with merged:
                with e.when(from_sums):
                    _begin_totals(e, e.at(acc, -1), unit, high, low, value_dim + 1)  # from l on
                to_lanes(e, acc, out, e.itemsize, value_dim)
                with e.loop(value_dim) as column:
                    e.store(merged_acc(e, e.load(acc, column, 0), total(column), factors), acc, column, 0)
            with fresh:
                divisor = e.where(has_state, 1, factors.normalizer)
                kept_bits = e.where(saw_no_key, 0, e.splat(e.value(-1, e.integer)))
                empty_bits = e.where(saw_no_key, empty_vector(e, call), 0).view(e.integer)
                factor = unit.load(e.wide) * factors.new

                def write(scaled: Value, column: Value) -> None:
                    result = scaled.astype(e.scalar) / divisor
                    e.store((result.view(e.integer) & kept_bits | empty_bits).view(e.scalar), acc, column, 0)

                with e.either(from_sums) as (of_sums, of_totals):
                    with of_sums, e.loop(value_dim) as column:
                        write(e.fma(e.load(acc, column, 0).astype(F64), factor, 0), column)
                    with of_totals, e.loop(value_dim) as column:
                        write(total(column) * factors.new, column)
        to_rows(e, acc, out, value_dim)
