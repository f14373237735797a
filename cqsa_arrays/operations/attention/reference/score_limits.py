"""Upper limits of the scores of whole ranges of pairs and of their errors, by interval arithmetic on definitions.

The planner's skipping has limits of its own. The reference must not use them: a fault there would cancel.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from itertools import product
from typing import NamedTuple

import numpy as np

from ....scoring.attention import Attention
from ....scoring.definitions import bias_by_distance, scores_of
from ....scoring.expressions.tree import FUNCTIONS, Array, Node
from ....scoring.ranges import Range
from ....scoring.scores.bias import DistanceBias
from ....scoring.scores.score import Score

# These are monotonic in each argument, so their extremes lie at the corners. A divisor must keep its sign.
_MONOTONIC = frozenset((
    "add", "subtract", "multiply", "divide", "negative", "minimum", "maximum", "floor", "exp", "log", "sqrt", "tanh",
    "less", "less_equal",
))  # fmt: skip


class Interval(NamedTuple):
    """The least and the largest of some numbers. If one of them may be NaN, so is a limit."""

    low: Array
    high: Array


def score_limit(
    attention: Attention, heads: Range, rows: np.ndarray, keys: Range, base: Interval, unit: float
) -> Array:
    """Return a limit (g, R, c) on the scores of ``rows`` and ``keys`` whose base lies in each of c intervals.

    It leaves out the biases. It also holds if each step of a formula is off by ``unit`` of its result.
    """
    score = attention.score
    if score.formula is None:  # built-in scores are monotonic
        unbiased = Attention(attention.mask, score)
        at_ends = (scores_of(unbiased, heads, end, np.zeros(1), rows, rows, 0.0)[0] for end in base)
        return reduce(np.maximum, at_ends)
    limits = enclose(score.formula, _variables(score, heads, rows, keys, base), unit)
    return np.broadcast_to(np.where(np.isnan(limits.low), np.nan, limits.high), base.low.shape)


def formula_size_limit(
    score: Score, heads: Range, rows: np.ndarray, keys: Range, base: Interval, base_sizes: Array, unit: float
) -> np.ndarray:
    """Return a limit (g, R) on the size of a formula's score plus its magnitude, if the base lies in any interval.

    It is NaN or inf if the formula may jump, or may not be finite.
    """
    assert score.formula is not None
    variables = _variables(score, heads, rows, keys, base)
    limits, sizes = enclose_with_size(score.formula, variables, {score.variable: base_sizes}, unit)
    return np.broadcast_to(sizes + _magnitude(limits), base.low.shape).max(axis=2)


def _variables(score: Score, heads: Range, rows: np.ndarray, keys: Range, base: Interval) -> dict[str, Interval]:
    head = score.first_head + np.arange(heads.start, heads.stop, dtype=float)[:, None, None]
    query = rows[:, None].astype(float)
    return {
        score.variable: base,
        "head": Interval(head, head),
        "query": Interval(query, query),
        "key": Interval(np.float64(keys.start), np.float64(keys.stop - 1)),
    }


def bias_limit(bias: DistanceBias | None, heads: Range, rows: np.ndarray, keys: Range) -> np.ndarray:
    """Return a limit (g, R) on the ``bias`` of ``rows`` and ``keys``. Beyond its table, it is largest at one end."""
    if bias is None:
        return np.zeros((len(heads), len(rows)))
    head = np.arange(heads.start, heads.stop)
    distances = np.array([keys.start, keys.stop - 1]) - rows[:, None]
    at_ends = bias_by_distance(bias, head, distances).max(axis=2)
    table = bias.numbers[head % len(bias.numbers), 2:]
    meets_table = (distances[:, 0] < bias.first + table.shape[1]) & (distances[:, 1] >= bias.first)
    return np.where(meets_table, np.maximum(at_ends, table.max(axis=1, keepdims=True)), at_ends)


def enclose(node: Node, variables: Mapping[str, Interval], unit: float) -> Interval:
    """Return limits on the value of a formula, in which each step may be off by ``unit`` of its result."""
    match node:
        case str():
            return variables[node]
        case ("table", index, table):
            low, high = enclose(index, variables, 0.0)
            if np.array_equal(low, high):
                return Interval(table.at(low), table.at(low))
            return Interval(*np.array(table.extremes if table.is_finite else (np.nan, np.nan)))
        case (name, *arguments):
            low, high = _of_operation(name, [enclose(argument, variables, unit) for argument in arguments])
            return Interval(low * (1 - unit * np.sign(low)), high * (1 + unit * np.sign(high)))
    constant = np.asarray(node, float)
    return Interval(constant, constant)


def enclose_with_size(
    node: Node, variables: Mapping[str, Interval], sizes: Mapping[str, Array], unit: float
) -> tuple[Interval, Array]:
    """Return limits on the exact value of a formula, and one on the size that ``evaluate`` gives it."""
    if not isinstance(node, tuple):
        return enclose(node, variables, 0.0), sizes.get(node, 0.0) if isinstance(node, str) else 0.0
    name, *arguments = node
    if name == "table":
        limits = enclose(node, variables, 0.0)
        return limits, _magnitude(limits)
    parts, part_sizes = zip(*[enclose_with_size(part, variables, sizes, unit) for part in arguments], strict=True)
    limits = _of_operation(name, list(parts))
    match name:
        case "add" | "subtract" | "negative" | "absolute" | "minimum" | "maximum" | "tanh":  # no slope exceeds 1
            inherited = sum(part_sizes)
        case "multiply":
            inherited = _magnitude(parts[1]) * part_sizes[0] + _magnitude(parts[0]) * part_sizes[1]
        case "divide":
            least_divisor = _of_operation("absolute", [parts[1]]).low
            inherited = (part_sizes[0] + _magnitude(limits) * part_sizes[1]) / least_divisor
        case "exp":
            inherited = limits.high * part_sizes[0]
        case "log":
            inherited = part_sizes[0] / parts[0].low
        case "sqrt":
            inherited = np.fmin(0.5 * part_sizes[0] / np.abs(limits.low), np.sqrt(part_sizes[0] / unit))
        case _:
            inherited = np.nan
    return limits, inherited + _magnitude(limits)


def _magnitude(interval: Interval) -> Array:
    return np.maximum(np.abs(interval.low), np.abs(interval.high))


def _of_operation(name: str, parts: list[Interval]) -> Interval:
    if name == "where":
        condition, if_true, if_false = parts
        is_true = (condition.low > 0) | (condition.high < 0)
        is_false = (condition.low == 0) & (condition.high == 0)
        either = _hull([*if_true, *if_false])
        return Interval(*(np.select([is_true, is_false], [if_true[end], if_false[end]], either[end]) for end in (0, 1)))
    if name == "absolute":
        low, high = parts[0]
        return Interval(np.maximum(np.maximum(low, -high), 0.0), np.maximum(-low, high))
    if name not in _MONOTONIC:  # "equal", "and", "or" and "not"
        return Interval(np.float64(0), np.float64(1))
    low, high = _hull([np.asarray(FUNCTIONS[name](*corner), float) for corner in product(*parts)])
    is_unknown = np.False_
    if name in ("less", "less_equal"):  # a comparison loses NaN
        is_unknown = reduce(np.logical_or, [np.isnan(end) for part in parts for end in part])
    elif name == "divide":
        is_unknown = _has_zero(parts[1])
    elif name == "multiply":  # 0 times inf is NaN
        is_unknown = (_has_zero(parts[0]) | _has_zero(parts[1])) & (np.isinf(low) | np.isinf(high))
    return Interval(np.where(is_unknown, np.nan, low), np.where(is_unknown, np.nan, high))


def _has_zero(interval: Interval) -> Array:
    return (interval.low <= 0) & (interval.high >= 0)


def _hull(numbers: list[Array]) -> Interval:
    return Interval(reduce(np.minimum, numbers), reduce(np.maximum, numbers))
