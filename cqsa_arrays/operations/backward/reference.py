"""Gradients and column sums of sampled queries and keys in float64, with the errors that rounding may cause.

A key needs m, l and delta of all its queries. They are taken from the file, and checked for the sampled queries.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Any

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


class _Sums:
    """Sums of terms for some ``rows`` of an output, a bound on their error, and the sum of the squared terms.

    ``is_flushed`` marks the rows with an infinite term whose weight a kernel may take for 0.
    """

    def __init__(self, rows: np.ndarray, shape: tuple[int, ...], width: int) -> None:
        self.rows, self.values = rows, np.zeros((*shape[:2], len(rows), width))
        self.errors, self.squares = np.zeros((2, *shape[:2], len(rows)))
        self.is_flushed = np.zeros(self.errors.shape, bool)

    def add(self, at: Any, values: np.ndarray, errors: np.ndarray, terms: np.ndarray, is_flushed: Any = False) -> None:
        self.is_flushed[at] |= is_flushed
        self.values[at] += values.reshape(len(values), -1)
        self.errors[at] += errors.sum(axis=1)
        self.squares[at] += np.square(terms).sum(axis=1)

    def expected(self, arithmetic: str) -> Expected:
        allowed = self.errors
        if arithmetic in ("float16", "bfloat16"):  # tensor cores round each weight, mostly independently
            spread = 6 * np.sqrt(self.squares) + 2 * np.linalg.norm(self.values, axis=-1)
            allowed = allowed + unit_roundoff(arithmetic) * spread
        return Expected(self.rows, self.values, allowed, may_be_nan=self.is_flushed[..., None] & np.isinf(self.values))


@np.errstate(all="ignore")  # NaN and infinities follow the formula
def exact_sums(sample: Sample) -> dict[str, Expected]:
    """Return the sampled rows of all outputs: of the gradients if there are values, otherwise of column sums."""
    q, k, v = sample.inputs.q, sample.inputs.k, sample.inputs.named.get("v")
    (batches, heads, _, dim), queries, keys = q.shape, sample.rows(q.shape[2]), sample.rows(k.shape[2])
    if v is None:
        sums = {"sums": _Sums(keys, q.shape, 1)}
    else:
        sums = {"dq": _Sums(queries, q.shape, dim), "dk": _Sums(keys, k.shape, dim)}
        sums |= {"dv": _Sums(keys, k.shape, v.shape[3]), "delta": _Sums(queries, q.shape, 1)}
    sums["total"], name = _Sums(queries, q.shape, 1), "l" if "l" in sample.outputs.named else "m"
    stored = np.empty_like(sums["total"].values)
    for b, h in product(range(batches), range(heads)):
        stored[b, h] = read_tokens(sample.outputs[name], b, h, queries)
        # A delta that was computed again may be NaN where the kernel's was infinite, or the reverse.
        doubts_delta = "delta_error" in sample.outputs.named and v is not None and has_infinite_value(sample, b, h)
        for of_keys, tiles in enumerate((tiles_of_queries(sample, b, h, queries), _tiles_of_keys(sample, b, h, keys))):
            for at, tile in tiles:
                for output, *terms in _terms(sample, b, h, tile, of_keys=bool(of_keys), doubts_delta=doubts_delta):
                    sums[output].add((b, h * sums[output].values.shape[1] // heads, at), *terms)
                share = tile.queries[-1] / q.shape[2] if of_keys else tile.keys[-1] / k.shape[2]
                sample.progress((b * heads + h + (of_keys + share) / 2) / (batches * heads))
        if v is not None:
            deltas = exact_deltas(sample, b, h, queries, sums["delta"].values[b, h])
            sums["delta"].values[b, h] = deltas.values
            sums["delta"].is_flushed[b, h] = deltas.may_be_nan[:, 0]
    expected = {output: one.expected(sample.arithmetic) for output, one in sums.items()}
    total = expected.pop("total")  # of the weights of a query: 1 if its statistics are right
    if name == "m":
        return expected | {"m": Expected(queries, stored + np.log(total.values), total.allowed)}
    return expected | {"l": Expected(queries, stored * total.values, stored[..., 0] * total.allowed)}


def _tiles_of_keys(sample: Sample, batch: int, head: int, keys: np.ndarray) -> Iterator[tuple[Any, ScoreTile]]:
    """Yield tiles with all queries that see some ``keys``, each with the indices of its own among them."""
    for rows in Range(0, sample.inputs.q.shape[2]).split(min(1024, max_queries(sample))):
        intervals = key_intervals(sample.attention.mask, batch, head, np.arange(rows.start, rows.stop))
        first, stop = np.searchsorted(keys, intervals[:, intervals[0] < intervals[1]])
        edges = np.bincount(first, minlength=len(keys) + 1) - np.bincount(stop, minlength=len(keys) + 1)
        seen = np.flatnonzero(edges.cumsum())
        for part in Range(0, len(seen)).split(min(256, max_tokens(sample))):
            at = seen[part.slice]
            yield at, score_tile(sample, batch, head, np.arange(rows.start, rows.stop), keys[at])


def _terms(
    sample: Sample, batch: int, head: int, tile: ScoreTile, *, of_keys: bool, doubts_delta: bool
) -> Iterator[tuple[Any, ...]]:
    """Yield the name of each output of the tile's queries or keys, with the arguments of ``_Sums.add``."""
    arrays = sample.inputs.named | sample.outputs.named
    dtype = "float64" if sample.arithmetic == "float64" else "float32"
    unit = unit_roundoff(dtype)

    def of_queries(name: str) -> Any:
        return read_tokens(arrays[name], batch, head, tile.queries) if name in arrays else 1.0

    def visible(pairs: np.ndarray) -> np.ndarray:
        """Return ``pairs`` with 0 where they are hidden, and a row for each owner."""
        pairs = np.where(tile.scores == -np.inf, 0.0, pairs)
        return pairs.T if of_keys else pairs

    m = of_queries("m")
    weights = np.exp(tile.scores - m) / of_queries("l")
    growth = np.expm1(np.minimum(tile.errors + unit * (SUM_ROUNDINGS + np.abs(m)), 80))
    errors = weights * growth + MIN_WEIGHTS[dtype]
    if not of_keys or "v" not in arrays:
        yield "sums" if of_keys else "total", visible(weights).sum(axis=1), visible(errors), visible(weights)
    if "v" not in arrays:
        return
    grad, delta = of_queries("grad_output"), of_queries("delta")
    v = read_tokens(arrays["v"], batch, head * arrays["v"].shape[1] // arrays["q"].shape[1], tile.keys)
    spoiled = (grad * 0).sum(axis=1, keepdims=True)
    products, sizes = grad @ v.T, np.abs(grad) @ np.abs(v).T
    if of_keys:
        lengths = np.linalg.norm(grad, axis=1, keepdims=True)
        yield "dv", visible(weights + spoiled) @ finite(grad), visible(errors * lengths), visible(weights * lengths)
    else:
        terms = visible(weights * products + spoiled)
        delta_errors = errors * sizes
        if max(v.shape[1], tile.k.shape[1]) > LONG_DIM:  # that bound would outgrow delta, whose terms cancel
            delta_errors = errors * np.abs(products) + (weights * unit * SUM_ROUNDINGS + MIN_WEIGHTS[dtype]) * sizes
        yield "delta", terms.sum(axis=1), visible(delta_errors), terms
    slopes, slope_errors = _slopes(sample, head, tile, 4 * unit)
    delta_may_be_nan = np.zeros(delta.shape, bool)
    if doubts_delta and of_keys:
        delta, delta_may_be_nan = exact_deltas(sample, batch, head, tile.queries, delta)
    differences, noise = products - delta, unit * (4 * sizes + np.sqrt(v.shape[1]) * np.abs(products))
    if "delta_error" in arrays:  # it is not the delta that the kernel has used
        noise = noise + of_queries("delta_error")
    errors = np.abs(differences) * (errors * np.abs(slopes) + weights * slope_errors) + weights * noise * np.abs(slopes)
    is_flushed: Any = False
    if (is_infinite := np.isinf(differences)).any():
        is_negligible = (weights / (1 + growth) < MIN_WEIGHTS[sample.arithmetic]) | (np.abs(slopes) < slope_errors)
        # The CPU kernel makes all weights of a query NaN if its grad_output is infinite. Those of a GPU stay.
        may_be_nan = is_negligible | delta_may_be_nan | np.isnan(spoiled)
        is_flushed = visible(is_infinite & may_be_nan).any(axis=1)
        weights = np.where(is_infinite & (weights == 0), 1.0, weights)  # float64 has underflowed: keep the infinity
    terms = visible(weights * differences * slopes)
    score = sample.attention.score
    own, others = map(finite, (tile.k, tile.q) if of_keys else (tile.q, tile.k))
    if isinstance(score, DotProduct):
        values, lengths = score.scale * terms @ others, abs(score.scale) * np.linalg.norm(others, axis=1)
    else:
        values, squares = np.empty_like(own), np.zeros_like(terms)
        for d, width in enumerate(bandwidths(score, own.shape[1])):
            steps = 2 * (own[:, d, None] - others[:, d]) / width / width
            values[:, d], squares = (terms * steps).sum(axis=1), squares + steps**2
        lengths = np.sqrt(squares)
    yield "dk" if of_keys else "dq", values, visible(errors) * lengths, terms * lengths, is_flushed


def _slopes(sample: Sample, head: int, tile: ScoreTile, unit: float) -> tuple[Any, Any]:
    """Return the derivatives of the scores by their products or squared distances, and bounds on their errors."""
    score, sizes = sample.attention.score, (2 + np.sqrt(tile.q.shape[1]) / 4) * np.abs(tile.base)
    slopes = slopes_of(score, head, tile.base, tile.queries, tile.keys)
    if isinstance(steps := derivative(score.node, score.variable), float):  # what a kernel computes, and rounds
        return slopes, 0.0
    if isinstance(score, DotProduct):
        sizes += np.abs(base_of(score, np.abs(tile.q), np.abs(tile.k)))
    variables = {score.variable: tile.base, "query": tile.queries[:, None], "key": tile.keys, "head": head}
    return slopes, unit * evaluate(steps, variables, {score.variable: sizes}, unit)[1]


@np.errstate(all="ignore")
def with_delta(statistics: State, grad_output: TokenSource, arithmetic: str) -> State:
    """Return m, l and delta from the ``statistics`` of the forward pass, and how far a kernel's delta may differ."""
    acc, normalizer = statistics["acc"], statistics["l"]
    delta, sizes = np.zeros((2, *normalizer.shape))
    for (batch, head), rows in product(np.ndindex(acc.shape[:2]), Range(0, acc.shape[2]).split(_ROWS_AT_ONCE)):
        at, grad = (batch, head, rows.slice), read_tokens(grad_output, batch, head, np.arange(rows.start, rows.stop))
        out = np.where(normalizer[at] == 0, 0.0, acc[at] / normalizer[at].astype(np.float64))
        delta[at] = (grad * out).sum(axis=1, keepdims=True)
        sizes[at] = (norms(grad) * norms(out))[:, None] / np.sqrt(acc.shape[3])
    unit = SUM_ROUNDINGS * unit_roundoff(acc.dtype.name) + WEIGHT_ROUNDINGS * unit_roundoff(arithmetic)
    return {"m": statistics["m"], "l": normalizer, "delta": delta, "delta_error": unit * sizes}
