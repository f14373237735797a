"""Gradients and column sums of sampled queries and keys in float64, with the errors that rounding may cause.

A key needs m, l and delta of all its queries. They are taken from the file, and checked for the sampled queries.
"""

from __future__ import annotations

from collections.abc import Iterator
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
    max_queries,
    max_tokens,
    norms,
    read_tokens,
    score_tile,
    tiles_of_queries,
    unit_roundoff,
)
from .reference_delta import exact_deltas, has_infinite_value

# The error of a weight and of the sums that it enters, in roundings.
SUM_ROUNDINGS = 64
# The error of the forward pass's output, in roundings of its weights.
WEIGHT_ROUNDINGS = 8
_ROWS_AT_ONCE = 1 << 12


class _Terms(NamedTuple):
    """What one tile adds to an ``output``. Each array has a row for each query or key that owns a sum.

    ``values`` is already summed over the tile. ``errors`` and ``sizes`` have a column for each term.
    """

    output: str
    values: np.ndarray
    errors: np.ndarray
    sizes: np.ndarray
    is_flushed: Any = False


class _Sums:
    """Sums of terms for some ``rows`` of an output, a bound on their error, and the sum of the squared terms.

    ``is_flushed`` marks the rows with an infinite term whose weight a kernel may treat as 0.
    """

    def __init__(self, rows: np.ndarray, shape: tuple[int, ...], width: int) -> None:
        self.rows = rows
        self.values = np.zeros((*shape[:2], len(rows), width))
        self.errors, self.squares = np.zeros((2, *shape[:2], len(rows)))
        self.is_flushed = np.zeros(self.errors.shape, bool)

    def add(self, index: Any, terms: _Terms) -> None:
        self.is_flushed[index] |= terms.is_flushed
        self.values[index] += terms.values.reshape(len(terms.values), -1)
        self.errors[index] += terms.errors.sum(axis=1)
        self.squares[index] += np.square(terms.sizes).sum(axis=1)

    def expected(self, arithmetic: str) -> Expected:
        allowed = self.errors
        if arithmetic in ("float16", "bfloat16"):  # tensor cores round each weight, mostly independently
            spread = 6 * np.sqrt(self.squares) + 2 * np.linalg.norm(self.values, axis=-1)
            allowed = allowed + unit_roundoff(arithmetic) * spread
        return Expected(self.rows, self.values, allowed, may_be_nan=self.is_flushed[..., None] & np.isinf(self.values))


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
    expected = {output: output_sums.expected(sample.arithmetic) for output, output_sums in sums.items()}
    total = expected.pop("total")
    # Correct the stored statistic by the total. Without l, m is the log-sum-exp.
    if statistic == "m":
        return expected | {"m": Expected(queries, stored + np.log(total.values), total.allowed)}
    return expected | {"l": Expected(queries, stored * total.values, stored[..., 0] * total.allowed)}


def _add_head(
    sample: Sample, batch: int, head: int, queries: np.ndarray, keys: np.ndarray, sums: dict[str, _Sums]
) -> None:
    """Add the terms of one query head to ``sums``: first those of the sampled ``queries``, then those of ``keys``."""
    batches, heads, query_tokens, _ = sample.inputs.q.shape
    key_tokens = sample.inputs.k.shape[2]
    # A delta that was computed again may be NaN where the kernel's was infinite, or the reverse.
    is_recomputed = "delta_error" in sample.outputs.named and "v" in sample.inputs.named
    doubts_delta = is_recomputed and has_infinite_value(sample, batch, head)

    def add_tile(indices: np.ndarray, tile: ScoreTile, *, of_keys: bool) -> None:
        for terms in _terms(sample, batch, head, tile, of_keys=of_keys, doubts_delta=doubts_delta):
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


def _terms(
    sample: Sample, batch: int, head: int, tile: ScoreTile, *, of_keys: bool, doubts_delta: bool
) -> Iterator[_Terms]:
    """Yield what a tile adds to each output of its keys or, unless ``of_keys``, of its queries.

    With ``doubts_delta``, the terms of keys use the exact delta wherever the stored one is not finite.
    """
    arrays = sample.inputs.named | sample.outputs.named
    dtype = "float64" if sample.arithmetic == "float64" else "float32"
    unit = unit_roundoff(dtype)

    def of_queries(name: str) -> Any:
        """Return the tile's rows of an array. Only l may be absent, and is then 1."""
        return read_tokens(arrays[name], batch, head, tile.queries) if name in arrays else 1.0

    def visible(pairs: np.ndarray) -> np.ndarray:
        """Return ``pairs`` with 0 where they are hidden, and with a row for each owner of a sum."""
        pairs = np.where(tile.scores == -np.inf, 0.0, pairs)
        return pairs.T if of_keys else pairs

    # The weights P, and their sums.
    m = of_queries("m")
    weights = np.exp(tile.scores - m) / of_queries("l")
    # An error e of a score changes its weight by the factor exp(e). The cap of 80 keeps that finite.
    relative_errors = np.expm1(np.minimum(tile.errors + unit * (SUM_ROUNDINGS + np.abs(m)), 80))
    errors = weights * relative_errors + MIN_WEIGHTS[dtype]
    if not of_keys or "v" not in arrays:
        yield _Terms("sums" if of_keys else "total", visible(weights).sum(axis=1), visible(errors), visible(weights))
    if "v" not in arrays:  # column sums
        return

    # dv = P^T grad_output for keys, or delta = sum of P * (grad_output . v) for queries.
    grad = of_queries("grad_output")
    delta = of_queries("delta")
    v = read_tokens(arrays["v"], batch, head * arrays["v"].shape[1] // arrays["q"].shape[1], tile.keys)
    grad_nans = (grad * 0).sum(axis=1, keepdims=True)  # NaN for a query whose grad_output is not finite, else 0
    products = grad @ v.T
    sizes = np.abs(grad) @ np.abs(v).T  # the magnitudes that a kernel rounds in the products
    if of_keys:
        lengths = np.linalg.norm(grad, axis=1, keepdims=True)
        dv = visible(weights + grad_nans) @ finite(grad)
        yield _Terms("dv", dv, visible(errors * lengths), visible(weights * lengths))
    else:
        terms = visible(weights * products + grad_nans)
        delta_errors = errors * sizes
        if max(v.shape[1], tile.k.shape[1]) > LONG_DIM:  # that bound would outgrow delta, whose terms cancel
            delta_errors = errors * np.abs(products) + (weights * unit * SUM_ROUNDINGS + MIN_WEIGHTS[dtype]) * sizes
        yield _Terms("delta", terms.sum(axis=1), visible(delta_errors), terms)

    # dq or dk, from dS = P * (grad_output . v - delta) * slope.
    slopes, slope_errors = _slopes(sample, head, tile, 4 * unit)
    delta_may_be_nan = np.zeros(delta.shape, bool)
    if doubts_delta and of_keys:
        delta, delta_may_be_nan = exact_deltas(sample, batch, head, tile.queries, delta)
    differences = products - delta
    noise = unit * (4 * sizes + np.sqrt(v.shape[1]) * np.abs(products))  # the error of the differences
    if "delta_error" in arrays:  # this delta is not the one that the kernel used
        noise = noise + of_queries("delta_error")
    errors = np.abs(differences) * (errors * np.abs(slopes) + weights * slope_errors) + weights * noise * np.abs(slopes)
    # Mark the rows with an infinite term that a kernel may turn into NaN, as by a weight or slope that it flushes to 0.
    is_flushed: Any = False
    is_infinite = np.isinf(differences)
    if is_infinite.any():
        has_tiny_weight = weights / (1 + relative_errors) < MIN_WEIGHTS[sample.arithmetic]
        is_negligible = has_tiny_weight | (np.abs(slopes) < slope_errors)
        # The CPU kernel makes all weights of a query NaN if its grad_output is infinite. A GPU keeps them.
        may_be_nan = is_negligible | delta_may_be_nan | np.isnan(grad_nans)
        is_flushed = visible(is_infinite & may_be_nan).any(axis=1)
        weights = np.where(is_infinite & (weights == 0), 1.0, weights)  # float64 has underflowed: keep the infinity
    terms = visible(weights * differences * slopes)
    values, lengths = _vector_gradients(sample, tile, terms, of_keys=of_keys)
    yield _Terms("dk" if of_keys else "dq", values, visible(errors) * lengths, terms * lengths, is_flushed)


def _vector_gradients(
    sample: Sample, tile: ScoreTile, terms: np.ndarray, *, of_keys: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Return dk or dq for the gradients ``terms`` of the pairs, and the norms of the vectors that these multiply."""
    score = sample.attention.score
    owners, partners = map(finite, (tile.k, tile.q) if of_keys else (tile.q, tile.k))
    if isinstance(score, DotProduct):
        return score.scale * terms @ partners, abs(score.scale) * np.linalg.norm(partners, axis=1)
    values = np.empty_like(owners)
    squares = np.zeros_like(terms)
    for d, width in enumerate(bandwidths(score, owners.shape[1])):
        derivatives = 2 * (owners[:, d, None] - partners[:, d]) / width / width
        values[:, d] = (terms * derivatives).sum(axis=1)
        squares = squares + derivatives**2
    return values, np.sqrt(squares)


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
