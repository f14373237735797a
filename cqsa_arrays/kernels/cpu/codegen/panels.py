"""Emits the loops that all reductions share: over the panels of a work item, and over the key blocks that they see."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from ....scoring.masking.base import FAR
from ....system.ir_builder import F64, Value, subroutine
from ..tiles import BLOCK_KEYS, GROUP_PANELS, PART_KEYS, SPAN_KEYS
from .emitter import Emitter
from .folding import vector_rows
from .records import CacheBlock, Item, KernelCall, Layer, Panel, Prefetch, Reach, key_blocks
from .transpose_ir import to_lanes
from .visible import cut_panel

# The workspace that a thread needs for each layer of the mask.
LAYER_BYTES = GROUP_PANELS * Reach.layout.size
Around = Callable[[CacheBlock, Callable[[], object]], None]


def _just_score(block: CacheBlock, score: Callable[[], object]) -> None:
    score()


class PanelGroup(NamedTuple):
    """``size`` panels that share a pass over the keys, and their ``reaches`` (panels, layers)."""

    panels: Panel
    size: Value
    reaches: Reach


@contextmanager
def groups(
    e: Emitter, call: KernelCall, item: Item, workspace: Value, scratch: Value, panel_bytes: Value
) -> Iterator[PanelGroup]:
    """Emit a loop over the rows of an item, and yield them as groups of panels.

    A group has at most ``call.max_panels`` panels. That is the whole item, unless the mask cuts panels short. Each
    panel gets ``panel_bytes`` of the ``scratch``, which begin with its queries. The ``workspace`` gets the reaches: the
    range of keys that each panel sees in each layer of the mask.
    """
    panels = Panel.on_stack(e, GROUP_PANELS)
    reaches = Reach(workspace)
    row = e.variable(item.first_row)
    with e.repeat(lambda: row.value < item.stop_row):
        size = e.variable(0)
        with e.repeat(lambda: (row.value < item.stop_row) & (size.value < call.max_panels)):
            panel = panels[size.value]
            max_rows = e.minimum(item.stop_row - row.value, e.tile.rows)
            rows = cut_panel(e, call, item.layers(call), reaches[size.value * call.layer_count], row.value, max_rows)
            first_row = row.value
            vectors = (rows + (e.lanes - 1)) // e.lanes
            panel.first_row = first_row
            panel.rows = rows
            panel.vectors = vectors
            panel.queries = scratch + size.value * panel_bytes
            panel.is_packed = 0
            panel.is_pending = 1
            panel.span = -1  # it has seen no key yet
            panel.has_totals = 0
            row.value += rows
            size.value += 1
        yield PanelGroup(panels, size.value, reaches)


@contextmanager
def scored_blocks(
    e: Emitter, call: KernelCall, item: Item, group: PanelGroup, scores: Value, around: Around = _just_score
) -> Iterator[tuple[Panel, CacheBlock]]:
    """Emit a loop that yields (panel, scored block) for each layer in which a pending panel sees a key of a block.

    ``scores`` is a panel array of ``BLOCK_KEYS`` keys. Blocks are the outer loop, so that their keys and values stay in
    the first-level cache while all panels use them. Blocks that no panel sees are skipped.

    ``around`` gets each block and a function that emits its scoring. It may call that function or emit other code.
    """
    block = CacheBlock.on_stack(e)
    # Spans continue across key blocks: the span in which the current key block begins, and the keys already in it.
    first_span = e.variable(0)
    span_keys = e.variable(0)
    maxima = e.stack(e.vector, e.tile.vectors)
    block.scores = scores
    block.maxima = maxima
    block.bits = e.stack(e.words, e.tile.vectors * BLOCK_KEYS // PART_KEYS)
    # ``next_key`` is the next key that a panel may see. FAR lies beyond all keys.
    with e.loop(group.size) as index:
        group.panels[index].next_key = e.where(group.panels[index].is_pending != 0, 0, FAR)
    with key_blocks(e, call, item, block) as (first_key, tokens, keys, values):
        position = e.variable(0)
        value_stride = block.value_stride
        with e.repeat(lambda: position.value < tokens):
            start = first_key + position.value
            count = e.minimum(tokens - position.value, BLOCK_KEYS)
            block_keys = keys + position.value * block.key_stride
            block.start = start
            block.tokens = count
            block.keys = block_keys
            block.values = values + position.value * value_stride
            block.value_stride = value_stride
            span_before = first_span.value
            new_spans, _ = _span_at(e, span_keys.value, position.value + count)
            block.span = span_before + new_spans
            _request_prefetches(e, call, block)
            next_key = e.variable(FAR)
            with e.loop(group.size) as index:
                panel = group.panels[index]
                reaches = group.reaches[index * call.layer_count]
                with _layers_within(e, call, item, panel, reaches, block) as (layer, reach):
                    with e.when(panel.is_packed == 0):  # queries are packed at their first use
                        _pack(e, call, item, panel, block.during_scores)
                    around(block, partial(e.call, call.score_block, call, item, panel, layer, reach, block))
                    with e.when(block.count > 0):  # scoring may find that no key is visible
                        yield panel, block
                next_key.value = e.minimum(next_key.value, panel.next_key)
            # Go to the next block in which any panel may see a key.
            next_position = e.maximum(next_key.value - first_key, position.value + BLOCK_KEYS)
            position.value = next_position // BLOCK_KEYS * BLOCK_KEYS
        spans, span_keys.value = _span_at(e, span_keys.value, tokens)
        first_span.value += spans


def _request_prefetches(e: Emitter, call: KernelCall, block: CacheBlock) -> None:
    """Emit code that prefetches a block's values while it is scored, and the next block's keys while they are added.

    Without values, the next keys are prefetched while the block is scored.
    """
    next_keys = block.keys + block.tokens * block.key_stride
    block.during_values.request(e, next_keys, block.key_stride, BLOCK_KEYS, call.head_dim)
    with e.either(call.value_dim != 0) as (with_values, without_values):
        with with_values:
            block.during_scores.request(e, block.values, block.value_stride, block.tokens, call.value_dim)
        with without_values:
            block.during_scores.request(e, next_keys, block.key_stride, BLOCK_KEYS, call.head_dim)


@contextmanager
def _layers_within(
    e: Emitter, call: KernelCall, item: Item, panel: Panel, reaches: Reach, block: CacheBlock
) -> Iterator[tuple[Layer, Reach]]:
    """Emit a loop over the layers in which a panel reaches into a block. It also updates ``panel.next_key``."""
    start, stop = block.start, block.start + block.tokens
    with e.when((panel.next_key < stop) & (panel.is_pending != 0)):
        panel.next_key = e.value(FAR)
        with e.loop(call.layer_count) as index:
            reach = reaches[index]
            panel.next_key = e.minimum(panel.next_key, e.where(reach.any_high > stop, reach.any_low, FAR))
            with e.when((reach.any_high > start) & (reach.any_low < stop)):
                yield item.layers(call)[index], reach


def _span_at(e: Emitter, span_keys: Value, tokens: Value) -> tuple[Value, Value]:
    """Emit the position after ``tokens`` further keys, when the current span already has ``span_keys`` keys.

    The result is (number of spans that begin, keys in the last span). A span has as many whole blocks as fit. Hidden
    keys count, so the spans of a row do not depend on other rows.
    """
    fits = span_keys + tokens <= SPAN_KEYS
    # The index of the last key, counted from the end of the current span.
    last = tokens - 1 - (SPAN_KEYS - span_keys) // BLOCK_KEYS * BLOCK_KEYS
    new_spans = e.where(fits, 0, last // SPAN_KEYS + 1)
    return new_spans, e.where(fits, span_keys + tokens, last % SPAN_KEYS + 1)


@subroutine
def _pack(e: Emitter, call: KernelCall, item: Item, panel: Panel, prefetch: Prefetch) -> None:
    """Emit code that fills a panel with its queries, transposed, and scaled in float64."""
    queries = call.queries
    scale = e.splat(call.scale)
    panel.is_packed = 1
    # If the dtype holds the scale exactly, a product in that dtype has the same bits as one in float64.
    is_exact = call.scale.astype(e.scalar).astype(F64) == call.scale
    factor = e.where(is_exact, call.scale.astype(e.scalar), 1)
    with e.when(prefetch.rows <= 0):
        own = vector_rows(e, call, item, queries, panel, e.value(0))
        prefetch.request(e, own.at(e, panel.rows), own.stride, 2 * e.tile.rows, call.head_dim)
    with e.loop(panel.vectors) as v:
        packed = e.at(panel.queries, 0, v)
        to_lanes(e, packed, vector_rows(e, call, item, queries, panel, v), e.itemsize, call.head_dim, factor)
        with e.when(~is_exact), e.loop(call.head_dim) as d:
            e.store((e.load(packed, d, 0).astype(F64) * scale).astype(e.scalar), packed, d, 0)
