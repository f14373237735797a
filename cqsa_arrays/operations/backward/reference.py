"""Gradients and column sums of sampled queries and keys in float64, with the errors that rounding may cause.

A key needs m, l and delta of all its queries. They are taken from the file, and checked for the sampled queries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from ...planner.sample import Expected, Sample
from ...scoring.definitions import LONG_DIM, bandwidths, base_of, key_intervals, slopes_of
from ...scoring.expressions.derivative import derivative
from ...scoring.expressions.formula import evaluate
from ...scoring.ranges import Range
from ...scoring.scores.score import DotProduct
from ...scoring.state_layout import State
from ...storage import TokenSource
from ..exact import (
    MIN_WEIGHTS,
    ScoreTile,
    finite,
    limits_of,
    max_queries,
    max_tokens,
    norms,
    read_tokens,
    score_tile,
    tiles_of_queries,
    unit_roundoff,
)
from ..float_limits import OVERFLOW_MARGIN, base_factors, base_underflow
from .reference_delta import ValueRange, exact_deltas, value_range

# The error of a weight and of the sums that it enters, in roundings.
SUM_ROUNDINGS = 64
# The error of the forward pass's output, in roundings of its weights.
WEIGHT_ROUNDINGS = 8
# The bound on a weight is at most e to this power, so that it stays finite.
_MAX_EXPONENT = 80.0
_ROWS_AT_ONCE = 1 << 12


class _Terms(NamedTuple):
    """What one tile adds to an ``output``. Each array has a row for each query or key that owns a sum.

    ``values`` is already summed over the tile. ``errors``, ``sizes`` and ``magnitudes`` have a column for each term.
    ``magnitudes`` bound the numbers that a kernel makes of finite inputs on the way to a term.
    """

    output: str
    values: np.ndarray
    errors: np.ndarray
    sizes: np.ndarray
    magnitudes: np.ndarray
    is_unbounded: Any
    is_flushed: Any = False


class _Sums:
    """Sums of terms for some ``rows`` of an output, a bound on their error, and the ``norms`` of the terms.

    ``is_flushed`` marks the rows with an infinite term whose weight a kernel may treat as 0. ``is_unbounded`` marks
    those with a weight that overflow may remove.
    """

    def __init__(self, rows: np.ndarray, shape: tuple[int, ...], width: int) -> None:
        self.rows = rows
        self.values = np.zeros((*shape[:2], len(rows), width))
        self.errors, self.norms, self.magnitudes = np.zeros((3, *shape[:2], len(rows)))
        self.is_flushed, self.is_unbounded = np.zeros((2, *self.errors.shape), bool)

    def add(self, index: Any, terms: _Terms) -> None:
        self.is_flushed[index] |= terms.is_flushed
        self.is_unbounded[index] |= terms.is_unbounded
        self.values[index] += terms.values.reshape(len(terms.values), -1)
        self.errors[index] += terms.errors.sum(axis=1)
        self.norms[index] = np.hypot(self.norms[index], norms(terms.sizes))
        self.magnitudes[index] += np.fmax(terms.magnitudes, 0.0).sum(axis=1)  # without NaN

    def expected(self, sample: Sample) -> Expected:
        allowed = self.errors
        if sample.arithmetic in ("float16", "bfloat16"):  # tensor cores round each weight, mostly independently
            allowed = allowed + unit_roundoff(sample.arithmetic) * (6 * self.norms + 2 * norms(self.values))
        may_overflow = self.magnitudes > limits_of(sample).largest / OVERFLOW_MARGIN
        return Expected(
            self.rows,
            self.values,
            allowed,
            may_be_nan=self.is_flushed[..., None] & np.isinf(self.values),
            may_overflow=may_overflow,
            is_unbounded=self.is_unbounded,
        )


class _Weights(NamedTuple):
    """The weights P of a tile, and their ``errors``, of which ``relative_errors`` are those that rounding causes.

    ``magnitudes`` are the largest weights that a kernel may have, or inf where overflow may give NaN. ``is_unbounded``
    marks the pairs that have weight, and that overflow may drop.
    """

    values: np.ndarray
    errors: np.ndarray
    relative_errors: np.ndarray
    magnitudes: np.ndarray
    is_unbounded: np.ndarray


@np.errstate(all="ignore")  # NaN and infinities follow the formula
def exact_sums(sample: Sample) -> dict[str, Expected]:
    """Return the sampled rows of all outputs: of the gradients if there are values, otherwise of column sums."""
    q, k = sample.inputs.q, sample.inputs.k
    v = sample.inputs.named.get("v")
    batches, heads, _, dim = q.shape
    queries = sample.rows(q.shape[2])
    keys = sample.rows(k.shape[2])
    if v is None:
        sums = {"sums": _Sums(keys, q.shape, 1)}
    else:
        sums = {
            "dq": _Sums(queries, q.shape, dim),
            "dk": _Sums(keys, k.shape, dim),
            "dv": _Sums(keys, k.shape, v.shape[3]),
            "delta": _Sums(queries, q.shape, 1),
        }
    # The weights of a query add up to 1 if its stored statistics are right. So their total checks l, or else m.
    sums["total"] = _Sums(queries, q.shape, 1)
    statistic = "l" if "l" in sample.outputs.named else "m"
    stored = np.empty_like(sums["total"].values)
    for b, h in product(range(batches), range(heads)):
        stored[b, h] = read_tokens(sample.outputs[statistic], b, h, queries)
        _add_head(sample, b, h, queries, keys, sums)
        if v is not None:
            # A sum over keys turns most infinities into NaN, so such deltas are computed again.
            deltas = exact_deltas(sample, b, h, queries, sums["delta"].values[b, h])
            sums["delta"].values[b, h] = deltas.values
            sums["delta"].is_flushed[b, h] = deltas.may_be_nan[:, 0]
    expected = {output: output_sums.expected(sample) for output, output_sums in sums.items()}
    total = expected.pop("total")
    # Correct the stored statistic by the total. Without l, m is the log-sum-exp.
    if statistic == "l":
        return expected | {"l": replace(total, values=stored * total.values, allowed=stored[..., 0] * total.allowed)}
    # A total near 0 may be right if scores are huge, and its logarithm would be out of all bounds.
    is_explained = np.abs(total.values - 1) <= total.allowed[..., None]
    corrections = np.where(is_explained & (total.values < 1), total.values - 1, np.log(total.values))
    return expected | {"m": replace(total, values=stored + corrections)}


def _add_head(
    sample: Sample, batch: int, head: int, queries: np.ndarray, keys: np.ndarray, sums: dict[str, _Sums]
) -> None:
    """Add the terms of one query head to ``sums``: first those of the sampled ``queries``, then those of ``keys``."""
    batches, heads, query_tokens, _ = sample.inputs.q.shape
    key_tokens = sample.inputs.k.shape[2]
    # A delta that was computed again may be NaN where the kernel's was infinite, or the reverse.
    is_recomputed = "delta_error" in sample.outputs.named and "v" in sample.inputs.named
    range_of_values = cache(partial(value_range, sample, batch, head))  # it reads all values
    doubts_delta = is_recomputed and range_of_values().has_infinity

    def add_tile(indices: np.ndarray, tile: ScoreTile, *, of_keys: bool) -> None:
        for terms in _terms(sample, batch, head, tile, range_of_values, of_keys=of_keys, doubts_delta=doubts_delta):
            output_sums = sums[terms.output]
            output_head = head * output_sums.values.shape[1] // heads  # dk and dv have key heads
            output_sums.add((batch, output_head, indices), terms)

    def report(head_share: float) -> None:
        sample.progress((batch * heads + head + head_share) / (batches * heads))

    for indices, tile in tiles_of_queries(sample, batch, head, queries):
        add_tile(indices, tile, of_keys=False)
        report(tile.keys[-1] / key_tokens / 2)
    for indices, tile in _tiles_of_keys(sample, batch, head, keys):
        add_tile(indices, tile, of_keys=True)
        report((1 + tile.queries[-1] / query_tokens) / 2)


def _tiles_of_keys(sample: Sample, batch: int, head: int, keys: np.ndarray) -> Iterator[tuple[Any, ScoreTile]]:
    """Yield tiles that cover all queries that see the ``keys``, each after the indices of its columns in ``keys``."""
    for rows in Range(0, sample.inputs.q.shape[2]).split(min(1024, max_queries(sample))):
        intervals = key_intervals(sample.attention.mask, batch, head, np.arange(rows.start, rows.stop))
        first, stop = np.searchsorted(keys, intervals[:, intervals[0] < intervals[1]])
        # The running sum of interval starts minus interval stops counts the intervals that contain each key.
        edges = np.bincount(first, minlength=len(keys) + 1) - np.bincount(stop, minlength=len(keys) + 1)
        seen = np.flatnonzero(edges.cumsum())
        for part in Range(0, len(seen)).split(min(256, max_tokens(sample))):
            indices = seen[part.slice]
            yield indices, score_tile(sample, batch, head, np.arange(rows.start, rows.stop), keys[indices])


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
    errors = upper * -np.expm1(-np.maximum(highest - exponents, exponent_errors))
    errors += np.minimum(upper, max(limits.min_weight, limits.weight_step)) + limits.step  # it may count as 0

    may_overflow = np.isfinite(highest) & (highest > _MAX_EXPONENT) & (exponents < _MAX_EXPONENT)
    is_unbounded = np.zeros(weights.shape, bool)
    if tile.overflows is not None:
        may_overflow |= tile.overflows.may_be_nan | tile.overflows.may_drop
        is_unbounded = tile.overflows.may_drop & ~(upper < limits.min_weight)
    magnitudes = np.where(may_overflow, np.inf, finite(upper))
    return _Weights(weights, errors, np.expm1(np.minimum(exponent_errors, _MAX_EXPONENT)), magnitudes, is_unbounded)


def _terms(
    sample: Sample, batch: int, head: int, tile: ScoreTile, range_of_values: Callable[[], ValueRange], *, of_keys: bool,
    doubts_delta: bool,
) -> Iterator[_Terms]:  # fmt: skip
    """Yield what a tile adds to each output of its keys or, unless ``of_keys``, of its queries.

    With ``doubts_delta``, the terms of keys use the exact delta wherever the stored one is not finite.
    """
    arrays = sample.inputs.named | sample.outputs.named
    dtype = "float64" if sample.arithmetic == "float64" else "float32"
    unit = unit_roundoff(dtype)
    limits = limits_of(sample)
    is_hidden = tile.scores == -np.inf
    if tile.overflows is not None:  # float64 itself may have overflowed to -inf
        is_hidden &= ~tile.overflows.may_drop

    def of_queries(name: str) -> Any:
        """Return the tile's rows of an array. Only l may be absent, and is then 1."""
        return read_tokens(arrays[name], batch, head, tile.queries) if name in arrays else 1.0

    def visible(pairs: np.ndarray) -> np.ndarray:
        """Return ``pairs`` with 0 where they are hidden, and with a row for each owner of a sum."""
        pairs = np.where(is_hidden, 0.0, pairs)
        return pairs.T if of_keys else pairs

    # The weights P, and their sums.
    weights, errors, relative_errors, max_weights, is_dropped = _weights(
        sample, tile, of_queries("m"), of_queries("l"), unit
    )
    is_unbounded = is_dropped.any(axis=0 if of_keys else 1)
    if not of_keys or "v" not in arrays:
        terms = visible(weights)
        output = "sums" if of_keys else "total"
        yield _Terms(output, terms.sum(axis=1), visible(errors), terms, visible(max_weights), is_unbounded)
    if "v" not in arrays:  # column sums
        return

    # dv = P^T grad_output for keys, or delta = sum of P * (grad_output . v) for queries.
    grad = of_queries("grad_output")
    delta = of_queries("delta")
    v = read_tokens(arrays["v"], batch, head * arrays["v"].shape[1] // arrays["q"].shape[1], tile.keys)
    grad_nans = (grad * 0).sum(axis=1, keepdims=True)  # NaN for a query whose grad_output is not finite, else 0
    products = grad @ v.T
    sizes = np.abs(grad) @ np.abs(v).T  # the magnitudes that a kernel rounds in the products
    finite_sizes = sizes if np.isfinite(sizes).all() else np.abs(finite(grad)) @ np.abs(finite(v)).T
    # A kernel computes the products also for weights of 0, and 0 times inf is NaN.
    product_overflows = np.where(finite_sizes > limits.largest / (2 * OVERFLOW_MARGIN), np.inf, 0.0)
    lengths = norms(grad)[:, None]
    if of_keys:
        dv = visible(weights + grad_nans) @ finite(grad)
        dv_errors = errors * lengths + limits.step * np.sqrt(grad.shape[1])
        magnitudes = visible(max_weights * np.maximum(norms(finite(grad))[:, None], 1.0))
        yield _Terms("dv", dv, visible(dv_errors), visible(weights * lengths), magnitudes, is_unbounded)
    else:
        terms = visible(weights * products + grad_nans)
        delta_errors = errors * sizes
        if max(v.shape[1], tile.k.shape[1]) > LONG_DIM:  # that bound would outgrow delta, whose terms cancel
            flushed = np.minimum(errors, limits.min_weight)
            delta_errors = errors * np.abs(products) + (weights * unit * SUM_ROUNDINGS + flushed) * sizes
        delta_errors += limits.term_step * v.shape[1] * (1 + lengths)  # the forward pass may underflow
        # The forward pass sums the values before it divides by l.
        sums = np.maximum(finite_sizes, np.abs(finite(v)).max(axis=1)) * np.fmax(of_queries("l"), 1.0)
        magnitudes = visible(np.fmax(max_weights * np.maximum(sums, 1.0), product_overflows))
        yield _Terms("delta", terms.sum(axis=1), visible(delta_errors), terms, magnitudes, is_unbounded)

    # dq or dk, from dS = P * (grad_output . v - delta) * slope.
    slopes, slope_errors = _slopes(sample, head, tile, 4 * unit)
    delta_may_be_nan = np.zeros(delta.shape, bool)
    delta_sizes = np.abs(finite(delta))
    if not np.isfinite(delta).all():  # it may have overflowed, by values that are not in this tile
        bounds = np.abs(finite(grad)).sum(axis=1, keepdims=True) * range_of_values().largest
        bounds = np.maximum(bounds, range_of_values().largest) * np.fmax(of_queries("l"), 1.0)
        delta_sizes = np.where(np.isfinite(delta), delta_sizes, bounds)
    product_overflows = product_overflows + np.where(delta_sizes > limits.largest / (2 * OVERFLOW_MARGIN), np.inf, 0.0)
    if doubts_delta and of_keys:
        delta, delta_may_be_nan = exact_deltas(sample, batch, head, tile.queries, delta)
    differences = products - delta
    noise = unit * (4 * sizes + np.sqrt(v.shape[1]) * np.abs(products))  # the error of the differences
    noise += limits.term_step * v.shape[1]  # and their underflow
    if "delta_error" in arrays:  # this delta is not the one that the kernel used
        noise = noise + of_queries("delta_error")
    upper = weights + errors
    errors = np.abs(differences) * (errors * np.abs(slopes) + upper * slope_errors) + upper * noise * np.abs(slopes)
    errors += limits.step * (1 + np.abs(slopes))  # the products may underflow
    # Mark the rows with an infinite term that a kernel may turn into NaN, as by a weight or slope that it flushes to 0.
    is_flushed: Any = False
    is_infinite = np.isinf(differences)
    if is_infinite.any():
        has_tiny_weight = weights / (1 + relative_errors) < max(MIN_WEIGHTS[sample.arithmetic], limits.min_weight)
        is_negligible = has_tiny_weight | (np.abs(slopes) < slope_errors)
        # The CPU kernel makes all weights of a query NaN if its grad_output is infinite. A GPU keeps them.
        may_be_nan = is_negligible | delta_may_be_nan | np.isnan(grad_nans)
        is_flushed = visible(is_infinite & may_be_nan).any(axis=1)
        weights = np.where(is_infinite & (weights == 0), 1.0, weights)  # float64 has underflowed: keep the infinity
    terms = visible(weights * differences * slopes)
    values, lengths = _vector_gradients(sample, tile, terms, of_keys=of_keys)
    # A kernel may apply the scale or bandwidth to the vectors, or to the finished sum.
    smallest_factor, largest_factor = base_factors(sample.attention.score, tile.q.shape[1])
    underflow = limits.step * np.sqrt(tile.q.shape[1]) * (largest_factor * visible(np.ones(1)) + np.abs(terms))
    magnitudes = np.fmax(max_weights * (finite_sizes + delta_sizes), max_weights) * np.fmax(np.abs(slopes), 1.0)
    magnitudes = visible(np.fmax(magnitudes, product_overflows)) * np.fmax(lengths / smallest_factor, 1.0)
    yield _Terms(
        "dk" if of_keys else "dq", values, visible(errors) * lengths + underflow, terms * lengths, magnitudes,
        is_unbounded, is_flushed,
    )  # fmt: skip


def _vector_gradients(
    sample: Sample, tile: ScoreTile, terms: np.ndarray, *, of_keys: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Return dk or dq for the gradients ``terms`` of the pairs, and the norms of the vectors that these multiply."""
    score = sample.attention.score
    owners, partners = map(finite, (tile.k, tile.q) if of_keys else (tile.q, tile.k))
    if isinstance(score, DotProduct):
        partners = score.scale * partners
        return terms @ partners, norms(partners)
    values = np.empty_like(owners)
    widths = bandwidths(score, owners.shape[1])
    for d, width in enumerate(widths):
        values[:, d] = (terms * (2 * (owners[:, d, None] - partners[:, d]) / width / width)).sum(axis=1)
    return values, _derivative_norms(owners, partners, widths)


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
    slopes = slopes_of(score, head, tile.base, tile.queries, tile.keys)
    formula = derivative(score.node, score.variable)  # a kernel evaluates this, and rounds each step
    if isinstance(formula, float):
        return slopes, 0.0
    sizes = (2 + np.sqrt(tile.q.shape[1]) / 4) * np.abs(tile.base)
    if isinstance(score, DotProduct):
        sizes += np.abs(base_of(score, np.abs(tile.q), np.abs(tile.k)))
    sizes += base_underflow(score, tile.k, tile.base, limits_of(sample)) / unit
    variables = {score.variable: tile.base, "query": tile.queries[:, None], "key": tile.keys, "head": head}
    _, slope_sizes = evaluate(formula, variables, {score.variable: sizes}, unit)
    return slopes, unit * slope_sizes


@np.errstate(all="ignore")
def with_delta(statistics: State, grad_output: TokenSource, arithmetic: str) -> State:
    """Return m, l and delta from the ``statistics`` of the forward pass, and how far a kernel's delta may differ."""
    acc = statistics["acc"]
    normalizer = statistics["l"]
    delta, sizes = np.zeros((2, *normalizer.shape))
    for (batch, head), rows in product(np.ndindex(acc.shape[:2]), Range(0, acc.shape[2]).split(_ROWS_AT_ONCE)):
        index = batch, head, rows.slice
        grad = read_tokens(grad_output, batch, head, np.arange(rows.start, rows.stop))
        out = np.where(normalizer[index] == 0, 0.0, acc[index] / normalizer[index].astype(np.float64))
        delta[index] = (grad * out).sum(axis=1, keepdims=True)
        sizes[index] = (norms(grad) * norms(out))[:, None] / np.sqrt(acc.shape[3])
    unit = SUM_ROUNDINGS * unit_roundoff(acc.dtype.name) + WEIGHT_ROUNDINGS * unit_roundoff(arithmetic)
    return {"m": statistics["m"], "l": normalizer, "delta": delta, "delta_error": unit * sizes}
