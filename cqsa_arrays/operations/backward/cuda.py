"""The tiles, the shared memory and the self-tests of gradients.cu and column_sums.cu."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ...kernels.cuda.probe import MAX_UNCERTAINTY, TOLERANCES, Expected, Probe, probe_scores
from ...kernels.cuda.score import hook_of, slope_of
from ...kernels.cuda.tiled.variants import TiledProbe, TiledVariant
from ...scoring.attention import Attention
from ...scoring.expressions.derivative import derivative
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct

# Columns that gradients.cu sums in registers, with and without tensor cores. Both are powers of two.
TENSOR_SPAN, PLAIN_SPAN = 8192, 256
# Registers of a thread for sums. More would spill.
_SUM_REGISTERS = 128
# The slices of longer gradients share their weights through memory.
_MAX_RECOMPUTED_DIM = 512


class GradientsVariant(TiledVariant):
    """Sums dq and delta or, if ``transposed``, dk and dv."""

    file = "gradients.cu"
    pair_tiles = 2
    chunk_shapes = (128, 1), (64, 1), (32, 1)  # long chunks need fewer slices
    max_group_dim = 128

    @property
    def span_keys(self) -> int:
        return TENSOR_SPAN if self.tensor else PLAIN_SPAN

    @property
    def slice_dims(self) -> list[int]:
        if not self.transposed:
            return [self.head_dim]
        dims = [self.head_dim, self.value_dim]
        return [dim // 2 if dim > _SUM_REGISTERS and sum(dims) > 2 * _SUM_REGISTERS else dim for dim in dims]

    @property
    def kept_tile_bytes(self) -> int:
        return ((1 + self.transposed) * self.block_rows * self.block_keys + self.threads) * self.real.itemsize

    @staticmethod
    def kept_bytes(element: str, dims: tuple[int, int], pairs: int, *, transposed: bool) -> int:
        """One or two weights of a pair, and a flag of a thread, which has at least eight pairs."""
        if (max(dims) if transposed else dims[0]) <= _MAX_RECOMPUTED_DIM:
            return 0
        return ((1 + transposed) * pairs + pairs // 8) * (8 if element == "float64" else 4)

    @staticmethod
    def hook_for(attention: Attention, pairs: str | None) -> tuple[str, ...]:
        return (*hook, f"SLOPE={slope_of(attention.score)}") if (hook := hook_of(attention, pairs)) else ()

    def struct_bytes(self) -> int:
        keys, real = self.block_keys, self.real.itemsize
        exchange = 16 if self.tensor else self.block_rows * (keys + 8) * real
        return self.vector_bytes(self.head_dim) + self.vector_bytes(self.value_dim) + 6 * keys * real + exchange

    def probe(self, probe: Probe) -> TiledProbe:
        return _sums_probe(self, probe)


class ColumnSumsVariant(TiledVariant):
    """Sums the weights of each key. It is always ``transposed``."""

    file = "column_sums.cu"

    def struct_bytes(self) -> int:
        return self.stages * self.vector_bytes(self.head_dim) + 4 * self.block_keys * self.real.itemsize

    def probe(self, probe: Probe) -> TiledProbe:
        return _sums_probe(self, probe)


@np.errstate(all="ignore")
def _sums_probe(variant: TiledVariant, probe: Probe) -> TiledProbe:
    rng, real = np.random.default_rng(4), probe.real
    scores, errors = probe_scores(probe, Range(0, probe.q.shape[2]))
    queries, keys = variant.probe_inputs(probe)
    q, own = queries["q"], keys["v"] if variant.transposed else queries["grad_output"]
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
    if isinstance(variant, ColumnSumsVariant):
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
