"""The compiled loops of long checks. ``block_sums.py`` and ``rounding.py`` have the same formulas in NumPy.

Arrays are C-contiguous. A vector holds ``LANES`` rows, so scores are (n keys, width), with rows padded to ``width``.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from functools import partial

import numpy as np

from ..system.forks import once
from .block_sums import MEASURE_TOKENS, REPEAT_TOKENS
from .loop_builder import DOUBLE, INTEGER, LANES, MIN_EXPONENT, SINGLES, VECTOR, LoopBuilder, Value, constant
from .rounding import HASH_MULTIPLIER, PARTIAL_SUMS, ROUNDING

TILE_TOKENS = 64
"""Keys whose weights stay in the first cache."""

TABLE_BITS = 15
_ZERO = constant(0)


@once
def products(dim: int, with_sizes: bool) -> Callable[..., int]:
    """Compile the loop that writes scores and their sizes. ``queries`` (dim, 2, width) are scaled, and squared."""
    b = LoopBuilder(6)
    n, width, queries, keys, scores, sizes = b.arguments
    together = 2 if with_sizes else 4

    def tile(first: Value, row: Value) -> None:
        tokens = [b.smaller(b.add(first, INTEGER(i)), b.sub(n, INTEGER(1))) for i in range(together)]
        sums, partial_squares, start = [_ZERO] * (2 * together), [_ZERO] * together, 0

        def term(i: Value, *sums: Value) -> list[Value]:
            d, result = b.add(i, INTEGER(start)), list(sums)
            query = b.at(queries, b.add(d, d), width, row)
            for j, token in enumerate(tokens):
                key = b.broadcast(b.at(keys, token, dim, d))
                result[2 * j] = b.multiply_add(b.get(query), key, sums[2 * j])
                if with_sizes:
                    result[2 * j + 1] = b.multiply_add(b.get(b.at(query, width)), b.fmul(key, key), sums[2 * j + 1])
            return result

        for part in np.array_split(np.arange(dim), PARTIAL_SUMS):
            sums = b.loop(len(part), term, sums)
            partial_squares = [b.multiply_add(s, s, total) for s, total in zip(sums[::2], partial_squares, strict=True)]
            start += len(part)
        factor = SINGLES([ROUNDING * math.sqrt(dim / PARTIAL_SUMS)] * LANES)
        for j, token in enumerate(tokens):
            b.put(b.at(scores, token, width, row), sums[2 * j])
            if with_sizes:
                # A bound needs few digits, and roots take a third of the time in float32.
                of_sums, of_terms = (
                    b.apply("sqrt", b.fptrunc(x, SINGLES)) for x in (partial_squares[j], sums[2 * j + 1])
                )
                b.put(b.at(sizes, token, width, row), b.fpext(b.multiply_add(factor, of_sums, of_terms), VECTOR))

    b.loop(n, lambda first: b.loop(width, lambda row: tile(first, row), step=LANES), step=together)
    return b.compiled()


@once
def sums(dim: int, score_error: float, with_groups: bool) -> Callable[..., int]:
    """Compile the loop that adds up weights, values of ``dim`` elements, and the terms of ``ScoreRounding``.

    It adds to ``totals`` (3, width): the weights, the error of the log-sum-exp, and the largest error of a score
    that may have weight; to ``value_sums`` (n / MEASURE_TOKENS, dim, width); to ``squares`` (2, dim + 2, width); and to
    ``groups`` (32, dim + 1, width) at the ``buckets`` (n) of the keys. ``scratch`` is (5, TILE_TOKENS, LANES).
    """
    b = LoopBuilder(12)
    n, width, scores, sizes, values, shifts, buckets, totals, value_sums, squares, groups, scratch = b.arguments
    weights, changes, changes_squared, weights_squared, lengths = (
        b.at(scratch, i, TILE_TOKENS * LANES) for i in range(5)
    )

    def panel(first: Value, count: Value, row: Value) -> None:
        shift, tile_values = b.get(b.at(shifts, row)), b.at(values, first, dim)
        tile_scores, tile_sizes = (b.at(array, first, width, row) for array in (scores, sizes))
        shift_size, lowest_with_weight = b.apply("fabs", shift), b.fadd(shift, constant(MIN_EXPONENT))

        def split(j: Value) -> None:  # in a loop of its own, so that the processor overlaps more keys
            rest, power = b.split_exponent(b.fsub(b.get(b.at(tile_scores, j, width)), shift))
            b.put(b.at(changes, j, LANES), rest)
            b.put(b.at(weights, j, LANES), power)

        def weigh(j: Value) -> None:
            b.put(b.at(weights, j, LANES), b.exp(b.get(b.at(changes, j, LANES)), b.get(b.at(weights, j, LANES))))

        def bound(j: Value, total: Value, lse: Value, largest_error: Value) -> list[Value]:
            score, weight = b.get(b.at(tile_scores, j, width)), b.get(b.at(weights, j, LANES))
            size = b.fadd(b.fadd(b.get(b.at(tile_sizes, j, width)), b.apply("fabs", score)), shift_size)
            error = b.fmul(constant(score_error), b.smaller(size, constant(sys.float_info.max)))
            error = b.select(b.fcmp_ordered(">=", b.fadd(score, error), lowest_with_weight), error, _ZERO)
            change = b.fmul(b.multiply_add(weight, error, weight), error)
            if with_groups:
                b.put(b.at(changes, j, LANES), change)
            b.put(b.at(changes_squared, j, LANES), b.fmul(change, change))
            b.put(b.at(weights_squared, j, LANES), b.fmul(weight, weight))
            return [b.fadd(total, weight), b.fadd(lse, change), b.larger(largest_error, error)]

        def add_to_group(j: Value) -> None:
            bucket, change = b.get(b.at(buckets, first, 1, j), INTEGER), b.get(b.at(changes, j, LANES))
            group, value = b.at(groups, b.mul(bucket, INTEGER(dim + 1)), width, row), b.at(tile_values, j, dim)
            b.loop(dim, lambda d: b.add_to(b.at(group, d, width), b.fmul(change, b.broadcast(b.at(value, d)))))
            b.add_to(b.at(group, dim, width), change)

        b.loop(count, split)
        b.loop(count, weigh)
        total, lse, largest_error = b.loop(count, bound, [_ZERO, _ZERO, b.get(b.at(totals, 2, width, row))])
        b.add_to(b.at(totals, 0, width, row), total)
        b.add_to(b.at(totals, 1, width, row), lse)
        b.put(b.at(totals, 2, width, row), largest_error)
        measured = b.mul(b.udiv(first, INTEGER(MEASURE_TOKENS)), INTEGER(dim))
        _add_product(b, b.at(value_sums, measured, width, row), width, weights, tile_values, count, dim)
        for i, factors in enumerate((changes_squared, weights_squared)):
            _add_product(b, b.at(squares, i * (dim + 2), width, row), width, factors, tile_values, count, dim, lengths)
        if with_groups:
            b.loop(count, add_to_group)

    def tile(first: Value) -> None:
        def square_length(j: Value) -> None:
            def term(d: Value, total: Value) -> list[Value]:
                value = b.get(b.at(values, b.add(first, j), dim, d), DOUBLE)
                return [b.fadd(total, b.fmul(value, value))]

            b.put(b.at(lengths, j, 2), DOUBLE(1))
            b.put(b.at(lengths, j, 2, 1), *b.loop(dim, term, [DOUBLE(-0.0)]))

        count = b.smaller(b.sub(n, first), INTEGER(TILE_TOKENS))
        b.loop(count, square_length)
        b.loop(width, lambda row: panel(first, count, row), step=LANES)

    b.loop(n, tile, step=TILE_TOKENS)
    return b.compiled()


def _add_product(
    b: LoopBuilder, out: Value, width: Value, weights: Value, values: Value, count: Value, dim: int, more: Value = None
) -> None:
    """Emit ``out[d] += sum_j values[j, d] * weights[j]``. ``more`` (count, 2) continues the columns of ``values``."""

    def add_columns(first: Value, own: int, extra: int) -> None:
        def term(j: Value, *sums: Value) -> list[Value]:
            columns = [b.at(b.at(values, first), j, dim, d) for d in range(own)]
            columns += [b.at(more, j, 2, d) for d in range(extra)]
            weight = b.get(b.at(weights, j, LANES))
            return [b.multiply_add(b.broadcast(c), weight, total) for c, total in zip(columns, sums, strict=True)]

        for d, total in enumerate(b.loop(count, term, [_ZERO] * (own + extra))):
            b.add_to(b.at(out, b.add(first, INTEGER(d)), width), total)

    last = (dim - 1) // 4 * 4
    b.loop(last, lambda first: add_columns(first, 4, 0), step=4)
    add_columns(INTEGER(last), dim - last, 0 if more is None else 2)


@once
def magnitudes() -> Callable[..., int]:
    """Compile the loop that adds up the absolute values of n vectors."""
    b = LoopBuilder(3)
    n, vectors, out = b.arguments
    total = b.loop(n, lambda j, total: [b.fadd(total, b.apply("fabs", b.get(b.at(vectors, j, LANES))))], [_ZERO])
    b.put(b.at(out, 0), *total)
    return b.compiled()


@once
def hashes(dim: int) -> Callable[..., int]:
    """Compile ``rounding.key_hashes``."""
    b = LoopBuilder(4)
    n, keys, factors, out = b.arguments

    def folded(bits: Value) -> Value:
        return b.xor(bits, b.lshr(bits, INTEGER(32)))

    def of_key(j: Value) -> None:
        def term(d: Value, total: Value) -> list[Value]:
            bits = b.bitcast(b.fadd(b.get(b.at(keys, j, dim, d), DOUBLE), DOUBLE(0)), INTEGER)
            return [b.add(total, b.mul(folded(bits), b.get(b.at(factors, d), INTEGER)))]

        b.put(b.at(out, j), b.mul(folded(*b.loop(dim, term, [INTEGER(0)])), INTEGER(HASH_MULTIPLIER)))

    b.loop(n, of_key)
    return b.compiled()


@once
def has_repeats() -> Callable[..., int]:
    """Compile ``BlockSums.has_repeats``. ``table`` (2, 2^TABLE_BITS) is for a hash table and its latest slots."""
    b = LoopBuilder(5)
    first_count, first, n, later, table = b.arguments
    latest, result = b.at(table, 2**TABLE_BITS), b.alloca(INTEGER)

    def insert(hashes: Value, j: Value, repeats: Value) -> list[Value]:
        entry = b.or_(b.get(b.at(hashes, j), INTEGER), INTEGER(1))  # 0 marks a free slot
        home, before = b.lshr(entry, INTEGER(64 - TABLE_BITS)), b.block
        search, end = b.append_basic_block(), b.append_basic_block()
        b.branch(search)
        b.position_at_end(search)
        slot = b.phi(INTEGER)
        slot.add_incoming(home, before)
        slot.add_incoming(b.and_(b.add(slot, INTEGER(1)), INTEGER(2**TABLE_BITS - 1)), search)
        held = b.get(b.at(table, slot), INTEGER)
        b.cbranch(b.or_(b.icmp_unsigned("==", held, INTEGER(0)), b.icmp_unsigned("==", held, entry)), end, search)
        b.position_at_end(end)
        b.put(b.at(table, slot), entry)
        b.put(b.at(latest, j), slot)
        return [b.or_(repeats, held)]

    def run(start: Value, repeats: Value) -> list[Value]:
        count = b.smaller(b.sub(n, start), INTEGER(REPEAT_TOKENS))
        repeats = b.loop(count, partial(insert, b.at(later, start)), [repeats])
        b.loop(count, lambda j: b.put(b.at(table, b.get(b.at(latest, j), INTEGER)), INTEGER(0)))
        return repeats

    b.loop(2**TABLE_BITS, lambda i: b.put(b.at(table, i), _ZERO), step=LANES)
    b.put(result, *b.loop(first_count, partial(insert, first), [INTEGER(0)]))
    with b.if_then(b.icmp_signed(">", n, INTEGER(0))):
        b.put(result, *b.loop(n, run, [b.get(result, INTEGER)], step=REPEAT_TOKENS))
    return b.compiled(b.icmp_unsigned("!=", b.get(result, INTEGER), INTEGER(0)))
