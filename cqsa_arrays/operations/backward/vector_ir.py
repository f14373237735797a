"""The gradients of a work item as vector code. The scores are those of the forward kernel, bit for bit.

For a panel of R queries and a cache block of keys:

    dP (keys, R)  = V @ dO^T                 lanes are queries
    P, dS         = exp(S - m) / l,  P * (dP - delta) * slope
    dQ^T (D, R)  += K^T @ dS
    dV (keys, Dv) += P @ dO                  lanes are coordinates
    dK (keys, D) += dS @ Q

Under a distance, differences of coordinates take the place of K and Q. The last three products read copies in which
NaN and infinities are 0, so that hidden pairs add exactly 0; visible ones have passed them on to P or dS by then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from llvmlite import ir

from ...kernels.cpu.emitter import Emitter
from ...kernels.cpu.formula import Steps, formula
from ...kernels.cpu.key_sums import KeySumsCall, OrderedItem, clear, statistics_of, weights_of
from ...kernels.cpu.records import Block, Item, Keys, Panel, Strided
from ...kernels.cpu.tiles import SEGMENT_DIM
from ...kernels.cpu.transpose_ir import gather, scatter, to_lanes, to_rows
from ...kernels.cpu.vector_ir import all_products, multiply_tile, tile_scalars
from ...kernels.cpu.work_queue import Work
from ...system.ir_builder import F64, POINTER, Field, Value, subroutine
from .workspace import Scratch

# The rows of ``Scratch.numbers``.
M, FACTOR, DELTA = range(3)


class GradientCall(KeySumsCall):
    """With ``dq``, it adds to that and writes ``delta``. Without, it reads ``delta``."""

    grad_output, acc, delta, dq = (Field(Strided) for _ in range(4))
    # The factor of each coordinate of dq and dk, and ``apply_slopes`` with its parameters unless the slope is constant.
    scales, apply_slopes, slope_parameters = Field(POINTER), Field(POINTER), Field(POINTER)


def _layout(e: Emitter, call: GradientCall) -> Scratch:
    return Scratch(e.tile.rows, e.itemsize, call.head_dim, call.value_dim)


def gradient_panels(e: Emitter, call: GradientCall, work: Work, squares: bool) -> None:
    """Compute one work item; ``squares``: of a score of the squared distance."""
    ordered, layout, scratch, has_dq = OrderedItem(e, call, work), _layout(e, call), work.scratch, call.dq.data.is_set
    keys, dk, dv, dscores = (scratch + at for at in (layout.keys, layout.dk, layout.dv, layout.dscores))

    def begin(block: Block) -> None:
        _copy_finite(e, keys, layout.q_stride, block.keys, block.key_stride, block.tokens, call.head_dim)
        with e.when(call.sums.is_set):
            clear(e, dk, block.tokens * layout.q_stride)
            clear(e, dv, block.tokens * layout.v_stride)

    def add(target: Keys) -> None:
        _add_rows(e, call, target.keys, dk, layout.q_stride, target.tokens, call.head_dim, scaled=True)
        _add_rows(e, call, target.values, dv, layout.v_stride, target.tokens, call.value_dim, scaled=False)

    with ordered.groups(scratch + layout.panels, e.value(layout.panel_bytes)) as group:
        with ordered.blocks(group, begin, add) as (panel, block):
            with e.when(panel.span != block.span):
                with e.either(panel.span < 0) as (first, later):
                    with first:
                        _begin_panel(e, call, ordered.item, panel)
                    with later:
                        _merge_span(e, call, panel)
                panel.span = block.span
            memory, count, at = panel.queries, block.count, block.offset * layout.q_stride
            for width in e.widths(panel.vectors):
                _value_products(e, block, memory + layout.grad, dscores, call.value_dim, width=width)
            _score_gradients(e, block, panel.vectors, memory + layout.numbers, dscores)
            with e.when(call.apply_slopes.is_set):
                e.call(call.apply_slopes, call, ordered.item, panel, block)
            with e.when(call.sums.is_set):
                for pairs, rows, sums, stride, dim, of_differences in (
                    (scratch, layout.grad_rows, dv, layout.v_stride, call.value_dim, False),
                    (dscores, layout.q_rows, dk, layout.q_stride, call.head_dim, squares),
                ):
                    arrays = pairs, memory + rows, sums + block.offset * stride, keys + at
                    _key_products(e, *arrays, stride, count, panel.rows, dim, squares=of_differences)
            with e.when(has_dq):
                for width in e.widths(panel.vectors):
                    _query_products(e, call, memory, keys + at, dscores, count, width=width, squares=squares)
        with e.loop(group.size) as index, e.when(has_dq & (group.panels[index].span >= 0)):
            _finish(e, call, ordered.item, group.panels[index])


def apply_slopes(
    e: Emitter, call: GradientCall, item: Item, panel: Panel, block: Block, steps: Steps, squares: bool
) -> None:
    """Multiply dS by the derivative ``steps`` of the score, at products or distances that are computed again."""
    layout, scratch, keys = _layout(e, call), block.scores, block.keys + block.offset * block.key_stride
    block.scores = bases = scratch + layout.slopes
    all_products(e, call, block, panel.queries, keys, panel.vectors, squares=squares)
    block.scores, query, first_key = scratch, call.query_start + panel.first_row, block.start + block.offset
    with e.loop(panel.vectors) as v:
        slope = formula(e, steps, call.slope_parameters, call.first_head + item.head, query + v * e.lanes)
        with e.loop(block.count) as key:
            gradient = (place := e.at(scratch + layout.dscores, key, v)).load(e.vector)
            place.store(e.where(gradient == 0, 0, gradient * slope(e.load(bases, key, v), first_key + key)))


@subroutine
def _begin_panel(e: Emitter, call: GradientCall, item: Item, panel: Panel) -> None:
    """Fill the scratch of a panel."""
    layout, memory, value_dim = _layout(e, call), panel.queries, call.value_dim
    with e.loop(panel.vectors) as v:
        at, count = (item.batch, item.head, panel.first_row + v * e.lanes), panel.rows - v * e.lanes
        grad, acc = e.at(memory + layout.grad, 0, v), e.at(memory + layout.grad_rows, 0, v)  # the rows come later
        to_lanes(e, grad, call.grad_output.row(*at), call.grad_output.row_stride, count, e.itemsize, value_dim)
        m, normalizer = statistics_of(e, call, item, panel, v)
        delta, factor = e.variable(0, e.vector), e.variable(e.splat(1) / normalizer)
        with e.either(call.dq.data.is_set) as (computed, given):
            with computed:
                to_lanes(e, acc, call.acc.row(*at), call.acc.row_stride, count, e.itemsize, value_dim)
                total = e.variable(0, e.wide)  # its error would be the same for all keys, and not average out
                with e.loop(value_dim) as d:
                    total.value = e.fma(e.load(acc, d, 0).astype(F64), e.load(grad, d, 0).astype(F64), total.value)
                delta.value = (total.value / normalizer.astype(F64)).astype(e.scalar)
                delta.value = e.where((m == -np.inf) & (normalizer == normalizer), 0, delta.value)
                scatter(e, delta.value, call.delta.row(*at), call.delta.row_stride, count)
            with given:
                delta.value = gather(e, call.delta.row(*at), call.delta.row_stride, count)
        with e.loop(value_dim) as d:  # the weights carry a NaN of grad_output to dv
            factor.value += e.load(grad, d, 0) * 0
        for index, numbers in ((M, m), (FACTOR, factor.value), (DELTA, delta.value)):
            e.store(numbers, memory + layout.numbers, index, v)
    with e.when(call.dq.data.is_set):
        clear(e, memory + layout.dq, layout.q_rows - layout.dq)
    with e.when(call.sums.is_set):
        for array, rows, stride, dim in (
            (call.queries, layout.q_rows, layout.q_stride, call.head_dim),
            (call.grad_output, layout.grad_rows, layout.v_stride, value_dim),
        ):
            first = array.row(item.batch, item.head, panel.first_row)
            _copy_finite(e, memory + rows, stride, first, array.row_stride, panel.rows, dim)


@subroutine
def _merge_span(e: Emitter, call: GradientCall, panel: Panel) -> None:
    """Move dq of a span of keys to its totals in float64."""
    layout = _layout(e, call)
    dq, totals = panel.queries + layout.dq, panel.queries + layout.totals
    with e.when(call.dq.data.is_set), e.loop(call.head_dim) as d:
        for v in range(e.tile.vectors):
            e.store(e.load(totals, d, v, e.wide) + e.load(dq, d, v).astype(F64), totals, d, v)
            e.store(e.splat(0), dq, d, v)


@subroutine
def _finish(e: Emitter, call: GradientCall, item: Item, panel: Panel) -> None:
    """Add the totals of a panel to dq."""
    _merge_span(e, call, panel)
    layout, memory = _layout(e, call), panel.queries
    with e.loop(panel.vectors) as v:
        rows = call.dq.row(item.batch, item.head, panel.first_row + v * e.lanes), call.dq.row_stride
        dq, count = e.at(memory + layout.dq, 0, v), panel.rows - v * e.lanes
        m, delta = (e.load(memory + layout.numbers, index, v) for index in (M, DELTA))
        to_lanes(e, dq, *rows, count, e.itemsize, call.head_dim)
        with e.loop(call.head_dim) as d:
            scale = (call.scales + d * 8).load(F64)
            total = e.fma(e.load(memory + layout.totals, d, v, e.wide), scale, e.load(dq, d, 0).astype(F64))
            e.store(e.where((m == -np.inf) & (delta == 0), 0, total.astype(e.scalar)), dq, d, 0)
        to_rows(e, dq, *rows, count, call.head_dim)


@subroutine
def _value_products(e: Emitter, block: Block, grad: Value, out: Value, dim: Value, *, width: int) -> None:
    count, stride, scalars = block.count, block.value_stride, tile_scalars(e, width)
    values = block.values + block.offset * stride
    with e.loop(dim, SEGMENT_DIM) as d, e.loop(count, scalars) as first:  # the rows of a segment stay in the cache
        length = e.minimum(dim - d, SEGMENT_DIM)
        pointers = e.following(values + d * e.itemsize, first, count, stride, scalars)
        tile, row = multiply_tile(e, pointers, e.itemsize, e.at(grad, d), length, width), e.at(out, first)
        with e.either(d == 0) as branches:
            for add, branch in enumerate(branches):
                with branch:
                    for j, v in np.ndindex(scalars, width):
                        e.store(e.load(row, j, v) + tile[j][v] if add else tile[j][v], row, j, v)


def _tile_keys(e: Emitter) -> int:
    """Keys of a register tile whose lanes are coordinates. It has two vectors, because D is mostly a power of 2."""
    return e.tile.keys * e.tile.vectors // 2


@subroutine
def _score_gradients(e: Emitter, block: Block, vectors: Value, numbers: Value, dscores: Value) -> None:
    """Turn the scores into P, and dP into dS. Zeros follow them, for the last register tile."""
    with e.loop(vectors) as v:
        m, factor, delta = (e.load(numbers, index, v) for index in (M, FACTOR, DELTA))
        weights, gradients = e.at(block.scores, 0, v), e.at(dscores, 0, v)
        for key, weight, is_hidden in weights_of(e, block, v, m, factor):
            e.store(e.where(is_hidden, 0, weight), weights, key, 0)
            e.store(e.where(is_hidden, 0, weight * (e.load(gradients, key, 0) - delta)), gradients, key, 0)
    for array in (block.scores, dscores):
        clear(e, e.at(array, block.count), (_tile_keys(e) - 1) * e.tile.rows * e.itemsize)


def _add_tile(
    e: Emitter, shape: tuple[int, int], count: Value, scalars: tuple[Value, Value | int, int],
    vectors: tuple[Value, Value | int], out: tuple[Value, Value | int], factors: Callable[..., tuple[Value, Value]],
) -> None:  # fmt: skip
    """Add to ``out[j][v]`` the sum over i < count of the product of ``factors(scalars[i][j], vectors[i][v], j, v)``.

    Each array is a pointer with its strides.
    """
    size, sums = e.lanes * e.itemsize, {at: e.variable(0, e.vector) for at in np.ndindex(shape)}
    with e.loop(count) as i:
        first_scalar, first_vector = scalars[0] + i * scalars[1], vectors[0] + i * vectors[1]
        rows = [(first_vector + v * size).load(e.vector) for v in range(shape[1])]
        for j in range(shape[0]):
            scalar = e.splat((first_scalar + j * scalars[2]).load(e.scalar))
            for v, row in enumerate(rows):
                sums[j, v].value = e.fma(*factors(scalar, row, j, v), sums[j, v].value)
    for (j, v), total in sums.items():
        place = out[0] + out[1] * j + v * size
        place.store(place.load(e.vector) + total.value)


@subroutine
def _query_products(
    e: Emitter,
    call: GradientCall,
    panel: Value,
    keys: Value,
    dscores: Value,
    count: Value,
    *,
    width: int,
    squares: bool,
) -> None:
    layout, row_bytes = _layout(e, call), e.tile.rows * e.itemsize
    with e.loop(call.head_dim, e.tile.keys) as d:

        def factors(key: Value, gradient: Value, j: int, v: int) -> tuple[Value, Value]:
            return e.load(e.at(panel, d), j, v) - key if squares else key, gradient

        scalars, out = (keys + d * e.itemsize, layout.q_stride, e.itemsize), (e.at(panel + layout.dq, d), row_bytes)
        _add_tile(e, (e.tile.keys, width), count, scalars, (dscores, row_bytes), out, factors)


@subroutine
def _key_products(
    e: Emitter, pairs: Value, rows: Value, sums: Value, keys: Value, stride: Value, count: Value, queries: Value,
    dim: Value, *, squares: bool,
) -> None:  # fmt: skip
    """Add ``pairs @ rows`` to ``sums``. These two and ``keys`` have the same ``stride``."""

    def factors(pair: Value, row: Value, j: int, v: int) -> tuple[Value, Value]:
        return pair, e.load(keys + at + stride * j, 0, v) - row if squares else row

    with e.loop(dim, SEGMENT_DIM) as first, e.loop(count, _tile_keys(e)) as key:
        length = e.minimum(dim - first, SEGMENT_DIM)
        paired = first + ((length + (e.lanes - 1)) & -(2 * e.lanes))
        scalars = e.at(pairs, key), e.itemsize, e.tile.rows * e.itemsize
        for start, stop, width in ((first, paired, 2), (paired, first + length, 1)):
            with e.range(start, stop, width * e.lanes) as d:
                at, vectors = key * stride + d * e.itemsize, (rows + d * e.itemsize, stride)
                _add_tile(e, (_tile_keys(e), width), queries, scalars, vectors, (sums + at, stride), factors)


def _coordinates(e: Emitter, dim: Value) -> Iterator[tuple[Value, ir.Type, ir.Type]]:
    """Loop over whole vectors, then over scalars: yield the coordinate, the type, and the same in float64."""
    with e.range(0, whole := dim & -e.lanes, e.lanes) as d:
        yield d, e.vector, e.wide
    with e.range(whole, dim) as d:
        yield d, e.scalar, F64


@subroutine
def _copy_finite(
    e: Emitter, out: Value, stride: Value, rows: Value, row_stride: Value, count: Value, dim: Value
) -> None:
    with e.loop(count) as i:
        source, target = rows + i * row_stride, out + i * stride
        (target + ((dim - 1) & -e.lanes) * e.itemsize).store(e.splat(0))
        for d, kind, _ in _coordinates(e, dim):
            x = (source + d * e.itemsize).load(kind)
            (target + d * e.itemsize).store(e.where(x - x == 0, x, 0))


@subroutine
def _add_rows(
    e: Emitter, call: GradientCall, out: Strided, rows: Value, stride: Value, count: Value, dim: Value, *, scaled: bool
) -> None:
    scales = call.scales
    for is_wide in (0, 1) if e.itemsize < 8 else (1,):
        with e.when(call.is_wide == is_wide), e.loop(count) as i:
            source, target = rows + i * stride, out.data + i * out.row_stride
            for d, kind, wide in _coordinates(e, dim):
                x, place = (source + d * e.itemsize).load(kind), target + d * (8 if is_wide else 4)
                x = (x.astype(F64) * (scales + d * 8).load(wide) if scaled else x).astype(F64 if is_wide else e.scalar)
                place.store(place.load(x.type) + x)
