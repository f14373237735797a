"""The tiles, the shared memory and the self-tests of gradients.cu and column_sums.cu."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from ...kernels.cuda.probe import MAX_UNCERTAINTY, TOLERANCES, Expected, Probe, probe_scores
from ...kernels.cuda.score import hook_of, is_scored, slope_of
from ...kernels.cuda.tiled.variants import TiledProbe, TiledVariant
from ...scoring.attention import Attention
from ...scoring.expressions.derivative import derivative
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct

# Columns that gradients.cu sums in registers, with and without tensor cores. Both are powers of two.
TENSOR_SPAN = 8192
PLAIN_SPAN = 256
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
        weights_per_pair = 2 if self.transposed else 1
        return (weights_per_pair * self.block_rows * self.block_keys + self.threads) * self.real.itemsize

    @staticmethod
    def kept_bytes(element: str, dims: tuple[int, int], pairs: int, *, transposed: bool) -> int:
        """Count one or two weights for each pair, and a flag for each thread, which has at least eight pairs."""
        gradient_dim = max(dims) if transposed else dims[0]
        if gradient_dim <= _MAX_RECOMPUTED_DIM:
            return 0
        weights_per_pair = 2 if transposed else 1
        return (weights_per_pair * pairs + pairs // 8) * (8 if element == "float64" else 4)

    @staticmethod
    def hook_for(attention: Attention, pairs: str | None) -> tuple[str, ...]:
        hook = hook_of(attention, pairs)
        return (*hook, f"SLOPE={slope_of(attention.score)}") if is_scored(hook) else hook

    def struct_bytes(self) -> int:
        keys = self.block_keys
        real = self.real.itemsize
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


class _Result(NamedTuple):
    """The expected values of one output of a probe, and their allowed errors."""

    values: np.ndarray
    allowed: np.ndarray


@np.errstate(all="ignore")
def _sums_probe(variant: TiledVariant, probe: Probe) -> TiledProbe:
    """Return the inputs of a self-test and its expected results.

    As in the kernel, the probe's rows are keys if the variant is ``transposed``.
    """
    rng = np.random.default_rng(4)
    real = probe.real
    scores, errors = probe_scores(probe, Range(0, probe.q.shape[2]))  # (heads, rows, columns)
    queries, keys = variant.probe_inputs(probe)
    row_values = keys["v"] if variant.transposed else queries["grad_output"]

    # Statistics are only data to the kernel, so any will do that keep the weights below 1.
    # m is the largest score of each query, but at least the median of these.
    largest = np.fmax.reduce(scores, axis=(0, 1) if variant.transposed else 2, keepdims=True)
    m = np.fmax(largest, np.median(largest)).astype(real)
    l = rng.uniform(1.5, 3, m.shape).astype(real)  # noqa: E741
    delta = rng.standard_normal(m.shape).astype(real)
    for name, array in {"m": m, "l": l, "delta": delta}.items():
        queries[name] = array.reshape(*queries["q"].shape[:3], 1)

    # The weights P and their errors.
    tolerance = TOLERANCES[variant.element if variant.tensor else real.name]
    shown = (scores != -np.inf) | (errors != 0)  # near a step of a formula, the kernel may show a hidden pair
    p = np.where(shown, np.exp(scores - m) / l, 0)
    p_error = np.where(shown, np.exp(scores + errors - m) / l, 0) - p
    # NaN leaves unchecked all results that depend on too uncertain a weight.
    p_error = np.where(p_error < MAX_UNCERTAINTY, p_error + tolerance * p, np.nan)

    if isinstance(variant, ColumnSumsVariant):
        results = [_Result(p.sum(2, keepdims=True), p_error.sum(2, keepdims=True))]
    else:
        # One of these is v and the other grad_output, so their product is dP.
        rows = row_values[0].astype("f8")
        columns = probe.v[0, 0].astype("f8")
        if variant.transposed:  # the second output is dv
            delta_size = np.abs(delta)
            second = _Result(p @ columns, p_error @ np.abs(columns))
        else:  # the second output is delta, which the kernel computes from acc
            queries["acc"] = rng.standard_normal(row_values.shape).astype(real)
            terms = np.where(m == -np.inf, 0, rows * queries["acc"][0] / l)
            delta = terms.sum(2, keepdims=True)
            delta_size = np.abs(terms).sum(2, keepdims=True)
            second = _Result(delta, tolerance * delta_size)
        # The first output is dq or dk, from dS = P * (dP - delta) * slope.
        slope, slope_error = _slopes(probe)
        difference = rows @ columns.T - delta
        difference_error = 8 * np.finfo(real).eps * (np.abs(rows) @ np.abs(columns.T) + delta_size)
        factors_error = p_error * np.abs(slope) + p * slope_error
        ds_error = np.abs(difference) * factors_error + p * difference_error * np.abs(slope)
        results = [_gradient(probe, np.where(shown, p * difference * slope, 0), np.where(shown, ds_error, 0)), second]

    values = np.dstack([result.values for result in results])
    allowed = np.dstack([result.allowed for result in results])
    expected = Expected(values, allowed + np.finfo(real).tiny ** 0.5, is_peaked=False)  # subnormal weights are flushed
    state = [np.zeros((1, *result.values.shape), real) for result in results]
    return TiledProbe(queries, keys, state, lambda _: expected)


def _slopes(probe: Probe) -> tuple[np.ndarray, np.ndarray]:
    """Return the derivatives of the scores by their variable, and by how much those of a sound kernel may differ."""
    score = probe.attention.score
    slope = replace(score, formula=derivative(score.node, score.variable))
    if isinstance(slope, DotProduct):
        slope = replace(slope, softcap=None)
    slope_probe = replace(probe, attention=replace(probe.attention, score=slope, bias=None), bias=None)
    return probe_scores(slope_probe, Range(0, probe.q.shape[2]))


def _gradient(probe: Probe, weights: np.ndarray, errors: np.ndarray) -> _Result:
    """Return the gradient of the rows, dq or dk. ``weights`` are those of the products or squared distances."""
    score = probe.attention.score
    rows = probe.q[0].astype("f8")
    columns = probe.k[0, 0].astype("f8")
    total = weights @ columns
    error = errors @ np.abs(columns)
    if isinstance(score, DotProduct):
        return _Result(score.scale * total, abs(score.scale) * error)
    assert isinstance(score, Distance)
    factors = 2 * score.factors(rows.shape[2]) ** 2
    error += errors.sum(2, keepdims=True) * np.abs(rows)
    return _Result(factors * (weights.sum(2, keepdims=True) * rows - total), factors * error)
