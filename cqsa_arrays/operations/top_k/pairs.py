"""Compiled code for the scores of single queries. Lanes are coordinates here, so none of them stays empty."""

from __future__ import annotations

from ...kernels.cpu.emitter import Emitter
from ...kernels.cpu.records import Block, Item, Layer, Panel, Reach
from ...kernels.cpu.visible import find_visible, hide
from ...system.ir_builder import I32, Value
from .candidates import SearchCall

# Lanes sum so many coordinates from zero, which bounds the rounding error of long vectors.
LANE_SEGMENT_DIM = 1024
# Keys are read one after the other: memory delivers one stream faster than several.
MIN_BYTES_AHEAD = 8192


def _lane_sums(e: Emitter, call: SearchCall, query: Value, key: Value, later_key: Value, kind: str) -> Value:
    """Return a vector that adds up to a product or squared distance, and prefetch. D is at least a vector."""
    dim, factors = call.head_dim, call.coordinate_factors

    def operands(first: Value) -> tuple[Value, Value]:
        e.prefetch(later_key + first * e.itemsize, level=2)
        q, k, factor = ((x + first * e.itemsize).load(e.vector) for x in (query, key, factors))
        return (q * factor, k) if kind == "product" else (difference := (k - q) * factor, difference)

    a, b = operands(rest := dim - e.lanes)
    overlap = e.below(-dim % e.lanes)  # of the last vector with the one before
    total, earlier = e.variable(e.where(overlap, 0, a * b)), e.variable(-0.0, e.vector)
    with e.range(0, rest, LANE_SEGMENT_DIM) as start:
        with e.when(start > 0):
            earlier.value, total.value = earlier.value + total.value, 0
        with e.loop(e.minimum(start + LANE_SEGMENT_DIM, rest), e.lanes, start) as first:
            total.value = e.fma(*operands(first), total.value)
    return earlier.value + total.value


def _score(e: Emitter, total: Value, kind: str) -> Value:
    return total if kind == "product" else -(e.intrinsic("sqrt", total) if kind == "laplacian" else total)


def pair_score(e: Emitter, call: SearchCall, query: Value, key: Value, next_key: Value, kind: str) -> Value:
    """Return the score of one pair. ``kind`` is "product", "gaussian" or "laplacian"."""
    total, width = _lane_sums(e, call, query, key, next_key, kind), e.lanes
    while width := width // 2:
        total += e.shuffled(total, total, [lane ^ width for lane in range(e.lanes)])
    return _score(e, Value(e, e.build.extract_element(total, I32(0))), kind)


def key_scores(e: Emitter, call: SearchCall, query: Value, block: Block, first: Value, kind: str) -> Value:
    """Return the same for a vector of the keys of a block, from ``first`` on."""
    sums, size, stride = e.stack(e.vector, e.lanes), e.lanes * e.itemsize, block.key_stride
    with e.loop(e.lanes) as lane:
        key = block.keys + e.minimum(first + lane, block.tokens - 1) * stride
        (sums + lane * size).store(_lane_sums(e, call, query, key, key + e.maximum(stride, MIN_BYTES_AHEAD), kind))
    return _score(e, e.sums([(sums + lane * size).load(e.vector) for lane in range(e.lanes)]), kind)


def score_rows(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, layer: Layer, reach: Reach, block: Block, kind: str
) -> None:
    """What ``scores.score_block`` does, row by row, for a mask of intervals. It sets no maxima."""
    find_visible(e, call, item, panel, layer, reach, block, has_booleans=False, has_bias=False)
    with e.range(0, block.count, e.lanes) as first, e.loop(panel.rows) as row:
        query, out = call.queries.row(item.batch, item.head, panel.first_row + row), e.at(block.scores, first)
        scores = key_scores(e, call, query, block, block.offset + first, kind)
        for lane in range(e.lanes):
            e.at(out + row * e.itemsize, lane).store(Value(e, e.build.extract_element(scores, I32(lane))))
    with e.when((block.count > 0) & (block.is_masked != 0)):
        hide(e, block)
