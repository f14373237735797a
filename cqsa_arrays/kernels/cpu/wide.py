"""Arithmetic on vectors of float64. ``exp`` and ``log`` return the bits of ``system.exponentials``."""

from __future__ import annotations

from ...system.exponentials import LN2_HIGH, LN2_LOW, LOG2E, MAX_EXPONENT, MIN_EXPONENT, exp_of_rest, log_of_ratio
from ...system.ir_builder import F64, I32, I64, Value, subroutine
from .emitter import Emitter

_MANTISSA, _BIAS = 52, 1023


@subroutine
def exp(e: Emitter, x: Value) -> Value:
    """e^x, also of a scalar."""
    regular = x > MIN_EXPONENT  # others are left out, because a product that underflows is slow
    y = e.minimum(e.where(regular, x, 0), MAX_EXPONENT)
    power = e.intrinsic("floor", y * LOG2E + 0.5)
    result, exponents = exp_of_rest((y - power * LN2_HIGH) - power * LN2_LOW), power.astype(I32) + 2 * _BIAS
    for exponent in (exponents >> 1, (exponents + 1) >> 1):  # 2^power itself may underflow or overflow
        result *= (exponent.astype(I64) << _MANTISSA).view(F64)
    return e.where(regular, result, e.maximum(0, x))


@subroutine
def log(e: Emitter, x: Value) -> Value:
    """The natural logarithm of x."""
    f, power = e.log_reduced(x)
    return e.log_completed(x, power * LN2_HIGH + (log_of_ratio(f) + power * LN2_LOW))


def inverse_power(x: Value) -> Value:
    """The largest power of 2 whose product with x, which must be positive and finite, is less than 1."""
    return ((2 * _BIAS - 1 - (x.view(I64) >> _MANTISSA)) << _MANTISSA).view(F64)


def add_to_sum(e: Emitter, high: Value, low: Value, factor: Value, term: Value) -> Value:
    """Multiply the sums at ``high`` by ``factor``, add ``term``, and return them.

    In float64 arithmetic, ``low`` collects the rounding errors (Knuth's two-sum).
    """
    before = high.load(e.wide) * factor
    high.store(total := before + term)
    if e.itemsize == 8:
        back = total - before
        low.store(e.fma(low.load(e.wide), factor, (before - (total - back)) + (term - back)))
    return total


def whole_sum(e: Emitter, high: Value, low: Value) -> Value:
    """Read such sums. The rounding error of one that is not finite is NaN, and is left out."""
    total = high.load(e.wide)
    return total if e.itemsize < 8 else e.where(total * 0 == 0, total + low.load(e.wide), total)
