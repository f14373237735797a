"""Bounds on what a kernel computes for a formula, by interval arithmetic that rounds outward."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import reduce
from typing import NamedTuple

import numpy as np

from .tree import FUNCTIONS, Array, Node

# Kernels round an operation by at most this many units in the last place.
ROUNDINGS = 4
# The error of exp, log and tanh, for which a GPU has approximate instructions.
FUNCTION_ERROR = 2.0**-10
# All kernels round these operations as IEEE 754 prescribes, and do not fuse them.
_CORRECTLY_ROUNDED = ("add", "subtract", "multiply", "divide", "sqrt")


class Enclosure(NamedTuple):
    """A value lies from ``low`` to ``high``, or is NaN if it ``may_be_nan``. The fields are arrays or numbers."""

    low: Array
    high: Array
    may_be_nan: Array = np.False_

    @property
    def may_be_zero(self) -> Array:
        return (self.low <= 0) & (self.high >= 0)

    @property
    def may_be_infinite(self) -> Array:
        return (self.low == -np.inf) | (self.high == np.inf)


@np.errstate(all="ignore")
def enclose(node: Node, variables: Mapping[str, Enclosure], dtype: str) -> Enclosure:
    """Return bounds on a formula in the arithmetic ``dtype``.

    For a table of the queries or keys, the variable "query" or "key" bounds its entries. The index of any other table
    must be a single number.

    >>> low, high, may_be_nan = enclose(("sqrt", ("subtract", 5.0, "x")), {"x": Enclosure(1.0, 9.0)}, "float32")
    >>> float(low), round(float(high), 4), bool(may_be_nan)
    (0.0, 2.0, True)
    """
    bounds = _enclose(node, variables, dtype, dtype)
    if dtype == "float64":
        return bounds
    wide = _enclose(node, variables, dtype, "float64")  # the Numba kernel evaluates formulas in float64
    low = np.minimum(bounds.low, wide.low)
    high = np.maximum(bounds.high, wide.high)
    return Enclosure(low, high, bounds.may_be_nan | wide.may_be_nan)


def _enclose(node: Node, variables: Mapping[str, Enclosure], dtype: str, constant_dtype: str) -> Enclosure:
    """Like ``enclose``, for a kernel that holds constants, and computes with them, in ``constant_dtype``."""
    match node:
        case str():
            return variables[node]
        case ("table", "query" | "key" as index, _):
            low, high, may_be_nan = variables[index]
            return Enclosure(_rounded(low, constant_dtype), _rounded(high, constant_dtype), may_be_nan)
        case ("table", index, table):
            position = _enclose(index, variables, dtype, constant_dtype).low
            return _constant(float(table.at(position)), constant_dtype)
        case (name, *arguments):
            operands = [_enclose(argument, variables, dtype, constant_dtype) for argument in arguments]
            if name in _EXACT:
                return _EXACT[name](*operands)
            if name == "multiply" and arguments[0] == arguments[1]:  # a square is never negative
                operands = [_absolute(operand) for operand in operands]
            bounds = rounded_outward(_ROUNDED[name](*operands), dtype)
            if name in _CORRECTLY_ROUNDED:
                return _with_constants(bounds, name, operands, dtype, constant_dtype)
            return bounds
    assert isinstance(node, float)
    return _constant(node, constant_dtype)


def _with_constants(
    bounds: Enclosure, name: str, operands: list[Enclosure], dtype: str, constant_dtype: str
) -> Enclosure:
    """Narrow the ``bounds`` of an operation to its one result, wherever each operand is a single number.

    Beyond the distance at which ``h`` is clipped to 1, ``1 - 1.5 * h + 0.5 * h**3`` is then 0, and not nearly 0.
    """
    result = FUNCTIONS[name](*(np.asarray(operand.low, constant_dtype) for operand in operands)).astype(np.float64)
    info = np.finfo(dtype)
    is_normal = (abs(result) >= info.tiny) & (abs(result) <= info.max)  # others may be flushed, or overflow
    is_constant = is_normal | (result == 0)
    for operand in operands:
        is_constant = is_constant & (operand.low == operand.high)
    low = np.where(is_constant, result, bounds.low)
    high = np.where(is_constant, result, bounds.high)
    return Enclosure(low, high, bounds.may_be_nan)


@np.errstate(all="ignore")
def rounded_outward(value: Enclosure, dtype: str) -> Enclosure:
    """Return ``value`` with room for rounding, overflow and underflow in ``dtype``. Zeros and infinities stay."""
    return Enclosure(-_rounded_up(-value.low, dtype), _rounded_up(value.high, dtype), value.may_be_nan)


def _rounded_up(bound: Array, dtype: str) -> Array:
    """Return an upper ``bound`` that still holds after a kernel has rounded the value to ``dtype``."""
    info = np.finfo(dtype)
    tiny = 4 * float(info.tiny)  # the CPU's exponential flushes the smallest normal numbers, too
    largest = float(info.max)
    raised = bound * (1 + np.sign(bound) * ROUNDINGS * float(info.eps))
    is_subnormal = (abs(raised) < tiny) & (raised != 0)  # it may be flushed to 0
    raised = np.where(is_subnormal, tiny * (raised > float(info.smallest_subnormal) / 4), raised)
    raised = np.where(np.isfinite(bound), np.maximum(raised, -largest), raised)
    return np.where(raised <= largest, raised, np.inf)  # also for the NaN of inf - inf


def _constant(number: float, dtype: str) -> Enclosure:
    rounded = _rounded(number, dtype)
    return Enclosure(rounded, rounded)


def _rounded(numbers: Array, dtype: str) -> Array:
    return np.float64(np.dtype(dtype).type(numbers))


def _negative(a: Enclosure) -> Enclosure:
    return Enclosure(-a.high, -a.low, a.may_be_nan)


def _add(a: Enclosure, b: Enclosure) -> Enclosure:
    cancels = ((a.low == -np.inf) & (b.high == np.inf)) | ((a.high == np.inf) & (b.low == -np.inf))
    return Enclosure(a.low + b.low, a.high + b.high, a.may_be_nan | b.may_be_nan | cancels)


def _of_corners(operation: np.ufunc, a: Enclosure, b: Enclosure, is_undefined: Array) -> Enclosure:
    """Enclose an ``operation`` whose extremes lie at the ends of its operands. It gives NaN where ``is_undefined``."""
    corners = [operation(x, y) for x in (a.low, a.high) for y in (b.low, b.high)]
    return Enclosure(reduce(np.fmin, corners), reduce(np.fmax, corners), a.may_be_nan | b.may_be_nan | is_undefined)


def _multiply(a: Enclosure, b: Enclosure) -> Enclosure:
    return _of_corners(np.multiply, a, b, (a.may_be_zero & b.may_be_infinite) | (a.may_be_infinite & b.may_be_zero))


def _divide(a: Enclosure, b: Enclosure) -> Enclosure:
    is_undefined = (a.may_be_zero & b.may_be_zero) | (a.may_be_infinite & b.may_be_infinite)
    low, high, may_be_nan = _of_corners(np.divide, a, b, is_undefined)
    return Enclosure(np.where(b.may_be_zero, -np.inf, low), np.where(b.may_be_zero, np.inf, high), may_be_nan)


def _exp(a: Enclosure) -> Enclosure:
    return Enclosure(np.exp(a.low - FUNCTION_ERROR), np.exp(a.high + FUNCTION_ERROR), a.may_be_nan)


def _log(a: Enclosure) -> Enclosure:
    low = np.log(np.maximum(a.low, 0)) - FUNCTION_ERROR
    high = np.log(np.maximum(a.high, 0)) + FUNCTION_ERROR
    return Enclosure(low, high, a.may_be_nan | (a.low < 0))


def _sqrt(a: Enclosure) -> Enclosure:
    return Enclosure(np.sqrt(np.maximum(a.low, 0)), np.sqrt(np.maximum(a.high, 0)), a.may_be_nan | (a.low < 0))


def _tanh(a: Enclosure) -> Enclosure:
    return Enclosure(np.tanh(a.low) - FUNCTION_ERROR, np.tanh(a.high) + FUNCTION_ERROR, a.may_be_nan)


def _absolute(a: Enclosure) -> Enclosure:
    return Enclosure(np.maximum(np.maximum(a.low, -a.high), 0), np.maximum(-a.low, a.high), a.may_be_nan)


def _minimum(a: Enclosure, b: Enclosure) -> Enclosure:
    return Enclosure(np.minimum(a.low, b.low), np.minimum(a.high, b.high), a.may_be_nan | b.may_be_nan)


def _maximum(a: Enclosure, b: Enclosure) -> Enclosure:
    return Enclosure(np.maximum(a.low, b.low), np.maximum(a.high, b.high), a.may_be_nan | b.may_be_nan)


def _comparison(a: Enclosure, b: Enclosure, *, always: Array, sometimes: Array) -> Enclosure:
    """Enclose a comparison that ``always`` or ``sometimes`` holds for numbers. With NaN, it is false."""
    return Enclosure(np.where(always & ~(a.may_be_nan | b.may_be_nan), 1.0, 0.0), np.where(sometimes, 1.0, 0.0))


def _equal(a: Enclosure, b: Enclosure) -> Enclosure:
    overlap = (a.low <= b.high) & (b.low <= a.high)
    return _comparison(a, b, always=(a.low == b.high) & (a.high == b.low), sometimes=overlap)


def _where(condition: Enclosure, a: Enclosure, b: Enclosure) -> Enclosure:
    takes_a = (condition.low != 0) | (condition.high != 0) | condition.may_be_nan
    takes_b = condition.may_be_zero | condition.may_be_nan
    low = np.minimum(np.where(takes_a, a.low, np.inf), np.where(takes_b, b.low, np.inf))
    high = np.maximum(np.where(takes_a, a.high, -np.inf), np.where(takes_b, b.high, -np.inf))
    return Enclosure(low, high, (takes_a & a.may_be_nan) | (takes_b & b.may_be_nan))


_ROUNDED: Mapping[str, Callable[..., Enclosure]] = {
    "add": _add,
    "subtract": lambda a, b: _add(a, _negative(b)),
    "multiply": _multiply,
    "divide": _divide,
    "exp": _exp,
    "log": _log,
    "sqrt": _sqrt,
    "tanh": _tanh,
}
# The operands of "and", "or" and "not" are 0 or 1.
_EXACT: Mapping[str, Callable[..., Enclosure]] = {
    "negative": _negative,
    "absolute": _absolute,
    "floor": lambda a: Enclosure(np.floor(a.low), np.floor(a.high), a.may_be_nan),
    "minimum": _minimum,
    "maximum": _maximum,
    "less": lambda a, b: _comparison(a, b, always=a.high < b.low, sometimes=a.low < b.high),
    "less_equal": lambda a, b: _comparison(a, b, always=a.high <= b.low, sometimes=a.low <= b.high),
    "equal": _equal,
    "and": _minimum,
    "or": _maximum,
    "not": lambda a: Enclosure(1 - a.high, 1 - a.low, a.may_be_nan),
    "where": _where,
}
