"""Emits arithmetic on vectors of float64. ``exp`` and ``log`` give the same bits as ``system.exponentials``."""

from __future__ import annotations

from ....system.exponentials import LN2_HIGH, LN2_LOW, LOG2E, MAX_EXPONENT, MIN_EXPONENT, exp_of_rest, log_of_ratio
from ....system.ir_builder import F64, I32, I64, Value, subroutine
from .emitter import Emitter

# The mantissa bits and the exponent bias of float64.
_MANTISSA = 52
_BIAS = 1023


@subroutine
def exp(e: Emitter, x: Value) -> Value:
    """Emit e^x, for a vector or a scalar."""
    regular = x > MIN_EXPONENT  # other lanes compute with 0, because a product that underflows is slow
    y = e.minimum(e.where(regular, x, 0), MAX_EXPONENT)
    power = e.intrinsic("floor", y * LOG2E + 0.5)
    result = exp_of_rest((y - power * LN2_HIGH) - power * LN2_LOW)
    exponents = power.astype(I32) + 2 * _BIAS
    # Multiply by 2^power in two halves, because 2^power itself may underflow or overflow.
    for exponent in (exponents >> 1, (exponents + 1) >> 1):
        result *= (exponent.astype(I64) << _MANTISSA).view(F64)
    return e.where(regular, result, e.maximum(0, x))


@subroutine
def log(e: Emitter, x: Value) -> Value:
    """Emit the natural logarithm of x."""
    f, power = e.log_reduced(x)
    return e.log_completed(x, power * LN2_HIGH + (log_of_ratio(f) + power * LN2_LOW))


def inverse_power(x: Value) -> Value:
    """Emit the largest power of 2 whose product with x is less than 1. x must be positive and finite."""
    return ((2 * _BIAS - 1 - (x.view(I64) >> _MANTISSA)) << _MANTISSA).view(F64)


def add_to_sum(e: Emitter, high: Value, low: Value, factor: Value, term: Value) -> Value:
    """Emit code that multiplies the sums at ``high`` by ``factor`` and adds ``term``. Return the new sums.

    In float64 arithmetic, ``low`` collects the rounding errors (Knuth's two-sum).
    """
    before = high.load(e.wide) * factor
    total = before + term
    high.store(total)
    if e.itemsize == 8:
        back = total - before
        low.store(e.fma(low.load(e.wide), factor, (before - (total - back)) + (term - back)))
    return total


def load_sum(e: Emitter, high: Value, low: Value) -> Value:
    """Emit a load of a sum plus its rounding error. If the sum is not finite, its error is NaN and is left out."""
    total = high.load(e.wide)
    if e.itemsize < 8:
        return total
    is_finite = total * 0 == 0
    return e.where(is_finite, total + low.load(e.wide), total)
