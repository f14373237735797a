"""Compiled code for the scores of single queries. Lanes are coordinates here, so none of them stays empty."""

from __future__ import annotations

from ...kernels.cpu.emitter import Emitter
from ...kernels.cpu.prefetch import LINE_BYTES
from ...kernels.cpu.records import Block, Item, Layer, Panel, Reach
from ...kernels.cpu.rows import KEYS_AHEAD
from ...kernels.cpu.visible import find_visible, hide
from ...system.ir_builder import I32, Value
from .records import SearchCall

# Lanes sum so many coordinates from zero, which bounds the rounding error of long vectors.
LANE_SEGMENT_DIM = 1024
# More would leave the cache before it is used.
MAX_PREFETCH_BYTES = 1 << 17


def _lane_sums(e: Emitter, call: SearchCall, query: Value, keys: list[Value], kind: str) -> list[Value]:
    """Return for each key a vector that adds up to its product or squared distance. D is at least a vector."""
    dim, factors = call.head_dim, call.coordinate_factors

    def operands(first: Value) -> list[tuple[Value, Value]]:
        q, factor, *points = ((pointer + first * e.itemsize).load(e.vector) for pointer in (query, factors, *keys))
        return [(q * factor, k) if kind == "product" else (difference := (k - q) * factor, difference) for k in points]

    overlap = e.below(-dim % e.lanes)  # of the last vector with the one before
    sums = [e.variable(e.where(overlap, 0, a * b)) for a, b in operands(dim - e.lanes)]
    earlier, rest = [e.variable(-0.0, e.vector) for _ in keys], dim - e.lanes
    with e.range(0, rest, LANE_SEGMENT_DIM) as start:
        with e.when(start > 0):
            for total, before in zip(sums, earlier, strict=True):
                before.value, total.value = before.value + total.value, 0
        with e.loop(e.minimum(start + LANE_SEGMENT_DIM, rest), e.lanes, start) as first:
            for total, (a, b) in zip(sums, operands(first), strict=True):
                total.value = e.fma(a, b, total.value)
    return [before.value + total.value for total, before in zip(sums, earlier, strict=True)]


def _score(e: Emitter, total: Value, kind: str) -> Value:
    return total if kind == "product" else -(e.intrinsic("sqrt", total) if kind == "laplacian" else total)


def pair_score(e: Emitter, call: SearchCall, query: Value, key: Value, kind: str) -> Value:
    """Return the score of one pair. ``kind`` is "product", "gaussian" or "laplacian"."""
    (total,), width = _lane_sums(e, call, query, [key], kind), e.lanes
    while width := width // 2:
        total += e.shuffled(total, total, [lane ^ width for lane in range(e.lanes)])
    return _score(e, Value(e, e.build.extract_element(total, I32(0))), kind)


def key_scores(e: Emitter, call: SearchCall, query: Value, block: Block, first: Value, kind: str) -> Value:
    """Return the same for a vector of the keys of a block, from ``first`` on."""
    keys = e.following(block.keys, first, block.tokens, block.key_stride, e.lanes)
    ahead = keys[0] + KEYS_AHEAD * block.key_stride
    with e.loop(e.minimum(e.lanes * e.itemsize * call.head_dim, MAX_PREFETCH_BYTES), 4 * LINE_BYTES) as at:
        for line in range(4):
            e.prefetch(ahead + at + line * LINE_BYTES)
    return _score(e, e.sums(_lane_sums(e, call, query, keys, kind)), kind)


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
