"""The probes of the kernels of this folder: that of attention, whose queries are the rows, with further inputs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from ....scoring.expressions.derivative import derivative
from ....scoring.ranges import Range
from ....scoring.scores.score import Distance, DotProduct
from ..probe import MAX_UNCERTAINTY, TOLERANCES, Expected, Probe, probe_scores
from .variants import COLUMN_SUMS, TOP_K, TiledVariant

# Keys that top_k.cu keeps: more than a warp moves at once.
COUNT = 37


@dataclass(frozen=True, slots=True, eq=False)
class TiledProbe:
    """The inputs along the queries and the keys by name, and the empty ``state``.

    ``expected`` takes the computed state, and returns what it should be.
    """

    queries: dict[str, np.ndarray]
    keys: dict[str, np.ndarray]
    state: list[np.ndarray]
    expected: Callable[[Sequence[np.ndarray]], Expected]


@np.errstate(all="ignore")
def tiled_probe(variant: TiledVariant, probe: Probe) -> TiledProbe:
    """Return the probe of ``variant``. Arrays of pairs have the queries first, as in a call."""
    rng, shape, real = np.random.default_rng(3), probe.q.shape[:3], probe.real
    scores, errors = probe_scores(probe, Range(0, shape[2]))
    own = rng.standard_normal((*shape, probe.v.shape[3])).astype(probe.q.dtype)
    (q, gradient), (k, v) = [(probe.q, own), (probe.k, probe.v)][:: -1 if variant.transposed else 1]
    queries, keys = {"q": q, "grad_output": gradient}, {"k": k, "v": v}
    for name, array in (("bias", probe.bias), ("mask1", probe.shown)):
        if array is not None:
            queries[name] = array.swapaxes(2, 3) if variant.transposed else array
    if variant.source == TOP_K:
        state = [np.full((*shape, COUNT), -np.inf, real), np.full((*shape, COUNT), -1, np.int64)]
        return TiledProbe(queries, keys, state, partial(_best_keys, scores, errors))

    # Statistics are data to the kernel, so any will do that keep the weights below 1.
    top = np.fmax.reduce(scores, axis=(0, 1) if variant.transposed else 2, keepdims=True)
    m = np.fmax(top, np.median(top)).astype(real)
    l, delta = rng.uniform(1.5, 3, m.shape).astype(real), rng.standard_normal(m.shape).astype(real)  # noqa: E741
    queries |= {name: array.reshape(*q.shape[:3], 1) for name, array in {"m": m, "l": l, "delta": delta}.items()}
    tolerance = TOLERANCES[variant.element if variant.tensor else real.name]
    shown = (scores != -np.inf) | (errors != 0)  # near a step of a formula, the kernel may show a hidden pair
    p = np.where(shown, np.exp(scores - m) / l, 0)
    p_error = np.where(shown, np.exp(scores + errors - m) / l, 0) - p
    p_error = np.where(p_error < MAX_UNCERTAINTY, p_error + tolerance * p, np.nan)
    if variant.source == COLUMN_SUMS:
        results = [(p.sum(2, keepdims=True), p_error.sum(2, keepdims=True))]
    else:
        a, b = own[0].astype("f8"), probe.v[0, 0].astype("f8")
        second, delta_size = (p @ b, p_error @ np.abs(b)), np.abs(delta)
        if not variant.transposed:
            queries["acc"] = rng.standard_normal(own.shape).astype(real)
            terms = np.where(m == -np.inf, 0, a * queries["acc"][0] / l)
            delta, delta_size = terms.sum(2, keepdims=True), np.abs(terms).sum(2, keepdims=True)
            second = delta, tolerance * delta_size
        (slope, slope_error), change = _slopes(probe), a @ b.T - delta
        change_error = 8 * np.finfo(real).eps * (np.abs(a) @ np.abs(b.T) + delta_size)
        w_error = np.abs(change) * (p_error * np.abs(slope) + p * slope_error) + p * change_error * np.abs(slope)
        results = [_gradient(probe, np.where(shown, p * change * slope, 0), np.where(shown, w_error, 0)), second]
    values, allowed = map(np.dstack, zip(*results, strict=True))
    expected = Expected(values, allowed + np.finfo(real).tiny ** 0.5, is_peaked=False)  # subnormal weights are flushed
    return TiledProbe(queries, keys, [np.zeros((1, *one.shape), real) for one, _ in results], lambda _: expected)


def _slopes(probe: Probe) -> tuple[np.ndarray, np.ndarray]:
    """Return the derivatives of the scores by their variable, and by how much those of a sound kernel may differ."""
    score = probe.attention.score
    slope = replace(score, formula=derivative(score.node, score.variable))
    slope = replace(slope, softcap=None) if isinstance(slope, DotProduct) else slope
    alone = replace(probe, attention=replace(probe.attention, score=slope, bias=None), bias=None)
    return probe_scores(alone, Range(0, probe.q.shape[2]))


def _gradient(probe: Probe, weights: np.ndarray, errors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the weighted sums of the gradients of the score's variable by the rows, and their errors."""
    rows, columns, score = probe.q[0].astype("f8"), probe.k[0, 0].astype("f8"), probe.attention.score
    total, error = weights @ columns, errors @ np.abs(columns)
    if isinstance(score, DotProduct):
        return score.scale * total, abs(score.scale) * error
    assert isinstance(score, Distance)
    factors = 2 * score.factors(rows.shape[2]) ** 2
    error += errors.sum(2, keepdims=True) * np.abs(rows)
    return factors * (weights.sum(2, keepdims=True) * rows - total), factors * error


@np.errstate(all="ignore")
def _best_keys(scores: np.ndarray, errors: np.ndarray, state: Sequence[np.ndarray]) -> Expected:
    """Return the best scores and their keys. Of scores that rounding may swap, the kernel's choice is accepted."""
    order, listed = np.argsort(-scores, axis=2, kind="stable")[..., :COUNT], state[1][0].clip(0, scores.shape[2] - 1)
    best, low, high = (-np.sort(-some, axis=2)[..., :COUNT] for some in (scores, scores - errors, scores + errors))
    allowed = np.where(best == -np.inf, 0, high - low)
    allowed[np.isnan(scores + errors).any(2)] = np.nan
    is_near = np.abs(np.take_along_axis(scores, listed, 2) - best) <= allowed + np.take_along_axis(errors, listed, 2)
    keys = np.where(best == -np.inf, -1, np.where(is_near, listed, order))
    return Expected(np.dstack([best, keys]), np.dstack([allowed, 0 * allowed]), is_peaked=False)
