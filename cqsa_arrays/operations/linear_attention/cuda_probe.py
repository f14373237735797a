"""The check at first use of linear attention on a GPU: all three passes, against the dense formula in float64."""

from __future__ import annotations

import cupy
import numpy as np

from ...engine.cuda.self_test import require_cupy_passed, upload
from ...kernels.cuda.cubin import load
from ...scoring.masking.intervals import Causal
from ...scoring.ranges import Range
from ..exact import unit_roundoff
from .cuda import Launcher, runs_of
from .reference import FEATURE_MAPS
from .segments import segments_of
from .variants import ChunksVariant, prefixes_variant

# Chunks end within a tile, and the last queries see all keys. One head decays.
QUERIES, KEYS, CHUNK, DECAYS = 120, 100, 40, np.array([[1.0, 0.98]])
# The relative error may be so many roundings of the factors, with and without tensor cores.
TENSOR_ROUNDINGS, PLAIN_ROUNDINGS = 2, 32


def require_sound(variant: ChunksVariant, dim: int, value_dim: int) -> None:
    """Raise DeviceError unless the current GPU computes linear attention of these dimensions."""
    real, device = "float64" if variant.element == "float64" else "float32", cupy.cuda.runtime.getDevice()
    code = tuple(load(one, device).digest for one in (variant, prefixes_variant(real)))
    # Two slices show as much as many.
    dims = min(dim, variant.head_dim + 8 + dim % 8), min(value_dim, variant.value_dim + 8 + value_dim % 8)
    require_cupy_passed("linear attention", (code, dims), lambda: _mismatch(variant, real, *dims))


def _mismatch(variant: ChunksVariant, real: str, dim: int, value_dim: int) -> str:
    rng, chunks, rows = np.random.default_rng(0), Range(0, -(-KEYS // CHUNK)), Range(0, QUERIES)
    # Mostly positive weights keep their sum from cancelling, and values around 0 show wrong weights.
    q, k, v = (
        rng.uniform(low, 1, (1, *shape)).astype(variant.element)
        for low, shape in (
            (0.1, (2, QUERIES, dim)),
            (0.1 - 0.3 * (dim > 8), (1, KEYS, dim)),
            (-1, (1, KEYS, value_dim)),
        )
    )
    sums = np.full((1, 1, len(chunks), 2 * dim * (value_dim + variant.normalize)), np.nan, real)
    out = np.full((1, 2, QUERIES, value_dim), np.nan, real)
    *given, sums, prefixes, result, table, weights = upload(q, k, v, sums, sums, out, *np.empty((2, 4 * QUERIES)))
    launcher, [entry] = Launcher(variant, CHUNK, table, weights), segments_of(Causal(0), 1, QUERIES, KEYS)
    launcher.chunk_sums([entry], DECAYS, chunks, given[1], given[2], sums)
    launcher.prefix_sums([entry], DECAYS, chunks, chunks, sums, prefixes, adds=False)
    runs = runs_of(entry, CHUNK, 0, rows, Range(0, KEYS))
    launcher.outputs([runs], DECAYS, given[0], given[1], given[2], prefixes, result)

    feature, distances = FEATURE_MAPS[variant.feature_map], np.subtract.outer(np.arange(QUERIES), np.arange(KEYS))
    pairs = feature(q.astype("f8")) @ feature(k.astype("f8")).swapaxes(2, 3)
    pairs *= np.tril(DECAYS[..., None, None] ** distances)
    expected = pairs @ v.astype("f8") / (pairs.sum(3, keepdims=True) if variant.normalize else 1)
    error = np.linalg.norm(result.get() - expected) / np.linalg.norm(expected)
    roundings, dtype = (TENSOR_ROUNDINGS, variant.element) if variant.tensor else (PLAIN_ROUNDINGS, real)
    return "" if error <= roundings * unit_roundoff(dtype) else f"its relative error is {error:.2g}"
