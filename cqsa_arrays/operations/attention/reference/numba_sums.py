"""``BlockSums`` by the Numba loops."""

from __future__ import annotations

import numpy as np

from ....kernels.plain import loops
from ....scoring.definitions import bandwidths
from ....scoring.scores.score import DotProduct, Score
from . import bound_loops
from .block_sums import MEASURE_TOKENS, BlockSums, Scores
from .rounding import GROUPS, ScoreRounding, hash_factors


class NumbaSums(BlockSums):
    """Arrays that a method returns are valid until its next call in the same thread."""

    rows_at_once = 16

    @staticmethod
    def load() -> None:
        """Compile the loops, or load them from disk. Raises MemoryError."""
        loops.load()
        bound_loops.load()

    def base(self, score: Score, queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
        rows = _matrix(queries)
        out = self.buffer("base", len(rows), len(keys))
        if isinstance(score, DotProduct):
            loops.products(score.scale * rows, keys, out)
        else:
            loops.squared_distances(rows, keys, 1 / bandwidths(score, keys.shape[1]), out)
        return out.reshape(*queries.shape[:2], -1)

    def sizes(self, score: Score, queries: np.ndarray, keys: np.ndarray, base: np.ndarray) -> np.ndarray:
        if not isinstance(score, DotProduct):
            return super().sizes(score, queries, keys, base)
        rows = score.scale * _matrix(queries)
        out = self.buffer("sizes", len(rows), len(keys))
        bound_loops.product_sizes(rows, keys, out)
        return out.reshape(base.shape)

    def largest(self, scores: np.ndarray) -> np.ndarray:
        largest = np.full(scores.shape[:2], -np.inf)
        loops.row_maxima(_matrix(scores), largest.ravel())
        return largest

    def sums(self, pairs: Scores, shift: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        weights, visible = self.buffer("weights", shift.size, len(values)), np.ones(pairs.scores.shape, bool)
        if pairs.visible is not None:
            visible[...] = pairs.visible
        spans = -(-len(values) // loops.SPAN)
        weight_sum, acc = np.zeros(shift.shape), np.empty((spans, shift.size, values.shape[1]))
        loops.exponentials(_matrix(pairs.scores), shift.flatten(), weights, weight_sum.ravel())
        loops.weighted_sums(weights, visible.reshape(weights.shape), values, acc)
        value_sums = np.add.reduceat(acc, np.arange(0, spans, MEASURE_TOKENS // loops.SPAN))
        return weights.reshape(visible.shape), weight_sum, value_sums.reshape(len(value_sums), *shift.shape, -1)

    def add_rounding(
        self, rounding: ScoreRounding, pairs: Scores, shift: np.ndarray, weights: np.ndarray, keys: np.ndarray,
        values: np.ndarray,
    ) -> None:  # fmt: skip
        sizes = pairs.sizes if np.shape(pairs.sizes) == weights.shape else np.broadcast_to(pairs.sizes, weights.shape)
        dim, unit = values.shape[1], float(np.max([values.max(initial=0), -values.min(initial=0)]))
        lse, sums = np.zeros(shift.shape), np.zeros((2, *shift.shape, dim + 2))
        groups = np.zeros((2 * GROUPS * rounding.repeats, dim + 1, *shift.shape))
        buckets = (self.hashes(keys) >> np.uint64(59)).astype(np.int64) if rounding.repeats else np.empty(0, np.int64)
        is_done = (unit == 0 or 1e-100 < unit < 1e100) and bound_loops.rounding_sums(
            _matrix(pairs.scores), _matrix(sizes), _matrix(weights), shift.flatten(), values, buckets,
            rounding.score_error, lse.ravel(), sums.reshape(2, shift.size, -1),
            groups.reshape(len(groups), dim + 1, shift.size),
        )  # fmt: skip
        if is_done:
            rounding.add_sums(lse, sums, np.moveaxis(groups[::2] - groups[1::2], 1, -1), float(unit > 0))
        else:  # the squares of the values need a unit, or errors are beyond first order
            super().add_rounding(rounding, pairs, shift, weights, keys, values)

    def hashes(self, keys: np.ndarray) -> np.ndarray:
        bound_loops.key_hashes(keys.view(np.uint64), hash_factors(keys.shape[1]), out := np.empty(len(keys), np.uint64))
        return out

    def has_repeats(self, hashes: np.ndarray, first: np.ndarray) -> bool:
        return bound_loops.has_repeats(hashes, first)


def _matrix(array: np.ndarray) -> np.ndarray:
    """Return ``array`` (g, R, n) as the loops take it: (g * R, n), contiguous and writable."""
    return np.require(array, np.float64, ["C", "W"]).reshape(-1, array.shape[2])
