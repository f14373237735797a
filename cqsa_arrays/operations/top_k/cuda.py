"""The tiles, the shared memory and the self-test of top_k.cu."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product

import numpy as np

from ...kernels.cuda.probe import Expected, Probe, probe_scores
from ...kernels.cuda.tiled.variants import TiledProbe, TiledVariant
from ...kernels.cuda.variant import PADDED
from ...scoring.attention import Attention
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance

# Shorter vectors are scored as fast as they are screened.
MIN_SCREENED_DIM = 32


class TopKVariant(TiledVariant):
    """top_k.cu, which scores every pair exactly."""

    file = "top_k.cu"
    divides_columns = True
    probe_count = 37  # keys that the self-test keeps: more than a warp moves at once

    def refined(self, attention: Attention, pairs: str | None) -> TiledVariant:
        """Choose the screen for plain float32 arithmetic, if a bound of the product or distance bounds the score."""
        score = attention.score
        is_monotonic = score.formula is None if isinstance(score, Distance) else score.is_product
        gains = not self.tensor and self.element != "float64" and self.head_dim >= MIN_SCREENED_DIM
        if gains and is_monotonic and attention.bias is None and pairs is None:
            return ScreenedVariant(self.source, self.element, self.head_dim, 0, 0, 0, 0, 0, hook=self.hook)
        return self

    def struct_bytes(self) -> int:
        return self.stages * self.vector_bytes(self.head_dim) + 32 * self.block_rows * (8 + self.real.itemsize)

    @np.errstate(all="ignore")
    def probe(self, probe: Probe) -> TiledProbe:
        scores, errors = probe_scores(probe, Range(0, probe.q.shape[2]))
        shape = *probe.q.shape[:3], self.probe_count
        state = [np.full(shape, -np.inf, probe.real), np.full(shape, -1, np.int64)]
        return TiledProbe(*self.probe_inputs(probe), state, partial(_best_keys, scores, errors))


class ScreenedVariant(TopKVariant):
    """top_k.cu with screen.cuh."""

    probe_count = 5  # so few that the screen rules out most keys of the self-test

    @property
    def method(self) -> str:
        return "plain arithmetic after a screen on tensor cores"

    @property
    def similar(self) -> str:
        return "split.cu"

    @property
    def options(self) -> tuple[str, ...]:
        return *super().options, "-DSCREENS=1"

    def candidates(self) -> Iterator[tuple[TiledVariant, int]]:
        """Chunks of rows are read again for each tile, so these tiles are wide."""
        shapes = [(dim, False, 1, 64) for dim in PADDED if dim >= self.head_dim][:1]
        chunks = product((64, 32), (2, 1), (128, 64))
        shapes += [(dim, True, stages, keys) for dim, stages, keys in chunks if dim < self.head_dim]
        for warps, (dim, chunked, stages, keys) in product((8, 4), shapes):
            tiled = replace(self, block_rows=16 * warps, block_keys=keys, warps=warps)
            yield replace(tiled, head_dim=dim, chunked=chunked, stages=stages), warps


@np.errstate(all="ignore")
def _best_keys(scores: np.ndarray, errors: np.ndarray, state: Sequence[np.ndarray]) -> Expected:
    """Return the best scores and their keys. Of scores that rounding may swap, the kernel's choice is accepted."""
    _, indices = state
    count = indices.shape[3]
    order = np.argsort(-scores, axis=2, kind="stable")[..., :count]
    listed = indices[0].clip(0, scores.shape[2] - 1)

    def largest(values: np.ndarray) -> np.ndarray:
        return -np.sort(-values, axis=2)[..., :count]

    best = largest(scores)
    low, high = largest(scores - errors), largest(scores + errors)
    allowed = np.where(best == -np.inf, 0, high - low)
    allowed[np.isnan(scores + errors).any(2)] = np.nan
    is_near = np.abs(np.take_along_axis(scores, listed, 2) - best) <= allowed + np.take_along_axis(errors, listed, 2)
    keys = np.where(best == -np.inf, -1, np.where(is_near, listed, order))
    return Expected(np.dstack([best, keys]), np.dstack([allowed, 0 * allowed]), is_peaked=False)
