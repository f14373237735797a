"""The range of a kernel's arithmetic, and the scores that leave it.

The references compute in float64, whose range is wider. They use this module to allow for overflow and underflow.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..scoring.definitions import bandwidths
from ..scoring.expressions.formula import evaluate
from ..scoring.expressions.tree import FUNCTIONS, Node
from ..scoring.scores.score import DotProduct, Score

# Kernels multiply scores by log2(e), and round them. So half of the largest number may already overflow.
OVERFLOW_MARGIN = 2.0
# A formula has left the range if that changes its score by more than this share.
_FORMULA_CHANGE = 2.0**-24
# No kernel that splits weights has more keys in a tile.
_SPLIT_TILE_KEYS = 64
# Tensor cores truncate each term at 2^-24 of their running sum, which on average loses this share of its largest value.
_TRUNCATION = 2.0**-26
# Attention adds up at most this many keys in that way, or twice as many on tensor cores that keep one more bit.
_TRUNCATED_KEYS = 16384


@dataclass(frozen=True, slots=True)
class FloatLimits:
    """The ``largest`` number of a kernel's sums, and the smallest normal one, ``tiny``.

    Underflow may move a number by ``step``. The next three are relative to the largest weight of a row: a weight below
    ``min_weight`` may count as 0, each weight may be off by ``weight_step``, and its product with a value by
    ``term_step``.

    With ``splits_weights``, attention may split float32 weights into two float16 parts; see ``split_errors``.
    """

    largest: float
    tiny: float
    step: float
    min_weight: float
    weight_step: float
    term_step: float
    on_gpu: bool
    splits_weights: bool


def float_limits(arithmetic: str, *, on_gpu: bool) -> FloatLimits:
    """Return the limits of a kernel whose weights have the type ``arithmetic``.

    The limits of weights are twice those in the manual, because kernels decide by rounded scores.
    """
    info = np.finfo(np.float64 if arithmetic == "float64" else np.float32)
    step = term_step = float(info.smallest_subnormal)
    min_weight = 2.0**-959 if arithmetic == "float64" else 2.0**-99
    # On a GPU, the largest weight of a row is far below 1, so that sums cannot overflow. Small terms underflow earlier.
    if on_gpu and arithmetic == "float64":
        term_step = 2.0**40 * step
    elif on_gpu:
        step = float(info.tiny)  # subnormal float32 numbers are flushed to 0
        min_weight = term_step = 2.0**-89
    return FloatLimits(
        largest=float(info.max),
        tiny=float(info.tiny),
        step=step,
        min_weight=min_weight,
        weight_step=2.0**-36 if arithmetic == "float16" else 0.0,
        term_step=term_step,
        on_gpu=on_gpu,
        splits_weights=on_gpu and arithmetic == "float32",
    )


def truncation_error(weight_dtype: str | None, keys: np.ndarray) -> np.ndarray:
    """Return what a GPU may lose of each sum over this many ``keys``, relative to its largest running sum.

    Only the sums of 16-bit weights stay on tensor cores for more than one tile.
    """
    if weight_dtype not in ("float16", "bfloat16"):
        return np.zeros(keys.shape)
    return _TRUNCATION * np.minimum(keys, _TRUNCATED_KEYS)


def split_errors(weights: np.ndarray) -> np.ndarray:
    """Return what the ``weights`` (..., n) of consecutive keys, at most 1, may lose in two float16 parts.

    The parts resolve 2^-39 of the largest weight in their tile, and keep at least 11 bits of each weight.
    """
    keys = weights.shape[-1]
    maxima = np.maximum.reduceat(weights, np.arange(0, keys, _SPLIT_TILE_KEYS), axis=-1)
    # A kernel's tile lies within a group of keys and its two neighbours. Those beyond the ends may have any weight.
    padded = np.pad(maxima, [*[(0, 0)] * (weights.ndim - 1), (1, 1)], constant_values=1.0)
    maxima = np.maximum(maxima, np.maximum(padded[..., :-2], padded[..., 2:]))
    maxima[..., -2:] = 1.0  # the last group may be short
    return np.minimum(2.0**-11 * weights, 2.0**-39 * np.repeat(maxima, _SPLIT_TILE_KEYS, axis=-1)[..., :keys])


def base_factors(score: Score, dim: int) -> tuple[float, float]:
    """Return the smallest and the largest of 1 and the factors that turn raw products or squares into the base.

    A kernel may apply these factors before or after it sums, so its sums may be that much larger or smaller.
    """
    factors = [abs(score.scale) or 1.0] if isinstance(score, DotProduct) else bandwidths(score, dim) ** -2.0
    return float(min(1.0, *factors)), float(max(1.0, *factors))


def base_underflow(score: Score, keys: np.ndarray, base: np.ndarray, limits: FloatLimits) -> np.ndarray:
    """Return how far underflow may move the products or squared distances ``base`` (..., n) of ``keys`` (n, D)."""
    _, largest_factor = base_factors(score, keys.shape[1])
    error = keys.shape[1] * largest_factor * limits.step
    if isinstance(score, DotProduct):  # a scaled query may be subnormal, too
        return error + (np.abs(_finite(keys)) * limits.step).sum(axis=1)
    errors = np.minimum(error, base)
    errors[~np.isfinite(base)] = 0.0
    errors *= 2  # because the first order halves what a root can lose
    return errors


@dataclass(frozen=True, slots=True, eq=False)
class ScoreOverflows:
    """The pairs of finite vectors whose score ``may_be_nan`` or +inf in a kernel, and those that it ``may_drop``.

    A dropped pair has the score -inf, or what a formula makes of an infinity.
    """

    may_be_nan: np.ndarray
    may_drop: np.ndarray


def largest_magnitude(array: np.ndarray) -> float:
    """Return ``abs(array).max()``, which may be NaN."""
    return float(max(array.max(), -array.min()))


@np.errstate(all="ignore")
def score_overflows(
    score: Score, queries: np.ndarray, keys: np.ndarray, base: np.ndarray, scores: np.ndarray,
    indices: Mapping[str, Any], limits: FloatLimits, largest: Callable[[np.ndarray], float] = largest_magnitude,
) -> ScoreOverflows | None:  # fmt: skip
    """Return the pairs that may overflow, or None if there are none.

    ``base`` and ``scores`` (..., R, n) belong to ``queries`` (..., R, D) and ``keys`` (n, D). ``indices`` are the
    variables "query", "key" and "head" of a formula. ``largest`` may be a compiled ``largest_magnitude``.
    """
    if isinstance(score, DotProduct):
        rises, falls = _overflowing_products(score, queries, keys, largest(keys), limits)
    else:
        rises, falls = np.False_, _overflowing_distances(score, keys.shape[1], base, limits)
    if score.formula is not None:
        limited_base = base if isinstance(score, DotProduct) or not falls.any() else np.where(falls, np.inf, base)
        limited, has_left = _limited_formula(score.formula, {**indices, score.variable: limited_base}, limits)
        changes = rises | falls
        if has_left:
            exact = evaluate(score.formula, {**indices, score.variable: base}, {})[0]
            is_close = np.abs(limited - exact) <= _FORMULA_CHANGE * np.maximum(1, np.abs(exact))
            changes = changes | (np.isfinite(exact) & ~is_close)
        rises = rises | (changes & (limited != -np.inf))
        falls = changes
    elif isinstance(score, DotProduct) and score.softcap is not None:  # the cap keeps only the sign, which may be wrong
        falls = rises | falls
    if not largest(scores) <= limits.largest:  # a bias may be as large as the type allows
        rounded = scores.astype(np.float32 if limits.largest < np.finfo(np.float64).max else np.float64)
        rises = rises | (np.isfinite(scores) & (rounded == np.inf))
        falls = falls | (np.isfinite(scores) & (rounded == -np.inf))
    if not (rises.any() or falls.any()):
        return None
    is_finite = np.isfinite(queries).all(axis=-1, keepdims=True) & np.isfinite(keys).all(axis=-1)
    return ScoreOverflows(rises & is_finite, falls & is_finite)


def _overflowing_products(
    score: DotProduct, queries: np.ndarray, keys: np.ndarray, largest_key: float, limits: FloatLimits
) -> tuple[Any, Any]:
    """Return the pairs whose positive terms may add up to inf, and those whose negative terms may add up to -inf."""
    limit = limits.largest / OVERFLOW_MARGIN
    # The CPU scales the queries first. A GPU may scale the finished product.
    scale = max(abs(score.scale), 1.0) if limits.on_gpu else abs(score.scale)
    queries = scale * _finite(queries)
    largest_query = np.abs(queries).max()
    if largest_query < limit and largest_query * largest_key * keys.shape[1] < limit:
        return np.False_, np.False_
    queries = np.copysign(1.0, score.scale) * queries
    keys = _finite(keys)
    positive_queries, negative_queries = np.maximum(queries, 0), np.maximum(-queries, 0)
    positive_keys, negative_keys = np.maximum(keys, 0).T, np.maximum(-keys, 0).T
    positive = positive_queries @ positive_keys + negative_queries @ negative_keys
    negative = positive_queries @ negative_keys + negative_queries @ positive_keys
    is_infinite_query = np.abs(queries).max(axis=-1, keepdims=True) >= limit
    return is_infinite_query | (positive >= limit), is_infinite_query | (negative >= limit)


def _overflowing_distances(score: Score, dim: int, base: np.ndarray, limits: FloatLimits) -> Any:
    """Return the pairs whose squared distance may be inf, before or after it is divided by the bandwidth."""
    smallest_factor, _ = base_factors(score, dim)
    limit = limits.largest / OVERFLOW_MARGIN * smallest_factor
    return np.False_ if base.max() < limit else base >= limit


def _limited_formula(formula: Node, variables: Mapping[str, Any], limits: FloatLimits) -> tuple[np.ndarray, bool]:
    """Return the value of a formula whose steps overflow and underflow as in a kernel, and whether any step does."""
    has_left = False

    def limited(node: Node) -> np.ndarray:
        nonlocal has_left
        if not isinstance(node, tuple) or node[0] == "table":
            return evaluate(node, variables, {})[0]
        value = np.asarray(FUNCTIONS[node[0]](*map(limited, node[1:])), float)
        sizes = np.abs(value)
        overflows = (sizes > limits.largest) & (sizes < np.inf)
        underflows = (sizes < 4 * limits.tiny) & (sizes > 0)  # exponentials flush the smallest normal numbers
        if not (overflows.any() or underflows.any()):
            return value
        has_left = True
        return np.where(overflows, value * np.inf, np.where(underflows, 0.0, value))

    value = limited(formula)
    return value, has_left


def _finite(values: np.ndarray) -> np.ndarray:
    return np.where(np.isfinite(values), values, 0.0)
