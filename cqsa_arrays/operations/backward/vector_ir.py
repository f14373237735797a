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
from typing import NamedTuple

import numpy as np
from llvmlite import ir

from ...kernels.cpu.codegen.emitter import Emitter
from ...kernels.cpu.codegen.folding import Rows, blended, evenly_spaced, rows_of, runs, vector_rows, vectors_of
from ...kernels.cpu.codegen.formula import KeyRange, Steps, formula, uses_rows
from ...kernels.cpu.codegen.key_sums import KeySumsCall, OrderedItem, clear, statistics_of, weights_of
from ...kernels.cpu.codegen.records import CacheBlock, Item, Keys, Panel, Strided
from ...kernels.cpu.codegen.transpose_ir import gather, scatter, to_lanes, to_rows
from ...kernels.cpu.codegen.vector_ir import all_products, multiply_tile, tile_scalars
from ...kernels.cpu.codegen.work_queue import Work
from ...kernels.cpu.tiles import SEGMENT_DIM
from ...system.ir_builder import F64, POINTER, Field, Value, subroutine
from .workspace import GradientScratch

# The rows of ``GradientScratch.numbers``.
M, FACTOR, DELTA = range(3)


class GradientCall(KeySumsCall):
    """If ``dq`` is set, the call adds to it and writes ``delta``. Otherwise it reads ``delta``."""

    grad_output, acc, delta, dq = (Field(Strided) for _ in range(4))
    scales = Field(POINTER)  # the factor of each coordinate of dq and dk, in float64
    apply_slopes = Field(POINTER)  # the function of that name; null if the slope is constant
    slope_parameters = Field(POINTER)


class _Scalars(NamedTuple):
    """The scalar operand of ``_add_tile``: element [i][j] is at ``pointer + i * term_stride + j * row_stride``."""

    pointer: Value
    term_stride: Value | int
    row_stride: int


class _Vectors(NamedTuple):
    """Rows of consecutive vectors, ``stride`` bytes apart."""

    pointer: Value
    stride: Value | int


def _layout(e: Emitter, call: GradientCall) -> GradientScratch:
    return GradientScratch(e.tile.rows, e.itemsize, call.head_dim, call.value_dim)


def gradient_panels(e: Emitter, call: GradientCall, work: Work, squares: bool) -> None:
    """Compute one work item. ``squares`` tells whether the score is a function of the squared distance."""
    ordered = OrderedItem(e, call, work)
    layout = _layout(e, call)
    scratch = work.scratch  # it begins with the scores of a block, which become P
    has_dq = call.dq.data.is_set  # likewise, ``call.sums`` is set if dk and dv are wanted
    keys, dk, dv, dscores = (scratch + offset for offset in (layout.keys, layout.dk, layout.dv, layout.dscores))

    def begin(block: CacheBlock) -> None:
        """Before the panels of a block of keys: copy the keys, and clear their dk and dv in the scratch."""
        block_keys = evenly_spaced(e, block.keys, block.key_stride, block.tokens)
        _copy_finite(e, keys, layout.q_stride, block_keys, call.head_dim)
        with e.when(call.sums.is_set):
            clear(e, dk, block.tokens * layout.q_stride)
            clear(e, dv, block.tokens * layout.v_stride)

    def add(target: Keys) -> None:
        """After them, in this item's turn: add dk and dv to the sums that all items share."""
        _add_rows(e, call, target.keys, dk, layout.q_stride, target.tokens, call.head_dim, scaled=True)
        _add_rows(e, call, target.values, dv, layout.v_stride, target.tokens, call.value_dim, scaled=False)

    with ordered.groups(scratch + layout.panels, e.value(layout.panel_bytes)) as group:
        with ordered.blocks(group, begin, add) as (panel, block):
            # dq is summed from zero for each span of keys. A panel that has seen no key yet has a negative span.
            with e.when(panel.span != block.span):
                with e.either(panel.span < 0) as (first, later):
                    with first:
                        _begin_panel(e, call, ordered.item, panel)
                    with later:
                        _merge_span(e, call, panel)
                panel.span = block.span
            memory = panel.queries  # the panel's scratch, which begins with its queries
            count = block.count
            key_offset = block.offset * layout.q_stride
            for width in e.widths(panel.vectors):  # code for each number of vectors; only one runs
                _value_products(e, block, memory + layout.grad, dscores, call.value_dim, width=width)
            _score_gradients(e, block, panel.vectors, memory + layout.numbers, dscores)
            with e.when(call.apply_slopes.is_set):
                e.call(call.apply_slopes, call, ordered.item, panel, block)
            with e.when(call.sums.is_set):
                # dV += P @ dO, and then dK += dS @ Q.
                for pairs, rows, sums, stride, dim, of_differences in (
                    (scratch, layout.grad_rows, dv, layout.v_stride, call.value_dim, False),
                    (dscores, layout.q_rows, dk, layout.q_stride, call.head_dim, squares),
                ):
                    arrays = pairs, memory + rows, sums + block.offset * stride, keys + key_offset
                    _key_products(e, *arrays, stride, count, panel.rows, dim, squares=of_differences)
            with e.when(has_dq):
                for width in e.widths(panel.vectors):
                    _query_products(e, call, memory, keys + key_offset, dscores, count, width=width, squares=squares)
        with e.loop(group.size) as index, e.when(has_dq & (group.panels[index].span >= 0)):
            _finish(e, call, ordered.item, group.panels[index])


def apply_slopes(
    e: Emitter, call: GradientCall, item: Item, panel: Panel, block: CacheBlock, steps: Steps, squares: bool
) -> None:
    """Multiply dS by the derivative ``steps`` of the score, at products or distances that are computed again."""
    layout = _layout(e, call)
    scratch = block.scores
    keys = block.keys + block.offset * block.key_stride
    # ``all_products`` writes to ``block.scores``, so point that at another array for a moment.
    bases = scratch + layout.slopes
    block.scores = bases
    all_products(e, call, block, panel.queries, keys, panel.vectors, squares=squares)
    first_key = block.start + block.offset
    block.scores = scratch
    with runs(e, call, item, panel, by_head=uses_rows(steps)) as run, vectors_of(e, run, panel) as (v, in_run):
        query = run.token - run.start + v * e.lanes  # the token that the first lane would have in this head
        key_range = KeyRange(first_key, block.count)
        slope = formula(e, steps, call.slope_parameters, call.first_head + run.head, query, key_range)
        with e.loop(block.count) as key:
            address = e.at(scratch + layout.dscores, key, v)
            gradient = address.load(e.vector)
            product = e.where(gradient == 0, 0, gradient * slope(e.load(bases, key, v), first_key + key))
            address.store(blended(e, in_run, product, gradient) if uses_rows(steps) else product)


@subroutine
def _begin_panel(e: Emitter, call: GradientCall, item: Item, panel: Panel) -> None:
    """Fill the scratch of a panel: grad_output, the numbers m, 1 / l and delta, and what dq, dk and dv need."""
    layout = _layout(e, call)
    memory = panel.queries
    value_dim = call.value_dim
    with e.loop(panel.vectors) as v:
        deltas = vector_rows(e, call, item, call.delta, panel, v)
        grad = e.at(memory + layout.grad, 0, v)
        acc = e.at(memory + layout.grad_rows, 0, v)  # borrows this array, which is filled later
        to_lanes(e, grad, vector_rows(e, call, item, call.grad_output, panel, v), e.itemsize, value_dim)
        m, normalizer = statistics_of(e, call, item, panel, v)
        delta = e.variable(0, e.vector)
        factor = e.variable(e.splat(1) / normalizer)
        # A pass for dq computes delta = grad_output . acc / l and stores it. A pass for the keys alone reads it.
        with e.either(call.dq.data.is_set) as (computed, given):
            with computed:
                to_lanes(e, acc, vector_rows(e, call, item, call.acc, panel, v), e.itemsize, value_dim)
                # Sum in float64: an error of delta would be the same for all keys, and not average out.
                total = e.variable(0, e.wide)
                with e.loop(value_dim) as d:
                    total.value = e.fma(e.load(acc, d, 0).astype(F64), e.load(grad, d, 0).astype(F64), total.value)
                delta.value = (total.value / normalizer.astype(F64)).astype(e.scalar)
                saw_no_key = (m == -np.inf) & (normalizer == normalizer)  # the second term excludes NaN
                delta.value = e.where(saw_no_key, 0, delta.value)
                scatter(e, delta.value, deltas)
            with given:
                delta.value = gather(e, deltas)
        with e.loop(value_dim) as d:  # the weights carry a NaN of grad_output to dv
            factor.value += e.load(grad, d, 0) * 0
        for index, numbers in ((M, m), (FACTOR, factor.value), (DELTA, delta.value)):
            e.store(numbers, memory + layout.numbers, index, v)
    with e.when(call.dq.data.is_set):
        clear(e, memory + layout.dq, layout.q_rows - layout.dq)  # dq, and its totals after it
    with e.when(call.sums.is_set):  # dk and dv need copies with a row for each query
        for array, rows, stride, dim in (
            (call.queries, layout.q_rows, layout.q_stride, call.head_dim),
            (call.grad_output, layout.grad_rows, layout.v_stride, value_dim),
        ):
            _copy_finite(e, memory + rows, stride, rows_of(e, call, item, array, panel.first_row, panel.rows), dim)


@subroutine
def _merge_span(e: Emitter, call: GradientCall, panel: Panel) -> None:
    """Move dq of a span of keys to its totals in float64."""
    layout = _layout(e, call)
    dq = panel.queries + layout.dq
    totals = panel.queries + layout.totals
    with e.when(call.dq.data.is_set), e.loop(call.head_dim) as d:
        for v in range(e.tile.vectors):
            e.store(e.load(totals, d, v, e.wide) + e.load(dq, d, v).astype(F64), totals, d, v)
            e.store(e.splat(0), dq, d, v)


@subroutine
def _finish(e: Emitter, call: GradientCall, item: Item, panel: Panel) -> None:
    """Add the totals of a panel to dq."""
    _merge_span(e, call, panel)
    layout = _layout(e, call)
    memory = panel.queries
    with e.loop(panel.vectors) as v:
        rows = vector_rows(e, call, item, call.dq, panel, v)
        dq = e.at(memory + layout.dq, 0, v)
        m, delta = (e.load(memory + layout.numbers, index, v) for index in (M, DELTA))
        to_lanes(e, dq, rows, e.itemsize, call.head_dim)
        with e.loop(call.head_dim) as d:
            scale = (call.scales + d * 8).load(F64)
            total = e.fma(e.load(memory + layout.totals, d, v, e.wide), scale, e.load(dq, d, 0).astype(F64))
            e.store(e.where((m == -np.inf) & (delta == 0), 0, total.astype(e.scalar)), dq, d, 0)
        to_rows(e, dq, rows, call.head_dim)


@subroutine
def _value_products(e: Emitter, block: CacheBlock, grad: Value, out: Value, dim: Value, *, width: int) -> None:
    """Write dP = V @ dO^T for the keys of a block and ``width`` vectors of queries."""
    count = block.count
    stride = block.value_stride
    scalars = tile_scalars(e, width)
    values = block.values + block.offset * stride
    with e.loop(dim, SEGMENT_DIM) as d, e.loop(count, scalars) as first:  # the rows of a segment stay in the cache
        length = e.minimum(dim - d, SEGMENT_DIM)
        pointers = e.following(values + d * e.itemsize, first, count, stride, scalars)
        tile = multiply_tile(e, pointers, e.itemsize, e.at(grad, d), length, width)
        row = e.at(out, first)
        with e.either(d == 0) as (first_segment, later_segment):
            with first_segment:
                for j, v in np.ndindex(scalars, width):
                    e.store(tile[j][v], row, j, v)
            with later_segment:
                for j, v in np.ndindex(scalars, width):
                    e.store(e.load(row, j, v) + tile[j][v], row, j, v)


def _tile_keys(e: Emitter) -> int:
    """Return the keys of a register tile whose lanes are coordinates.

    Such a tile is two vectors wide, because D is mostly a power of 2.
    """
    return e.tile.keys * e.tile.vectors // 2


@subroutine
def _score_gradients(e: Emitter, block: CacheBlock, vectors: Value, numbers: Value, dscores: Value) -> None:
    """Turn the scores into P, and dP into dS. Pad both with zeros, which the last register tile reads."""
    with e.loop(vectors) as v:
        m, factor, delta = (e.load(numbers, index, v) for index in (M, FACTOR, DELTA))
        weights = e.at(block.scores, 0, v)
        gradients = e.at(dscores, 0, v)
        for key, weight, is_hidden in weights_of(e, block, v, m, factor):
            e.store(e.where(is_hidden, 0, weight), weights, key, 0)
            e.store(e.where(is_hidden, 0, weight * (e.load(gradients, key, 0) - delta)), gradients, key, 0)
    for array in (block.scores, dscores):
        clear(e, e.at(array, block.count), (_tile_keys(e) - 1) * e.tile.rows * e.itemsize)


def _add_tile(
    e: Emitter, shape: tuple[int, int], count: Value, scalars: _Scalars, vectors: _Vectors, out: _Vectors,
    factors: Callable[..., tuple[Value, Value]],
) -> None:  # fmt: skip
    """Add to ``out[j][v]`` the sum over i < count of the product of ``factors(scalars[i][j], vectors[i][v], j, v)``.

    The tile stays in registers. Its ``shape`` is the number of rows j and of vectors v.
    """
    height, width = shape
    vector_bytes = e.lanes * e.itemsize
    sums = {index: e.variable(0, e.vector) for index in np.ndindex(shape)}
    with e.loop(count) as i:
        first_scalar = scalars.pointer + i * scalars.term_stride
        first_vector = vectors.pointer + i * vectors.stride
        rows = [(first_vector + v * vector_bytes).load(e.vector) for v in range(width)]
        for j in range(height):
            scalar = e.splat((first_scalar + j * scalars.row_stride).load(e.scalar))
            for v, row in enumerate(rows):
                sums[j, v].value = e.fma(*factors(scalar, row, j, v), sums[j, v].value)
    for (j, v), total in sums.items():
        address = out.pointer + out.stride * j + v * vector_bytes
        address.store(address.load(e.vector) + total.value)


@subroutine
def _query_products(
    e: Emitter,
    call: GradientCall,
    memory: Value,
    keys: Value,
    dscores: Value,
    key_count: Value,
    *,
    width: int,
    squares: bool,
) -> None:
    """Add K^T @ dS to dq in a panel's ``memory``, which begins with q. For ``squares``, q - k takes the place of k.

    A register tile is ``e.tile.keys`` coordinates high, and ``width`` vectors of queries wide.
    """
    layout = _layout(e, call)
    row_bytes = e.tile.rows * e.itemsize
    with e.loop(call.head_dim, e.tile.keys) as d:

        def factors(key: Value, gradient: Value, j: int, v: int) -> tuple[Value, Value]:
            if squares:
                return e.load(e.at(memory, d), j, v) - key, gradient
            return key, gradient

        scalars = _Scalars(keys + d * e.itemsize, layout.q_stride, e.itemsize)
        out = _Vectors(e.at(memory + layout.dq, d), row_bytes)
        _add_tile(e, (e.tile.keys, width), key_count, scalars, _Vectors(dscores, row_bytes), out, factors)


@subroutine
def _key_products(
    e: Emitter, pairs: Value, rows: Value, sums: Value, keys: Value, stride: Value, key_count: Value,
    query_count: Value, dim: Value, *, squares: bool,
) -> None:  # fmt: skip
    """Add ``pairs @ rows`` to ``sums``. For ``squares``, key - row takes the place of each row.

    ``pairs`` is P or dS, (keys, queries). ``rows`` is grad_output or q, (queries, dim), and ``sums`` is dv or dk,
    (keys, dim). ``rows``, ``sums`` and ``keys`` have the same ``stride``.
    """

    def factors(pair: Value, row: Value, j: int, v: int) -> tuple[Value, Value]:
        if squares:
            return pair, e.load(keys + offset + stride * j, 0, v) - row  # the loop below sets ``offset``
        return pair, row

    with e.loop(dim, SEGMENT_DIM) as first, e.loop(key_count, _tile_keys(e)) as key:
        length = e.minimum(dim - first, SEGMENT_DIM)
        # Tiles are two vectors wide up to this coordinate, and one vector wide after it.
        wide_stop = first + ((length + (e.lanes - 1)) & -(2 * e.lanes))
        scalars = _Scalars(e.at(pairs, key), e.itemsize, e.tile.rows * e.itemsize)
        for start, stop, width in ((first, wide_stop, 2), (wide_stop, first + length, 1)):
            with e.range(start, stop, width * e.lanes) as d:
                offset = key * stride + d * e.itemsize
                vectors = _Vectors(rows + d * e.itemsize, stride)
                out = _Vectors(sums + offset, stride)
                _add_tile(e, (_tile_keys(e), width), query_count, scalars, vectors, out, factors)


def _coordinates(e: Emitter, dim: Value) -> Iterator[tuple[Value, ir.Type, ir.Type]]:
    """Loop over full vectors, then over single numbers. Yield the coordinate, its type, and that type in float64."""
    vectors_stop = dim & -e.lanes
    with e.range(0, vectors_stop, e.lanes) as d:
        yield d, e.vector, e.wide
    with e.range(vectors_stop, dim) as d:
        yield d, e.scalar, F64


@subroutine
def _copy_finite(e: Emitter, out: Value, stride: Value, rows: Rows, dim: Value) -> None:
    """Copy ``rows``, with 0 in place of NaN and infinities, and pad each with zeros to a full vector."""
    with e.loop(rows.count) as i:
        source = rows.at(e, i)
        target = out + i * stride
        (target + ((dim - 1) & -e.lanes) * e.itemsize).store(e.splat(0))
        for d, kind, _ in _coordinates(e, dim):
            x = (source + d * e.itemsize).load(kind)
            (target + d * e.itemsize).store(e.where(x - x == 0, x, 0))


@subroutine
def _add_rows(
    e: Emitter, call: GradientCall, out: Strided, rows: Value, stride: Value, count: Value, dim: Value, *, scaled: bool
) -> None:
    """Add ``count`` rows to ``out``, which is float64 if ``call.is_wide``. If ``scaled``, apply ``call.scales``."""
    scales = call.scales
    for is_wide in (0, 1) if e.itemsize < 8 else (1,):
        with e.when(call.is_wide == is_wide), e.loop(count) as i:
            source = rows + i * stride
            target = out.data + i * out.row_stride
            for d, kind, wide in _coordinates(e, dim):
                x = (source + d * e.itemsize).load(kind)
                address = target + d * (8 if is_wide else 4)
                if scaled:
                    x = x.astype(F64) * (scales + d * 8).load(wide)
                x = x.astype(F64 if is_wide else e.scalar)
                address.store(address.load(x.type) + x)
