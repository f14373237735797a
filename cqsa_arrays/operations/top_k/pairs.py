"""Compiled code for the scores of single queries. Lanes are coordinates here, so none of them stays empty."""

from __future__ import annotations

from ...kernels.cpu.codegen.emitter import Emitter
from ...kernels.cpu.codegen.folding import row_of
from ...kernels.cpu.codegen.records import CacheBlock, Item, Layer, Panel, Reach
from ...kernels.cpu.codegen.visible import apply_mask, find_visible
from ...system.ir_builder import I32, Value
from .candidates import SearchCall

# Each run of this many coordinates is summed from zero, which bounds the rounding error of long vectors.
LANE_SEGMENT_DIM = 1024
# Prefetch at least this far ahead. Keys are read one after the other: memory delivers one stream faster than several.
MIN_BYTES_AHEAD = 8192


def _lane_sums(e: Emitter, call: SearchCall, query: Value, key: Value, later_key: Value, kind: str) -> Value:
    """Return a vector whose lanes add up to a product or squared distance, and prefetch ``later_key``.

    A long running sum loses digits. So ``run_sum`` starts from zero every ``LANE_SEGMENT_DIM`` coordinates, and
    ``earlier_runs`` adds up the finished runs. D must be at least the length of a vector.
    """
    dim = call.head_dim
    factors = call.coordinate_factors

    def operands(first: Value) -> tuple[Value, Value]:
        e.prefetch(later_key + first * e.itemsize, level=2)
        q, k, factor = ((x + first * e.itemsize).load(e.vector) for x in (query, key, factors))
        if kind == "product":
            return q * factor, k
        difference = (k - q) * factor
        return difference, difference

    # Begin with the last vector of coordinates, without the lanes that it shares with the vector before it.
    last_vector = dim - e.lanes
    a, b = operands(last_vector)
    overlap = e.below(-dim % e.lanes)
    run_sum = e.variable(e.where(overlap, 0, a * b))
    earlier_runs = e.variable(-0.0, e.vector)  # adding -0 changes no bit
    with e.range(0, last_vector, LANE_SEGMENT_DIM) as start:
        with e.when(start > 0):
            earlier_runs.value += run_sum.value
            run_sum.value = 0
        with e.loop(e.minimum(start + LANE_SEGMENT_DIM, last_vector), e.lanes, start) as first:
            run_sum.value = e.fma(*operands(first), run_sum.value)
    return earlier_runs.value + run_sum.value


def _score(e: Emitter, total: Value, kind: str) -> Value:
    """Turn a product or squared distance into the score."""
    if kind == "product":
        return total
    return -e.intrinsic("sqrt", total) if kind == "laplacian" else -total


def pair_score(e: Emitter, call: SearchCall, query: Value, key: Value, next_key: Value, kind: str) -> Value:
    """Return the score of one pair. ``kind`` is "product", "gaussian" or "laplacian"."""
    total = _lane_sums(e, call, query, key, next_key, kind)
    width = e.lanes // 2
    while width:  # add the lanes in a tree
        total += e.shuffled(total, total, [lane ^ width for lane in range(e.lanes)])
        width //= 2
    return _score(e, Value(e, e.build.extract_element(total, I32(0))), kind)


def key_scores(e: Emitter, call: SearchCall, query: Value, block: CacheBlock, first: Value, kind: str) -> Value:
    """Return a vector with the scores of one query for the keys of a block from ``first`` on."""
    sums = e.stack(e.vector, e.lanes)
    size = e.lanes * e.itemsize
    stride = block.key_stride
    with e.loop(e.lanes) as lane:
        key = block.keys + e.minimum(first + lane, block.tokens - 1) * stride
        (sums + lane * size).store(_lane_sums(e, call, query, key, key + e.maximum(stride, MIN_BYTES_AHEAD), kind))
    return _score(e, e.sums([(sums + lane * size).load(e.vector) for lane in range(e.lanes)]), kind)


def score_rows(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, layer: Layer, reach: Reach, block: CacheBlock, kind: str
) -> None:
    """Do what ``scores.score_block`` does, but row by row, and only for a mask of intervals. It sets no maxima."""
    find_visible(e, call, item, panel, layer, reach, block, has_booleans=False, has_bias=False)
    with e.range(0, block.count, e.lanes) as first, e.loop(panel.rows) as row:
        query = row_of(e, call, item, call.queries, panel.first_row + row)
        out = e.at(block.scores, first)
        scores = key_scores(e, call, query, block, block.offset + first, kind)
        for lane in range(e.lanes):
            e.at(out + row * e.itemsize, lane).store(Value(e, e.build.extract_element(scores, I32(lane))))
    with e.when((block.count > 0) & (block.is_masked != 0)):
        apply_mask(e, block)
