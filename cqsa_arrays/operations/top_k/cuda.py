"""The shared memory and the self-test of top_k.cu."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from ...kernels.cuda.probe import Expected, Probe, probe_scores
from ...kernels.cuda.tiled.probe import TiledProbe, probe_inputs
from ...kernels.cuda.tiled.variants import TiledVariant
from ...scoring.ranges import Range

# Keys that the self-test keeps: more than a warp moves at once.
COUNT = 37


class TopKVariant(TiledVariant):
    """Keeps 32 candidates of each row in shared memory."""

    file = Path(__file__).with_name("top_k.cu")

    def struct_bytes(self) -> int:
        return self.vector_bytes(self.head_dim) + 32 * self.block_rows * (8 + self.real.itemsize)

    @np.errstate(all="ignore")
    def probe(self, probe: Probe) -> TiledProbe:
        shape, scores = (*probe.q.shape[:3], COUNT), probe_scores(probe, Range(0, probe.q.shape[2]))
        state = [np.full(shape, -np.inf, probe.real), np.full(shape, -1, np.int64)]
        return TiledProbe(*probe_inputs(probe, transposed=False), state, partial(_best_keys, *scores))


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
