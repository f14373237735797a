"""The inner loops of the CPU kernel, written as LLVM vector code.

Vector lanes are query rows, so a softmax row lives in one lane and no step reduces across lanes. With R rows in a panel
(R = lanes * vectors) and at most ``BLOCK_KEYS`` keys in a block, three functions process one block:

    scores    S (keys, R)  = K (keys, D) @ Qt (D, R)            and the block's row maxima
              or minus the squared distances of keys and queries, which `roots` makes distances
    weights   S <- exp(S - m),  l <- l * alpha + sum(S),  alpha = exp(m_old - m)
    values    At (Dv, R)   = At * alpha + V^T (Dv, keys) @ S (keys, R)

At the end of every span of blocks, ``totals`` adds At and l to sums in float64.

Keys and values are read one scalar broadcast at a time, with the caller's token stride. Both products use the same
register tile: ``tile.keys`` scalars against ``tile.vectors`` vectors, accumulators in registers. Everything is plain
IEEE arithmetic with explicit fused multiply-adds: no fast-math flag, so that NaN and infinity survive.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from llvmlite import ir

from . import transpose_ir
from .emitter import BYTES, I64, Emitter
from .row_ir import row_output, row_scaled, row_scores, row_sums
from .tiles import PART_KEYS, Tile


def _remaining(e: Emitter, first: ir.Value, count: ir.Value, most: int) -> ir.Value:
    """``min(count - first, most)``."""
    left = e.build.sub(count, first)
    return e.build.select(e.build.icmp_signed("<", left, I64(most)), left, I64(most))


def _multiply_tile(
    e: Emitter,
    pointers: list[ir.Value],
    stride: ir.Value,
    panel: ir.Value,
    count: ir.Value,
    visible: Callable[..., Any] | None = None,
    factors: ir.Value | None = None,
) -> list[list[ir.Value]]:
    """A register tile, [pointer][vector]: the sum over i < count of scalar(pointers[j] + i * stride) * panel row i.

    With ``factors``, one for each i, it is minus the sum of ((scalar - row) * factor)^2.
    """
    vectors = range(e.tile.vectors)
    slots = [e.variables(e.tile.vectors, e.constant(0.0)) for _ in pointers]
    with e.loop(count) as i:
        rows = [e.load(panel, i, v) for v in vectors]
        offset = e.build.mul(i, stride)
        masks = [visible(i, v) for v in vectors] if visible else None
        width = None if factors is None else e.splat(e.load_scalar(e.address(factors, i)))
        for pointer, row_slots in zip(pointers, slots, strict=True):
            scalar = e.splat(e.load_scalar(e.build.gep(pointer, [offset])))
            for v in vectors:
                factor = e.build.select(masks[v], scalar, e.constant(0.0)) if masks else scalar
                row = rows[v]
                if width is not None:
                    row = e.build.fmul(e.build.fsub(scalar, row), width)
                    factor = e.build.fneg(row)
                e.build.store(e.fma(factor, row, e.build.load(row_slots[v])), row_slots[v])
    return [[e.build.load(slot) for slot in row_slots] for row_slots in slots]


def _scores(
    e: Emitter,
    queries: ir.Value,
    keys: ir.Value,
    stride: ir.Value,
    count: ir.Value,
    head_dim: ir.Value,
    scores: ir.Value,
    maxima: ir.Value,
    factors: ir.Value | None = None,
) -> None:
    """scores(queries, keys, key_stride_bytes, key_count, head_dim, out scores, out maxima).

    squares(..., factors) computes minus the squared distances, with a factor for each coordinate.
    """
    for v in range(e.tile.vectors):
        e.store(e.constant(-np.inf), maxima, 0, v)
    with e.loop(count, e.tile.keys) as first:
        pointers = e.following(keys, first, count, stride, e.tile.keys)
        products = _multiply_tile(e, pointers, I64(e.tile.itemsize), queries, head_dim, factors=factors)
        for v in range(e.tile.vectors):
            best = e.load(maxima, 0, v)
            for j in range(e.tile.keys):
                best = e.maximum(products[j][v], best)
                e.store(products[j][v], scores, e.build.add(first, I64(j)), v)
            e.store(best, maxima, 0, v)


def _more_scores(
    e: Emitter,
    queries: ir.Value,
    keys: ir.Value,
    stride: ir.Value,
    count: ir.Value,
    head_dim: ir.Value,
    scores: ir.Value,
    factors: ir.Value | None = None,
) -> None:
    """more_scores(queries, keys, key_stride_bytes, key_count, head_dim, in/out scores): add a part of the dot products.

    more_squares(..., factors) adds a part of ``squares``. Call ``mask`` after the last part: it computes the maxima.
    """
    with e.loop(count, e.tile.keys) as first:
        pointers = e.following(keys, first, count, stride, e.tile.keys)
        products = _multiply_tile(e, pointers, I64(e.tile.itemsize), queries, head_dim, factors=factors)
        for j, row in enumerate(products):
            for v, product in enumerate(row):
                index = e.build.add(first, I64(j))
                e.store(e.build.fadd(e.load(scores, index, v), product), scores, index, v)


def _changed(
    e: Emitter, scores: ir.Value, count: ir.Value, maxima: ir.Value, change: Callable[[ir.Value], ir.Value]
) -> None:
    """Apply ``change`` to all scores, and set the maxima."""
    best = e.variables(e.tile.vectors, e.constant(-np.inf))
    with e.loop(count) as i:
        for v in range(e.tile.vectors):
            score = change(e.load(scores, i, v))
            e.store(score, scores, i, v)
            e.build.store(e.maximum(score, e.build.load(best[v])), best[v])
    for v in range(e.tile.vectors):
        e.store(e.build.load(best[v]), maxima, 0, v)


def _roots(e: Emitter, scores: ir.Value, count: ir.Value, maxima: ir.Value) -> None:
    """roots(in/out scores, key_count, out maxima): turn minus the squares of distances into minus the distances."""
    _changed(e, scores, count, maxima, lambda score: e.build.fneg(e.root(e.build.fneg(score))))


def _capped(e: Emitter, scores: ir.Value, count: ir.Value, caps: ir.Value, maxima: ir.Value) -> None:
    """capped(in/out scores, key_count, caps, out maxima): cap * tanh(score / cap); ``caps`` holds 1 / cap and cap."""
    inverse, cap = (e.splat(e.load_scalar(e.address(caps, I64(i)))) for i in range(2))
    _changed(e, scores, count, maxima, lambda score: e.build.fmul(e.tanh(e.build.fmul(score, inverse)), cap))


def _bias(
    e: Emitter, scores: ir.Value, count: ir.Value, biases: ir.Value, step: ir.Value, maxima: ir.Value, *, of_key: bool
) -> None:
    """bias(in/out scores, key_count, biases, step, out maxima): add ``biases[step * key + row]`` to each score.

    key_bias adds ``biases[step * key]`` to the scores of all rows.
    """
    best = e.variables(e.tile.vectors, e.constant(-np.inf))
    with e.loop(count) as i:
        first = e.address(biases, e.build.mul(step, i))
        same = e.splat(e.load_scalar(first)) if of_key else None
        for v in range(e.tile.vectors):
            score = e.build.fadd(e.load(scores, i, v), same or e.load(first, 0, v, aligned=False))
            e.store(score, scores, i, v)
            e.build.store(e.maximum(score, e.build.load(best[v])), best[v])
    for v in range(e.tile.vectors):
        e.store(e.build.load(best[v]), maxima, 0, v)


def _visible(e: Emitter, limits: ir.Value) -> Callable[..., Any]:
    """Return a function that tests, with one comparison, whether a row sees a key.

    A row sees the keys whose distance from the middle of its interval is less than half the length of the interval.
    ``limits`` has the square of that half, then the middle; see ``visible.set_limits``.
    """

    def visible(i: ir.Value, v: int) -> ir.Value:
        away = e.build.fsub(e.splat(e.build.sitofp(i, e.scalar)), e.load(limits, 1, v))
        return e.build.fcmp_ordered("<", e.build.fmul(away, away), e.load(limits, 0, v))

    return visible


def _mask(e: Emitter, scores: ir.Value, count: ir.Value, limits: ir.Value, maxima: ir.Value) -> None:
    """mask(scores, key_count, limits, out maxima): set invisible scores to -inf and recompute the maxima."""
    visible = _visible(e, limits)
    best = e.variables(e.tile.vectors, e.constant(-np.inf))
    with e.loop(count) as i:
        for v in range(e.tile.vectors):
            score = e.build.select(visible(i, v), e.load(scores, i, v), e.constant(-np.inf))
            e.store(score, scores, i, v)
            e.build.store(e.maximum(score, e.build.load(best[v])), best[v])
    for v in range(e.tile.vectors):
        e.store(e.build.load(best[v]), maxima, 0, v)


def _weights(
    e: Emitter, scores: ir.Value, count: ir.Value, maxima: ir.Value, m: ir.Value, normalizer: ir.Value, alpha: ir.Value
) -> None:
    """weights(scores, key_count, maxima, m, l, out alpha): one softmax step, which turns scores into weights."""
    vectors = range(e.tile.vectors)
    bases, sums = [], e.variables(e.tile.vectors, e.constant(0.0))
    for v in vectors:
        old = e.load(m, 0, v)
        new = e.maximum(e.load(maxima, 0, v), old)
        # A row that has seen only -inf keeps m = -inf. Subtracting 0 instead of m gives weight 0, not NaN.
        base = e.build.select(e.build.fcmp_ordered("==", new, e.constant(-np.inf)), e.constant(0.0), new)
        bases.append(base)
        e.store(new, m, 0, v)
        e.store(e.exp(e.build.fsub(old, base)), alpha, 0, v)
    with e.loop(count, PART_KEYS) as first:
        part = e.variables(e.tile.vectors, e.constant(0.0))
        with e.loop(_remaining(e, first, count, PART_KEYS)) as j:
            i = e.build.add(first, j)
            for v in vectors:
                weight = e.exp(e.build.fsub(e.load(scores, i, v), bases[v]))
                e.store(weight, scores, i, v)
                e.build.store(e.build.fadd(e.build.load(part[v]), weight), part[v])
        for v in vectors:
            e.build.store(e.build.fadd(e.build.load(sums[v]), e.build.load(part[v])), sums[v])
    for v in vectors:
        e.store(e.fma(e.load(normalizer, 0, v), e.load(alpha, 0, v), e.build.load(sums[v])), normalizer, 0, v)


def _values(
    e: Emitter,
    weights: ir.Value,
    values: ir.Value,
    stride: ir.Value,
    count: ir.Value,
    value_dim: ir.Value,
    alpha: ir.Value,
    limits: ir.Value,
    accumulator: ir.Value,
    *,
    masked: bool,
) -> None:
    """values(weights, values, value_stride_bytes, key_count, value_dim, alpha, limits, in/out accumulator).

    The products of ``PART_KEYS`` keys are summed from zero, then added to the accumulator. The masked variant replaces
    invisible values by 0 before it multiplies: weight 0 times NaN would be NaN in a row that does not see the value.
    Its tile is half as wide, because the masked scalars need registers too. A weight of -0, which no exponential gives,
    also marks an invisible pair.
    """
    within, bits = _visible(e, limits), ir.VectorType(ir.IntType(8 * e.tile.itemsize), e.tile.lanes)

    def seen(i: ir.Value, v: int) -> ir.Value:
        weight, mark = (e.build.bitcast(vector, bits) for vector in (e.load(weights, i, v), e.constant(-0.0)))
        return e.build.and_(within(i, v), e.build.icmp_unsigned("!=", weight, mark))

    width = e.tile.keys // 2 if masked else e.tile.keys
    with e.loop(value_dim, width) as first, e.loop(count, PART_KEYS) as begin:
        row = e.build.gep(values, [e.build.mul(begin, stride)])
        pointers = e.following(row, first, value_dim, I64(e.tile.itemsize), width)
        panel = e.address(weights, e.build.mul(begin, I64(e.tile.rows)))
        visible = (lambda i, v: seen(e.build.add(begin, i), v)) if masked else None
        products = _multiply_tile(e, pointers, stride, panel, _remaining(e, begin, count, PART_KEYS), visible)
        at_first = e.build.icmp_signed("==", begin, I64(0))
        for v in range(e.tile.vectors):
            factor = e.build.select(at_first, e.load(alpha, 0, v), e.constant(1.0))
            for j in range(width):
                column = e.build.add(first, I64(j))
                e.store(e.fma(e.load(accumulator, column, v), factor, products[j][v]), accumulator, column, v)


def _totals(e: Emitter, sums: ir.Value, high: ir.Value, low: ir.Value, factors: ir.Value, columns: ir.Value) -> None:
    """totals(in/out sums, in/out high, in/out low, factors, column count): high <- high * old + sums * new, sums <- 0.

    ``factors`` holds old and new for every row. In float64 arithmetic ``low`` collects the rounding errors (Knuth's
    two-sum).
    """
    for v in range(e.tile.vectors):
        old, new = e.load_wide(factors, 0, v), e.load_wide(factors, 1, v)
        with e.loop(columns) as column:
            before = e.build.fmul(e.load_wide(high, column, v), old)
            more = e.build.fmul(e.widened(e.load(sums, column, v)), new)
            total = e.build.fadd(before, more)
            e.store_wide(total, high, column, v)
            e.store(e.constant(0.0), sums, column, v)
            if e.tile.itemsize == 8:
                rest = e.lost(before, more, total)
                e.store_wide(e.fma(e.load_wide(low, column, v), old, rest), low, column, v)


def _checks(e: Emitter, high: ir.Value, columns: ir.Value, out: ir.Value) -> None:
    """checks(high, column count, in/out checks): they become NaN for rows that have a sum which is not finite."""
    for v in range(e.tile.vectors):
        found = e.build.alloca(e.wide)
        e.build.store(e.widened(e.load(out, 0, v)), found)
        with e.loop(columns) as column:
            more = e.build.fmul(e.load_wide(high, column, v), ir.Constant(e.wide, [0.0] * e.tile.lanes))
            e.build.store(e.build.fadd(e.build.load(found), more), found)
        e.store(e.narrowed(e.build.load(found)), out, 0, v)


def _copy(
    e: Emitter,
    values: ir.Value,
    stride: ir.Value,
    count: ir.Value,
    value_dim: ir.Value,
    out: ir.Value,
    out_stride: ir.Value,
    check: ir.Value,
) -> None:
    """copy(values, value_stride_bytes, key_count, value_dim, out, out_stride_bytes, out check): copy to another stride.

    ``check`` (a panel row) is 0, with a NaN if a value is not finite: it adds up 0 times the values.
    """
    [total], zero = e.variables(1, e.constant(0.0)), e.constant(0.0)
    whole = e.build.and_(value_dim, I64(-e.tile.lanes))
    with e.loop(count) as i:
        row, copied = e.build.gep(values, [e.build.mul(i, stride)]), e.build.gep(out, [e.build.mul(i, out_stride)])
        with e.build.if_then(e.build.icmp_signed(">", whole, I64(0))), e.loop(whole, e.tile.lanes) as d:
            vector = e.load(e.address(row, d), 0, 0, aligned=False)
            e.store(vector, e.address(copied, d), 0, 0, aligned=False)
            e.build.store(e.fma(vector, zero, e.build.load(total)), total)
        with e.build.if_then(e.build.icmp_signed("<", whole, value_dim)), e.loop(e.build.sub(value_dim, whole)) as rest:
            d = e.build.add(whole, rest)
            scalar = e.load_scalar(e.address(row, d))
            e.store_scalar(scalar, e.address(copied, d))
            e.build.store(e.fma(e.splat(scalar), zero, e.build.load(total)), total)
    for v in range(e.tile.vectors):
        e.store(e.build.load(total), check, 0, v)


# Argument types: p is a byte pointer, i a 64-bit integer.
_BODIES: dict[str, tuple[str, Callable[..., None]]] = {
    "scores": ("ppiiipp", _scores),
    "more_scores": ("ppiiip", _more_scores),
    "squares": ("ppiiippp", _scores),
    "more_squares": ("ppiiipp", _more_scores),
    "roots": ("pip", _roots),
    "capped": ("pipp", _capped),
    "bias": ("pipip", partial(_bias, of_key=False)),
    "key_bias": ("pipip", partial(_bias, of_key=True)),
    "mask": ("pipp", _mask),
    "weights": ("pipppp", _weights),
    "values": ("ppiiippp", partial(_values, masked=False)),
    "copy": ("piiipip", _copy),
    "totals": ("ppppi", _totals),
    "checks": ("pip", _checks),
    "queries": ("piiipp", transpose_ir.queries),
    "results": ("pppiipi", transpose_ir.results),
    "row_scaled": ("pipp", row_scaled),
    "row_output": ("ppipip", row_output),
    "row_scores": ("ppiiippi", partial(row_scores, rows=1)),
    "pair_scores": ("ppiiippi", partial(row_scores, rows=2)),
    "row_sums": ("pippiippi", partial(row_sums, rows=1)),
    "pair_sums": ("pippiippi", partial(row_sums, rows=2)),
    "masked_values": ("ppiiippp", partial(_values, masked=True)),
}
FUNCTIONS = tuple(_BODIES)


def vector_function(module: ir.Module, tile: Tile, kind: str) -> ir.Function:
    """The function ``kind`` (one of ``FUNCTIONS``) for ``tile`` in ``module``. It is built on first use."""
    name = f"cqsa_{kind}_{tile.name}_{tile.dtype}"
    if name in module.globals:
        return module.globals[name]
    arguments, body = _BODIES[kind]
    types = [BYTES if letter == "p" else I64 for letter in arguments]
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), types), name)
    function.linkage = "internal"
    emitter = Emitter(function, tile)
    body(emitter, *function.args)
    emitter.build.ret_void()
    return function
