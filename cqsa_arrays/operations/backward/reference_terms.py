"""What one tile of pairs adds to gradients and column sums in float64, and how far a kernel's terms may be off."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from ...planner.sample import Sample
from ...scoring.definitions import LONG_DIM, bandwidths, base_of, slopes_of
from ...scoring.expressions.derivative import derivative
from ...scoring.expressions.formula import evaluate
from ...scoring.scores.score import DotProduct
from ..exact import (
    MIN_WEIGHTS,
    ScoreTile,
    finite,
    limits_of,
    norms,
    unit_roundoff,
)
from ..float_limits import OVERFLOW_MARGIN, base_factors, base_underflow, split_errors
from ..summation import pairwise_product, row_sums
from .reference_delta import ValueRange, exact_deltas

# The error of a weight and of the sums that it enters, in roundings.
SUM_ROUNDINGS = 64
# The bound on a weight is at most e to this power, so that it stays finite.
_MAX_EXPONENT = 80.0


class Terms(NamedTuple):
    """What one tile adds to an ``output``. Each array has a row for each query or key that owns a sum.

    ``values`` is already summed over the tile. ``errors``, ``sizes`` and ``magnitudes`` have a column for each term.
    ``magnitudes`` bound the numbers that a kernel makes of finite inputs on the way to a term.
    """

    output: str
    values: np.ndarray
    errors: np.ndarray
    sizes: np.ndarray
    magnitudes: np.ndarray
    is_open: Any
    is_flushed: Any = False


class _Weights(NamedTuple):
    """The weights P of a tile, and their ``errors``, of which ``relative_errors`` are those that rounding causes.

    ``magnitudes`` are the largest weights that a kernel may have, or inf where overflow may give NaN. ``is_open``
    marks the pairs of queries whose scores have all overflowed to -inf, so that they have no weights.
    """

    values: np.ndarray
    errors: np.ndarray
    relative_errors: np.ndarray
    magnitudes: np.ndarray
    is_open: np.ndarray


def _weights(sample: Sample, tile: ScoreTile, m: np.ndarray, normalizer: Any, unit: float) -> _Weights:
    """Return exp(score - ``m``) / ``normalizer``, and how far a kernel's weights may be from that."""
    limits = limits_of(sample)
    exponents = tile.scores - m
    exponent_errors = tile.errors + unit * (SUM_ROUNDINGS + np.abs(m))
    highest = exponents + exponent_errors
    # The stored m is a rounded score. If that error is large, the exact score may exceed it by more than exp can take.
    excess = np.clip(exponents - np.log(normalizer), 0.0, exponent_errors)
    exponents = np.where(exponent_errors > 1, exponents - finite(excess), exponents)
    weights = np.exp(exponents) / normalizer
    # An error e of a score changes its weight by the factor exp(e), also a weight that is 0 in float64.
    upper = np.exp(np.minimum(highest, _MAX_EXPONENT)) / normalizer
    errors = upper * -np.expm1(-np.fmax(highest - exponents, exponent_errors))
    errors += np.minimum(upper, max(limits.min_weight, limits.weight_step))  # it may count as 0

    magnitudes = np.minimum(finite(upper), 1.0)
    is_open = np.zeros(weights.shape, bool)
    if tile.overflows is not None:
        is_open = tile.overflows.may_drop & (m == -np.inf)
        errors = np.where(tile.overflows.may_drop, np.maximum(errors, upper), errors)
        weights[is_open] = errors[is_open] = 0.0
        # A dropped pair is hidden, so it does not get the NaN of its query.
        magnitudes[tile.overflows.may_be_nan | (tile.overflows.may_drop & np.isnan(weights))] = np.inf
    return _Weights(weights, errors, np.expm1(np.minimum(exponent_errors, _MAX_EXPONENT)), magnitudes, is_open)


class _Products(NamedTuple):
    """The ``values`` of grad_output . v in a tile, and the ``sizes`` that a kernel rounds in them.

    ``finite_sizes`` leave out NaN and infinities of the inputs. ``grad_nans`` is NaN for a query whose ``grad`` is not
    finite, and otherwise 0.
    """

    grad: np.ndarray
    v: np.ndarray
    values: np.ndarray
    sizes: np.ndarray
    finite_sizes: np.ndarray
    grad_nans: np.ndarray


class TileTerms:
    """What a tile adds to the outputs of its keys or, unless ``of_keys``, of its queries."""

    def __init__(self, sample: Sample, batch: int, head: int, tile: ScoreTile, *, of_keys: bool) -> None:
        self._sample = sample
        self._batch = batch
        self._head = head
        self._tile = tile
        self._of_keys = of_keys
        self._arrays = sample.inputs.named | sample.outputs.named
        self._unit = unit_roundoff("float64" if sample.arithmetic == "float64" else "float32")
        self._limits = limits_of(sample)
        self._is_hidden = tile.scores == -np.inf
        if tile.overflows is not None:  # float64 itself may have overflowed to -inf
            self._is_hidden &= ~tile.overflows.may_drop
        self._normalizer = self._of_queries("l")
        self._weights = _weights(sample, tile, self._of_queries("m"), self._normalizer, self._unit)
        self._is_open = self._weights.is_open.any(axis=0 if of_keys else 1)

    def terms(self, range_of_values: Callable[[], ValueRange], *, doubts_delta: bool) -> Iterator[Terms]:
        """Yield the terms of each output.

        With ``doubts_delta``, the terms of keys use the exact delta wherever the stored one is not finite.
        """
        has_values = "v" in self._arrays  # column sums have none
        if not (self._of_keys and has_values):
            yield self._weight_sums()
        if has_values:
            products = self._products()
            yield self._dv(products) if self._of_keys else self._delta(products)
            yield self._dq_or_dk(products, range_of_values, doubts_delta)

    def _of_queries(self, name: str) -> Any:
        """Return the tile's rows of an array. Only l may be absent, and is then 1."""
        if name not in self._arrays:
            return 1.0
        return self._tile.queries.read(name)

    def _visible(self, pairs: np.ndarray) -> np.ndarray:
        """Return ``pairs`` with 0 where they are hidden, and with a row for each owner of a sum."""
        pairs = np.where(self._is_hidden, 0.0, pairs)
        return pairs.T if self._of_keys else pairs

    def _overflows(self, sizes: np.ndarray) -> np.ndarray:
        """Return inf where a difference of two numbers of these ``sizes`` may overflow, and otherwise 0.

        A kernel computes it also for a weight of 0, and 0 times inf is NaN.
        """
        return np.where(sizes > self._limits.largest / (2 * OVERFLOW_MARGIN), np.inf, 0.0)

    def _weight_sums(self) -> Terms:
        weights = self._visible(self._weights.values)
        errors = self._visible(self._weights.errors)
        magnitudes = self._visible(self._weights.magnitudes)
        output = "sums" if self._of_keys else "total"
        return Terms(output, row_sums(weights), errors, weights, magnitudes, self._is_open)

    def _products(self) -> _Products:
        grad = self._of_queries("grad_output")
        v = self._tile.keys.read("v")
        sizes = np.abs(grad) @ np.abs(v).T
        finite_sizes = sizes if np.isfinite(sizes).all() else np.abs(finite(grad)) @ np.abs(finite(v)).T
        return _Products(grad, v, grad @ v.T, sizes, finite_sizes, (grad * 0).sum(axis=1, keepdims=True))

    def _dv(self, products: _Products) -> Terms:
        """Return the terms of P^T grad_output."""
        weights = self._weights
        grad = products.grad
        lengths = norms(grad)[:, None]
        values = pairwise_product(self._visible(weights.values + products.grad_nans), finite(grad))
        errors = self._visible(weights.errors * lengths + self._limits.step * np.sqrt(grad.shape[1]))
        magnitudes = self._visible(weights.magnitudes * np.maximum(norms(finite(grad))[:, None], 1.0))
        return Terms("dv", values, errors, self._visible(weights.values * lengths), magnitudes, self._is_open)

    def _delta(self, products: _Products) -> Terms:
        """Return the terms of the sum of P * (grad_output . v). A kernel takes it from the forward pass."""
        weights = self._weights
        limits = self._limits
        width = products.v.shape[1]
        terms = self._visible(weights.values * products.values + products.grad_nans)
        errors = weights.errors * products.sizes
        if max(width, self._tile.k.shape[1]) > LONG_DIM:  # that bound would outgrow delta, whose terms cancel
            sum_errors = weights.values * self._unit * SUM_ROUNDINGS + np.minimum(weights.errors, limits.min_weight)
            errors = weights.errors * np.abs(products.values) + sum_errors * products.sizes
        errors += limits.term_step * width * (1 + norms(products.grad)[:, None])
        if limits.splits_weights:
            errors += split_errors(np.minimum(finite(weights.values), 1.0)) * products.sizes
        # The forward pass sums the values before it divides by l.
        sums = np.maximum(products.finite_sizes, np.abs(finite(products.v)).max(axis=1)) * np.fmax(
            self._normalizer, 1.0
        )
        magnitudes = np.fmax(weights.magnitudes * np.maximum(sums, 1.0), self._overflows(products.finite_sizes))
        return Terms("delta", row_sums(terms), self._visible(errors), terms, self._visible(magnitudes), self._is_open)

    def _dq_or_dk(self, products: _Products, range_of_values: Callable[[], ValueRange], doubts_delta: bool) -> Terms:
        """Return the terms that follow from dS = P * (grad_output . v - delta) * slope."""
        sample, tile, limits = self._sample, self._tile, self._limits
        weights, weight_errors = self._weights.values, self._weights.errors
        slopes, slope_errors = _slopes(sample, self._head, tile, 4 * self._unit)
        delta = self._of_queries("delta")
        magnitudes = self._magnitudes(products, delta, slopes, range_of_values)
        delta_may_be_nan = np.zeros(delta.shape, bool)
        if doubts_delta and self._of_keys:
            delta, delta_may_be_nan = exact_deltas(sample, self._batch, self._head, tile.queries.numbers, delta)
        differences = products.values - delta
        width = products.v.shape[1]
        # The error of the differences, by rounding and by underflow.
        noise = self._unit * (4 * products.sizes + np.sqrt(width) * np.abs(products.values)) + limits.term_step * width
        if "delta_error" in self._arrays:  # this delta is not the one that the kernel used
            noise = noise + self._of_queries("delta_error")
        upper = weights + weight_errors
        errors = np.abs(differences) * (weight_errors * np.abs(slopes) + upper * slope_errors)
        errors += upper * noise * np.abs(slopes)
        errors += np.minimum(limits.step * (1 + np.abs(slopes)), upper * np.abs(differences * slopes))  # underflow

        # Mark the rows with an infinite term that a kernel may turn into NaN, as by a weight or slope that it flushes.
        is_flushed: Any = False
        is_infinite = np.isinf(differences)
        if is_infinite.any():
            min_weight = max(MIN_WEIGHTS[sample.arithmetic], limits.min_weight)
            has_tiny_weight = weights / (1 + self._weights.relative_errors) < min_weight
            is_negligible = has_tiny_weight | (np.abs(slopes) < slope_errors)
            # The CPU kernel makes all weights of a query NaN if its grad_output is infinite. A GPU keeps them.
            may_be_nan = is_negligible | delta_may_be_nan | np.isnan(products.grad_nans)
            is_flushed = self._visible(is_infinite & may_be_nan).any(axis=1)
            weights = np.where(is_infinite & (weights == 0), 1.0, weights)  # float64 has underflowed: keep the infinity

        terms = self._visible(weights * differences * slopes)
        values, lengths = _vector_gradients(sample, tile, terms, of_keys=self._of_keys)
        # A kernel may apply the scale or bandwidth to the vectors, or to the finished sum.
        dim = tile.q.shape[1]
        smallest_factor, largest_factor = base_factors(sample.attention.score, dim)
        underflow = limits.step * np.sqrt(dim) * (self._visible(np.array(largest_factor)) + np.abs(terms))
        errors = self._visible(errors) * lengths + underflow
        magnitudes = self._visible(magnitudes) * np.fmax(lengths / smallest_factor, 1.0)
        if not isinstance(sample.attention.score, DotProduct):  # a difference may overflow, also without weight
            spans = np.add.outer(*(np.abs(finite(points)).max(axis=1) for points in (tile.q, tile.k)))
            spans = spans * (2 * largest_factor if limits.on_gpu else 1.0)
            magnitudes = np.fmax(magnitudes, self._visible(np.where(spans > limits.largest, np.inf, 0.0)))
        output = "dk" if self._of_keys else "dq"
        return Terms(output, values, errors, terms * lengths, magnitudes, self._is_open, is_flushed)

    def _magnitudes(
        self, products: _Products, delta: np.ndarray, slopes: Any, range_of_values: Callable[[], ValueRange]
    ) -> np.ndarray:
        """Return a bound on the numbers that a kernel makes of finite inputs on the way to dS."""
        delta_sizes = np.abs(finite(delta))
        if not np.isfinite(delta).all():  # it may have overflowed, by values that are not in this tile
            grad_sums = np.abs(finite(products.grad)).sum(axis=1, keepdims=True)
            bounds = np.maximum(grad_sums, 1.0) * range_of_values().largest * np.fmax(self._normalizer, 1.0)
            delta_sizes = np.where(np.isfinite(delta), delta_sizes, bounds)
        sizes = np.maximum(products.finite_sizes, delta_sizes)
        magnitudes = self._weights.magnitudes * np.maximum(2 * sizes, 1.0) * np.fmax(np.abs(slopes), 1.0)
        if self._limits.on_gpu:  # it scales the differences before it multiplies them by the weights
            _, largest_factor = base_factors(self._sample.attention.score, self._tile.q.shape[1])
            sizes = sizes * np.maximum(np.abs(finite(slopes)) * largest_factor, 1.0)
        return np.fmax(magnitudes, self._overflows(sizes))


def _vector_gradients(
    sample: Sample, tile: ScoreTile, terms: np.ndarray, *, of_keys: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Return dk or dq for the gradients ``terms`` of the pairs, and the norms of the vectors that these multiply.

    Vectors and norms that overflow become the largest float, so that a term of 0 stays 0.
    """
    score = sample.attention.score
    owners, partners = map(finite, (tile.k, tile.q) if of_keys else (tile.q, tile.k))
    if isinstance(score, DotProduct):
        partners = np.nan_to_num(score.scale * partners)
        return pairwise_product(terms, partners), np.nan_to_num(norms(partners))
    values = np.empty_like(owners)
    widths = bandwidths(score, owners.shape[1])
    for d, width in enumerate(widths):
        derivatives = 2 * (owners[:, d, None] - partners[:, d]) / width / width
        values[:, d] = row_sums(terms * np.nan_to_num(derivatives))
    return values, np.nan_to_num(_derivative_norms(owners, partners, widths), nan=np.finfo(np.float64).max)


def _derivative_norms(owners: np.ndarray, partners: np.ndarray, widths: np.ndarray) -> np.ndarray:
    """Return the norms of the derivatives of squared distances. Each pair has a unit, so that squares stay in range."""
    units = np.maximum.outer(*(np.abs(points / widths / widths).max(axis=1) for points in (owners, partners)))
    units[units == 0] = 1.0
    squares = np.zeros(units.shape)
    for d, width in enumerate(widths):
        squares += np.square((owners[:, d, None] - partners[:, d]) / width / width / units)
    return 2 * units * np.sqrt(squares)


def _slopes(sample: Sample, head: int, tile: ScoreTile, unit: float) -> tuple[Any, Any]:
    """Return the derivatives of the scores by their products or squared distances, and bounds on their errors."""
    score = sample.attention.score
    queries = tile.queries.numbers
    keys = tile.keys.numbers
    slopes = slopes_of(score, head, tile.base, queries, keys)
    formula = derivative(score.node, score.variable)  # a kernel evaluates this, and rounds each step
    if isinstance(formula, float):
        return slopes, 0.0
    sizes = (2 + np.sqrt(tile.q.shape[1]) / 4) * np.abs(tile.base)
    if isinstance(score, DotProduct):
        sizes += np.abs(base_of(score, np.abs(tile.q), np.abs(tile.k)))
    sizes += base_underflow(score, tile.k, tile.base, limits_of(sample)) / unit
    variables = {score.variable: tile.base, "query": queries[:, None], "key": keys, "head": head}
    _, slope_sizes = evaluate(formula, variables, {score.variable: sizes}, unit)
    return slopes, unit * slope_sizes
