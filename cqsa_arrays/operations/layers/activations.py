"""Activation functions: in place for the CPU, and by their definitions for the reference."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.polynomial import Chebyshev, Polynomial

# An activation may overwrite this many arrays of the shape of its argument.
TEMPORARIES = 3
_TANH_SCALE = math.sqrt(2 / math.pi)
_TANH_CUBIC = 0.044715
# The tail Phi(-a) of the normal distribution is approximated with a polynomial in t = 1 / (a + _POLE).
_POLE = 4.0
# For a larger a, the tail is 0 in every type.
_MAX_TAIL = 40.0


@cache
def _tail_polynomial(itemsize: int) -> list[float]:
    """Return the coefficients, highest first, of P(t) = Phi(-a) exp(a**2 / 2). NumPy has no ``erf``."""

    def scaled_tail(t: float) -> float:
        z = (1 / t - _POLE) / math.sqrt(2)
        return math.erfc(z) * math.exp(z * z) / 2

    degree, max_a = {4: (8, 10.0), 8: (19, 20.0)}[itemsize]
    fit = Chebyshev.interpolate(np.vectorize(scaled_tail), degree, [1 / (max_a + _POLE), 1 / _POLE])
    return fit.convert(kind=Polynomial).coef[::-1].tolist()


def _gelu(x: Any, a: Any, t: Any, tail: Any) -> None:
    """x Phi(x) = max(x, 0) - a Phi(-a) with a = |x|, which has no cancellation."""
    np.clip(np.abs(x, out=a), 0, _MAX_TAIL, out=a)
    np.divide(1, np.add(a, _POLE, out=t), out=t)
    first, *middle, last = _tail_polynomial(x.itemsize)
    np.multiply(t, first, out=tail)
    for coefficient in middle:
        tail += coefficient
        tail *= t
    tail += last
    tail *= a
    tail *= np.exp(np.multiply(np.square(a, out=t), -0.5, out=t), out=t)
    _relu(x)
    x -= tail


def _gelu_tanh(x: Any, t: Any, *_: Any) -> None:
    """(1 + tanh(y)) / 2 is the sigmoid of 2 y."""
    np.multiply(np.square(x, out=t), -2 * _TANH_SCALE * _TANH_CUBIC, out=t)
    t -= 2 * _TANH_SCALE
    t *= x
    x /= np.add(np.exp(t, out=t), 1, out=t)


def _silu(x: Any, t: Any, *_: Any) -> None:
    x /= np.add(np.exp(np.negative(x, out=t), out=t), 1, out=t)


def _relu(x: Any, *_: Any) -> None:
    np.maximum(x, 0, out=x)


class Activation(NamedTuple):
    """``apply(x, *temporaries)`` overwrites x. ``exact(x)`` returns the values in float64."""

    apply: Callable[..., None]
    exact: Callable[[np.ndarray], np.ndarray]


ACTIVATIONS = {
    "gelu": Activation(_gelu, lambda x: x * np.vectorize(math.erfc)(-x / math.sqrt(2)) / 2),
    "gelu_tanh": Activation(_gelu_tanh, lambda x: x * (1 + np.tanh(_TANH_SCALE * (x + _TANH_CUBIC * x**3))) / 2),
    "relu": Activation(_relu, lambda x: np.where(x < 0, 0, x)),
    "silu": Activation(_silu, lambda x: x * (1 + np.tanh(x / 2)) / 2),
}
