"""Trees of scores in float64: their values, and how far rounding in a kernel can move them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import TypeGuard

import numpy as np

from . import integers, tree
from .tree import FLOAT32_HUGE, FUNCTIONS, Array, Node, Table, is_beyond_float32, of_tokens, walk

PRODUCT, SQUARE = "product", "squared_distance"
VARIABLES = (PRODUCT, SQUARE, "query", "key", "head")
OPERATIONS = FUNCTIONS.keys() - {"floor_divide", "remainder", "power"}
# The most entries in the tables of a formula that are indexed by the head or by key - query. Tables of tokens may be
# longer, but then the budget counts them; see ``long_tables``.
MAX_ENTRIES = 1 << 16
# What an operation costs, in additions; others cost one.
_COSTS = {"exp": 25, "log": 35, "tanh": 40, "sqrt": 10, "divide": 6}
# Each function takes the value of an operation and its arguments, and returns the derivative by each argument.
# A tie of a minimum or maximum has the mean of both slopes.
PARTIALS: Mapping[str, Callable[..., Sequence[Array]]] = {
    "add": lambda *_: (1, 1),
    "subtract": lambda *_: (1, -1),
    "negative": lambda *_: (-1,),
    "multiply": lambda _value, a, b: (b, a),
    "divide": lambda value, _a, b: (1 / b, -value / b),
    "exp": lambda value, _a: (value,),
    "log": lambda _value, a: (1 / a,),
    "tanh": lambda value, _a: (1 - value * value,),
    "sqrt": lambda value, a: (np.where(a == 0, 0, 0.5 / value),),
    "absolute": lambda _value, a: (np.sign(a),),
    **dict.fromkeys(("minimum", "maximum"), lambda value, a, b: [np.where(a == b, 0.5, x == value) for x in (a, b)]),
    "where": lambda _value, condition, _a, _b: (0, condition != 0, condition == 0),
}
# Sizes count as four standard deviations of random roundings. A jump occurs in full, so its size needs this factor.
_STEP = 4
# From here on, float32 has fewer than three decimals.
_LARGE = 2.0**14


def cost_of(node: Node) -> int:
    """Return the time of a tree for each pair, in additions."""
    if not isinstance(node, tuple):
        return 0
    if node[0] == "table":
        return 1
    return _COSTS.get(node[0], 1) + sum(map(cost_of, node[1:]))


def evaluate(
    node: Node, variables: Mapping[str, Array], sizes: Mapping[str, Array], unit: float = 0.0
) -> tuple[Array, Array]:
    """Return the value of a tree and its size: rounding moves the value by at most ``unit`` times the size.

    ``sizes`` are those of the variables (running error analysis: Wilkinson, "Rounding Errors in Algebraic Processes").
    Without a ``unit``, sizes are not computed.
    """
    size: Array = 0.0
    value: Array = node  # a constant matches no case below
    match node:
        case _ if unit and of_tokens(node) is not None:  # kernels compute it in integers, and round only the result
            value = evaluate(node, variables, {})[0]
        case str():
            return np.asarray(variables[node], float), sizes.get(node, 0.0)
        case ("table", index, table):
            value = table.at(evaluate(index, variables, sizes)[0])
        case (name, *arguments):
            operands, operand_sizes = zip(*[evaluate(part, variables, sizes, unit) for part in arguments], strict=True)
            if name == "where" and unit:
                # A condition is true unless it is 0. A comparison near a tie has so large a size that it may flip.
                condition, condition_size = operands[0], operand_sizes[0]
                # -inf has no error. But if rounding may flip the condition, the key must count, so make it finite.
                lowest = np.where(np.abs(condition) < unit * condition_size, -FLOAT32_HUGE, -np.inf)
                operands = condition, *(np.where(branch == -np.inf, lowest, branch) for branch in operands[1:])
            value = np.asarray(FUNCTIONS[name](*operands), float)
            size = _inherited_size(name, value, operands, operand_sizes, unit) if unit else 0.0
            if name == "negative":  # it adds no rounding
                return value, size
    value = np.asarray(value, float)
    # A constant counts as exact. Only the operation that uses it adds a rounding error, below.
    if not unit or isinstance(node, float):
        return value, 0.0
    # Rounding the result adds its magnitude to the size, unless its arguments are exact and float32 holds it.
    is_exact = (size == 0) & (value == value.astype("f4"))
    return value, np.where(is_exact | ~np.isfinite(value), 0.0, size + np.abs(value))


def _inherited_size(name: str, value: Array, parts: tuple[Array, ...], sizes: tuple[Array, ...], unit: float) -> Array:
    """Return the size that the errors of its arguments give to an operation."""
    match name:
        case "less" | "less_equal" | "equal" | "floor":  # near a step, a kernel may land on its other side
            gap = np.abs(parts[0] - (np.round(parts[0]) if name == "floor" else parts[1]))
            return ((gap > 0) & (gap < unit * sum(sizes))) * _STEP / unit
        case "where":
            condition, if_true, if_false = parts
            gain = np.where(condition, if_false, if_true) - value  # if a kernel takes the other branch
            step = np.where(gain < 0, np.minimum(-gain, 1), gain)  # a lower score can only lose its weight
            may_flip = np.abs(condition) < unit * sizes[0]
            return np.where(condition, *sizes[1:]) + np.where(may_flip, step * _STEP / unit, 0)
        case "minimum" | "maximum":  # an argument counts if rounding may select it
            return sum(
                np.where(np.abs(a - value) <= unit * size, size, 0) for a, size in zip(parts, sizes, strict=True)
            )
        case "sqrt":  # its slope at 0 is infinite
            return np.fmin(0.5 * sizes[0] / np.abs(value), np.sqrt(sizes[0] / unit))
    slopes = PARTIALS[name](value, *parts) if name in PARTIALS and name != "absolute" else (1.0,) * len(parts)
    return sum(np.where(size == 0, 0, np.abs(slope) * size) for slope, size in zip(slopes, sizes, strict=True))


def needs_float64(node: Node | Table, lengths: Mapping[str, int]) -> bool:
    """Whether float32 would make a constant infinite or 0, or round large numbers whose last digits count."""
    match node:
        case float():
            return is_beyond_float32(node)
        case Table():
            return any(map(is_beyond_float32, node.magnitudes))
        case ("subtract" | "less" | "less_equal" | "equal", a, b) if _cancels(a, b) or _cancels(b, a):
            return True
        case ("floor", ("divide", dividend, _)) if _is_long_integer(dividend, lengths):
            return True
        case ("equal", a, b) if not (b == 0 and of_tokens(a)) and _is_long_integer(("maximum", a, b), lengths):
            return True
        case (_, *arguments):
            return any(needs_float64(argument, lengths) for argument in arguments)
    return False


def leaves_float32(formula: Node | None) -> bool:
    """Whether a step of a formula with tables, such as ``h[key] ** 3``, may overflow or underflow in float32."""
    steps: list[float] = []
    _exponents(formula, steps)
    if max(steps, default=0) >= 128:
        return True
    return min(steps, default=0) < -126 and not (_is_sum(formula) and max(steps) < 24 and _only_adds_tables(formula))


def _is_sum(node: Node | None) -> TypeGuard[tuple[str, Node, Node]]:
    return isinstance(node, tuple) and node[0] in ("add", "subtract")


def _only_adds_tables(formula: Node) -> bool:
    """Whether tables are only multiplied and added, so that a product that underflows is a negligible term."""
    harmless = "table", "add", "subtract", "negative", "multiply"
    return all(part[0] in harmless for part in walk(formula) if isinstance(part, tuple) and tree.tables_of(part))


def adds_large_table(formula: Node | None) -> bool:
    """Whether a table of only large numbers is added to a term with the score of the vectors, like a large bias."""
    for _, a, b in filter(_is_sum, walk(formula)):
        for term, rest in ((a, b), (b, a)):
            if _least_size(term) > _LARGE and tree.variables_of(rest) & {PRODUCT, SQUARE}:
                return True
    return False


def _exponents(node: Node | None, steps: list[float]) -> list[float]:
    """Return log2 of the least and the largest magnitude other than 0, and add those of all operations to ``steps``.

    A variable and its multiples, such as ``squared_distance / h[key] ** 2``, have none.
    """
    match node:
        case ("table", _, table):
            return list(map(math.log2, table.magnitudes))
        case ("exp", ("multiply", power, ("log", base))):
            pairs = product(_exponents(power, steps), _exponents(base, steps))
            exponents = [2 ** min(size, 64) * exponent for size, exponent in pairs]
        case ("multiply" | "divide" as name, a, b):
            pairs = product(_exponents(a, steps), _exponents(b, steps))
            exponents = [first + second if name == "multiply" else first - second for first, second in pairs]
        case ("sqrt", a):
            exponents = [exponent / 2 for exponent in _exponents(a, steps)]
        case (name, *arguments):
            exponents = [exponent for argument in arguments for exponent in _exponents(argument, steps)]
            if name in ("exp", "log", "tanh", *tree.PREDICATES):
                return [0.0]
        case _:
            return [math.log2(abs(node))] if isinstance(node, float) and 0 < abs(node) < math.inf else []
    steps += exponents
    return [min(exponents), max(exponents)] if exponents else []


def _is_long_integer(node: Node, lengths: Mapping[str, int]) -> bool:
    return integers.is_of_indices(node) and integers.magnitude(node, lengths) > 2**24


def _least_size(node: Node) -> float:
    """Return the least magnitude of a multiple of a table whose entries have one sign, and else 0."""
    match node:
        case ("table", _, table):
            least, largest = table.extremes
            return float(max(least, -largest, 0))
        case ("multiply", float() as factor, a) | ("multiply", a, float() as factor):
            return abs(factor) * _least_size(a)
        case ("divide", a, float() as divisor) if divisor:
            return _least_size(a) / abs(divisor)
        case ("negative", a):
            return _least_size(a)
    return 0.0


def _cancels(a: Node, b: Node) -> bool:
    """Whether ``a - b`` may lose digits: ``a`` has a table of large numbers that float32 rounds, and ``b`` is large.

    Tables of times are an example.
    """
    if not any(part.largest_rounded > _LARGE for part in walk(a) if isinstance(part, Table)):
        return False
    constants: Array = (getattr(part, "extremes", part) for part in walk(b) if isinstance(part, (float, Table)))
    return any(np.abs(numbers).max() > _LARGE for numbers in constants)
