"""Compiled code that rules out far keys by dot products, which take half the time of distances.

With a centre c and the factors f of the coordinates, let A = |f (q - c)|^2, B = |f (k - c)|^2 and w = 2 f^2 (q - c).
Minus the squared distance is then ``w . k - B - (A + w . c)``: a product, a term of the key and a term of the query.
Both terms are lowered by the worst case of all rounding errors, so no key is ruled out wrongly. A term that might
overflow becomes NaN, which rules out nothing. Keys that remain are candidates with that upper bound. Those that
later keys have not ruled out get their distance from differences of coordinates.
"""

from __future__ import annotations

import numpy as np

from ...kernels.cpu.codegen.emitter import Emitter
from ...kernels.cpu.codegen.folding import row_of, vector_rows
from ...kernels.cpu.codegen.records import CacheBlock, Item, KernelCall, Panel
from ...kernels.cpu.codegen.transpose_ir import to_lanes
from ...kernels.cpu.tiles import SEGMENT_DIM
from ...system.ir_builder import Value
from .candidates import PanelRows, SearchCall
from .pairs import LANE_SEGMENT_DIM, key_scores


def relative_error(e: Emitter, call: KernelCall) -> Value:
    """Return the error bound of docs/design/top-k.md, relative to the magnitude of what a term adds up."""
    longest_sum = max(SEGMENT_DIM, LANE_SEGMENT_DIM // e.lanes) + call.head_dim // SEGMENT_DIM + e.lanes
    return (e.minimum(call.head_dim, longest_sum) + 8).astype(e.scalar) * (3 * float(np.finfo(e.tile.dtype).eps))


def _error(e: Emitter, call: KernelCall, magnitude: Value) -> Value:
    """Return the error bound of a term of this ``magnitude``, or NaN if the term might overflow."""
    info = np.finfo(e.tile.dtype)
    error = (magnitude + float(info.tiny / info.eps)) * relative_error(e, call)
    return e.where(magnitude < float(info.max) / 16, error, np.nan)


def lower_bound(e: Emitter, call: KernelCall, upper: Value, query_error: Value) -> Value:
    """Return a lower bound of minus the squared distance, for all keys whose upper bound is at least ``upper``."""
    return (upper - 7 * query_error) * (1 + 5 * relative_error(e, call))


def choose_centre(e: Emitter, call: KernelCall, item: Item, centre: Value) -> None:
    """Set each coordinate to the median of three queries. The centre affects only the speed."""
    rows = item.first_row, (item.first_row + item.stop_row) >> 1, item.stop_row - 1
    queries = [row_of(e, call, item, call.queries, row) for row in rows]
    with e.loop(call.head_dim * e.itemsize, e.itemsize) as offset:
        a, b, c = ((query + offset).load(e.scalar) for query in queries)
        median = e.clip(c, e.minimum(a, b), e.maximum(a, b))
        (centre + offset).store(e.where(median - median == 0, median, 0))  # 0 unless it is finite


def pack_queries(e: Emitter, call: SearchCall, item: Item, panel: Panel, centre: Value, rows: PanelRows) -> None:
    """Fill a panel with w in place of its queries, and set their terms and errors."""
    panel.is_packed = 1  # keeps ``scored_blocks`` from packing the plain queries
    with e.loop(panel.vectors) as v:
        packed = e.at(panel.queries, 0, v)
        to_lanes(e, packed, vector_rows(e, call, item, call.queries, panel, v), e.itemsize, call.head_dim)
        term = e.variable(0, e.vector)  # A + w . c
        size = e.variable(0, e.vector)  # the same with absolute values
        # Each segment of coordinates is summed from zero, as ``relative_error`` assumes.
        with e.loop(call.head_dim, SEGMENT_DIM) as start:
            segment_sum = e.variable(0, e.vector)
            with e.loop(e.minimum(start + SEGMENT_DIM, call.head_dim), start=start) as d:
                c, factor = ((x + d * e.itemsize).load(e.scalar) for x in (centre, call.coordinate_factors))
                a = (e.load(packed, d, 0) - c) * factor
                w = a * (2 * factor)
                e.store(w, packed, d, 0)
                segment_sum.value += e.fma(a, a, w * c)
                size.value += e.fma(a, a, e.intrinsic("fabs", w * c))
            term.value += segment_sum.value
        error = _error(e, call, size.value)
        e.store(error, rows.errors, 0, v)
        e.store(term.value - error, rows.terms, 0, v)


def set_key_terms(e: Emitter, call: SearchCall, block: CacheBlock, centre: Value, terms: Value) -> None:
    """Set the ``terms`` of all keys of a block."""
    with e.loop(block.tokens, e.lanes) as first:
        squares = -key_scores(e, call, centre, block, first, "gaussian")
        (terms + first * e.itemsize).store(squares - _error(e, call, squares))
