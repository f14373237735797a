"""The loops that reductions share: over the panels of a work item, and over the blocks of keys that they see."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from ...scoring.masking.base import FAR
from ...system.ir_builder import F64, Value, subroutine
from .emitter import Emitter
from .records import Block, Call, Item, Layer, Panel, Prefetch, Reach, key_blocks
from .tiles import BLOCK_KEYS, GROUP_PANELS, PART_KEYS, SPAN_KEYS
from .transpose_ir import to_lanes
from .visible import cut_panel

# The workspace that a thread needs for each layer of the mask.
LAYER_BYTES = GROUP_PANELS * Reach.layout.size
Around = Callable[[Block, Callable[[], object]], None]


def _just_score(block: Block, score: Callable[[], object]) -> None:
    score()


class Group(NamedTuple):
    """``size`` panels that share a pass over the keys, and their ``reaches`` (panels, layers)."""

    panels: Panel
    size: Value
    reaches: Reach


@contextmanager
def groups(e: Emitter, call: Call, item: Item, workspace: Value, scratch: Value, panel_bytes: Value) -> Iterator[Group]:
    """Loop over the rows of an item in groups: one, unless the mask cuts panels short.

    Each panel has ``panel_bytes`` of the ``scratch``, which begin with its queries.
    """
    panels, reaches, row = Panel.on_stack(e, GROUP_PANELS), Reach(workspace), e.variable(item.first_row)
    with e.repeat(lambda: row.value < item.stop_row):
        size = e.variable(0)
        with e.repeat(lambda: (row.value < item.stop_row) & (size.value < call.max_panels)):
            panel, max_rows = panels[size.value], e.minimum(item.stop_row - row.value, e.tile.rows)
            rows = cut_panel(e, call, item.layers(call), reaches[size.value * call.layer_count], row.value, max_rows)
            panel.first_row, panel.rows, panel.vectors = row.value, rows, (rows + (e.lanes - 1)) // e.lanes
            panel.queries, panel.is_packed = scratch + size.value * panel_bytes, 0
            panel.is_pending, panel.span, panel.has_totals = 1, -1, 0
            row.value += rows
            size.value += 1
        yield Group(panels, size.value, reaches)


@contextmanager
def scored_blocks(
    e: Emitter, call: Call, item: Item, group: Group, scores: Value, around: Around = _just_score
) -> Iterator[tuple[Panel, Block]]:
    """Loop over each block and pending panel with a visible pair, once for each layer in which they have one.

    ``scores`` is a panel array of ``BLOCK_KEYS`` keys. Blocks are the outer loop, so that their keys and values stay in
    the first-level cache while all panels use them. Blocks that no panel sees take no time.
    ``around`` gets each block and a function that scores it, which it may replace.
    """
    block, first_span, span_keys = Block.on_stack(e), e.variable(0), e.variable(0)
    block.scores, block.maxima = scores, e.stack(e.vector, e.tile.vectors)
    block.bits = e.stack(e.words, e.tile.vectors * BLOCK_KEYS // PART_KEYS)
    with e.loop(group.size) as index:
        group.panels[index].next_key = e.where(group.panels[index].is_pending != 0, 0, FAR)
    with key_blocks(e, call, item, block) as (first_key, tokens, keys, values):
        at, value_stride = e.variable(0), block.value_stride
        with e.repeat(lambda: at.value < tokens):
            start, count = first_key + at.value, e.minimum(tokens - at.value, BLOCK_KEYS)
            block.start, block.tokens, block.keys = start, count, keys + at.value * block.key_stride
            block.values, block.value_stride = values + at.value * value_stride, value_stride
            block.span = first_span.value + _span_at(e, span_keys.value, at.value + count)[0]
            block.during_scores.request(e, block.values, value_stride, count, call.value_dim)
            following = block.keys + count * block.key_stride
            block.during_values.request(e, following, block.key_stride, BLOCK_KEYS, call.head_dim)
            next_key = e.variable(FAR)
            with e.loop(group.size) as index:
                panel, reaches = group.panels[index], group.reaches[index * call.layer_count]
                with _layers_within(e, call, item, panel, reaches, block) as (layer, reach):
                    with e.when(panel.is_packed == 0):
                        _pack(e, call, item, panel, block.during_scores)
                    around(block, partial(e.call, call.score_block, call, item, panel, layer, reach, block))
                    with e.when(block.count > 0):
                        yield panel, block
                next_key.value = e.minimum(next_key.value, panel.next_key)
            at.value = e.maximum(next_key.value - first_key, at.value + BLOCK_KEYS) // BLOCK_KEYS * BLOCK_KEYS
        spans, span_keys.value = _span_at(e, span_keys.value, tokens)
        first_span.value += spans


@contextmanager
def _layers_within(
    e: Emitter, call: Call, item: Item, panel: Panel, reaches: Reach, block: Block
) -> Iterator[tuple[Layer, Reach]]:
    """Loop over the layers in which a panel reaches into a block, and find the next key that it may see."""
    start, stop = block.start, block.start + block.tokens
    with e.when((panel.next_key < stop) & (panel.is_pending != 0)):
        panel.next_key = e.value(FAR)
        with e.loop(call.layer_count) as index:
            reach = reaches[index]
            panel.next_key = e.minimum(panel.next_key, e.where(reach.any_high > stop, reach.any_low, FAR))
            with e.when((reach.any_high > start) & (reach.any_low < stop)):
                yield item.layers(call)[index], reach


def _span_at(e: Emitter, span_keys: Value, tokens: Value) -> tuple[Value, Value]:
    """Return how many spans begin within ``tokens`` keys that follow ``span_keys`` of a span, and the keys of the last.

    A span has as many whole blocks as fit. Hidden keys count, so the spans of a row do not depend on other rows.
    """
    fits, last = span_keys + tokens <= SPAN_KEYS, tokens - 1 - (SPAN_KEYS - span_keys) // BLOCK_KEYS * BLOCK_KEYS
    return e.where(fits, 0, last // SPAN_KEYS + 1), e.where(fits, span_keys + tokens, last % SPAN_KEYS + 1)


@subroutine
def _pack(e: Emitter, call: Call, item: Item, panel: Panel, prefetch: Prefetch) -> None:
    """Fill a panel with its queries, transposed and scaled in float64."""
    queries, scale, panel.is_packed = call.queries, e.splat(call.scale), 1
    is_exact = call.scale.astype(e.scalar).astype(F64) == call.scale  # then a narrow product has the same bits
    factor = e.where(is_exact, call.scale.astype(e.scalar), 1)
    with e.when(prefetch.rows <= 0):
        following = queries.row(item.batch, item.head, panel.first_row + panel.rows)
        prefetch.request(e, following, queries.row_stride, 2 * e.tile.rows, call.head_dim)
    with e.loop(panel.vectors) as v:
        packed, first = e.at(panel.queries, 0, v), queries.row(item.batch, item.head, panel.first_row + v * e.lanes)
        to_lanes(e, packed, first, queries.row_stride, panel.rows - v * e.lanes, e.itemsize, call.head_dim, factor)
        with e.when(~is_exact), e.loop(call.head_dim) as d:
            e.store((e.load(packed, d, 0).astype(F64) * scale).astype(e.scalar), packed, d, 0)
