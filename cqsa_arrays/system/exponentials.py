"""Exponentials and logarithms in float64 with the same bits on every processor and system, unlike those of C libraries.

They use only sums, products and quotients, each rounded separately as IEEE 754 requires. ``exp_of_rest`` and
``log_of_ratio`` serve both arrays and compiled code (``kernels.cpu.codegen.wide``), so these give the same bits, too.

Source: the reductions of fdlibm, e_exp.c and e_log.c (Sun Microsystems, 1993), with plain Taylor series.
"""

from __future__ import annotations

from math import factorial
from typing import Any

import numpy as np
from numpy.typing import NDArray

LOG2E = 1.4426950408889634
# The natural logarithm of 2 as a sum. Products of the first term with integers below 2^20 are exact.
LN2_HIGH, LN2_LOW = float.fromhex("0x1.62e42feep-1"), float.fromhex("0x1.a39ef35793c76p-33")
# e^x is 0 below MIN_EXPONENT, and infinite above MAX_EXPONENT.
MIN_EXPONENT, MAX_EXPONENT = -746.0, 710.0
ROOT_HALF = 0.7071067811865476
# The truncation error of both series is below 2^-57 of the result. Even and odd terms are added separately, so that a
# processor can do both at the same time.
_EXP = tuple((1 / factorial(n), 1 / factorial(n + 1)) for n in range(12, 0, -2))
_LOG = tuple((2 / n, 2 / (n + 2)) for n in range(19, 0, -4))


def exp_of_rest(r: Any) -> Any:
    """e^r for ``|r|`` up to half the logarithm of 2."""
    square = r * r
    even, odd = square * 0, square * 0
    for even_factor, odd_factor in _EXP:
        even = even * square + even_factor
        odd = odd * square + odd_factor
    return 1 + (r + square * (even + r * odd))


def log_of_ratio(f: Any) -> Any:
    """The logarithm of (1 + f) / (1 - f), for ``|f|`` up to 0.172."""
    square = f * f
    fourth = square * square
    even, odd = square * 0, square * 0
    for even_factor, odd_factor in _LOG:
        even = even * fourth + even_factor
        odd = odd * fourth + odd_factor
    return 2 * f + f * square * (even + square * odd)


def exp(x: NDArray[np.float64]) -> NDArray[np.float64]:
    """e^x within 1 unit in the last place.

    >>> exp(np.array([-np.inf, 0, 1]))
    array([0.        , 1.        , 2.71828183])
    """
    x = np.clip(x, MIN_EXPONENT, MAX_EXPONENT)  # keeps NaN
    with np.errstate(invalid="ignore", over="ignore", under="ignore"):
        power = np.floor(x * LOG2E + 0.5)
        return np.ldexp(exp_of_rest((x - power * LN2_HIGH) - power * LN2_LOW), power.astype(np.int32))


def log(x: NDArray[np.float64]) -> NDArray[np.float64]:
    """The natural logarithm of x within 2 units in the last place; -inf for 0, NaN below.

    >>> log(np.array([0, 1, np.e]))
    array([-inf,   0.,   1.])
    """
    with np.errstate(all="ignore"):
        mantissa, power = np.frexp(x)  # x = mantissa 2^power, 1/2 <= mantissa < 1
        # Move the mantissa between sqrt(1/2) and sqrt(2), where the series of ``log_of_ratio`` is accurate.
        small = mantissa < ROOT_HALF
        mantissa = np.where(small, 2 * mantissa, mantissa)
        power = np.where(small, power - 1.0, power)
        logarithm = power * LN2_HIGH + (log_of_ratio((mantissa - 1) / (mantissa + 1)) + power * LN2_LOW)
        return np.where((x > 0) & (x < np.inf), logarithm, np.log(x))  # special values are the same everywhere
