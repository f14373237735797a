"""``BlockSums`` by compiled loops. NumPy takes blocks with extreme or non-finite numbers, or very large errors."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from ..scoring.scores.score import DotProduct, Score
from . import loops
from .block_sums import MEASURE_TOKENS, BlockSums, Scores
from .loop_builder import LANES
from .rounding import GROUPS, ScoreRounding, hash_factors, score_sizes


class CompiledSums(BlockSums):
    """The arrays of ``of_vectors`` are valid until its next call in the same thread."""

    rows_at_once = 16

    def of_vectors(
        self, score: Score, queries: np.ndarray, keys: np.ndarray, with_sizes: bool
    ) -> tuple[np.ndarray, np.ndarray]:
        if not isinstance(score, DotProduct):
            return super().of_vectors(score, queries, keys, with_sizes)
        rows, (n, dim), scaled = queries.shape[:2], keys.shape, score.scale * queries
        packed = self.buffer("queries", 2 * dim, width := _width(rows)).reshape(dim, 2, width)
        packed[:] = 0
        _by_row(packed[:, 0], rows)[:] = scaled
        np.square(packed[:, 0], out=packed[:, 1])
        scores, sizes = (self.buffer(name, n, width) for name in ("scores", "sizes"))
        _call(loops.products(dim, with_sizes), n, width, packed, keys, scores, sizes)
        base = _by_row(scores, rows)
        if not with_sizes:
            return base, np.zeros(1)
        of_queries, of_keys = _magnitude(scaled), _magnitude(keys)
        if _is_moderate(of_queries) and _is_moderate(of_keys) and _is_moderate(of_queries * of_keys, 1e-6, 1e18):
            return base, _by_row(sizes, rows)
        return base, score_sizes(score, queries)(keys, base)

    def largest(self, scores: np.ndarray) -> np.ndarray:
        if scores.flags.c_contiguous:
            return super().largest(scores)
        padded = self._padded("scores", scores, scores.shape)
        together = math.gcd(len(padded), 64)  # NumPy is slow on short rows
        maxima = padded.reshape(-1, together, padded.shape[1]).max(axis=0)
        return _by_row(maxima, scores.shape[:2]).max(axis=2)

    def sums(
        self, pairs: Scores, shift: np.ndarray, keys: np.ndarray, values: np.ndarray, rounding: ScoreRounding | None
    ) -> tuple[np.ndarray, np.ndarray]:
        if not _is_moderate(unit := _magnitude(values)):
            return super().sums(pairs, shift, keys, values, rounding)
        rows, (n, dim), width = shift.shape, values.shape, _width(shift.shape)
        error, repeats = (0.0, False) if rounding is None else (rounding.score_error, rounding.repeats)
        totals, value_sums, squares, groups = (
            np.zeros((*shape, width))
            for shape in ((3,), (-(-n // MEASURE_TOKENS), dim), (2, dim + 2), (2 * GROUPS * repeats, dim + 1))
        )
        _call(
            loops.sums(dim, error, repeats), n, width, self._padded("scores", pairs.scores, (*rows, n)),
            self._padded("sizes", pairs.sizes, (*rows, n)), values, self._padded("shift", shift[..., None], (*rows, 1)),
            self.hashes(keys) >> np.uint64(59) if repeats else 0, totals, value_sums, squares, groups,
            self.buffer("scratch", 5 * loops.TILE_TOKENS, LANES),
        )  # fmt: skip
        weight_sum, lse, largest_error = _by_row(totals, rows).transpose(2, 0, 1)
        if largest_error.max() >= 0.5:  # beyond first order
            return super().sums(pairs, shift, keys, values, rounding)
        if rounding is not None:
            rounding.add_sums(lse, _by_row(squares, rows), _by_row(groups[::2] - groups[1::2], rows), float(unit > 0))
        return weight_sum, _by_row(value_sums, rows)

    def hashes(self, keys: np.ndarray) -> np.ndarray:
        out = np.empty(len(keys), np.uint64)
        _call(loops.hashes(keys.shape[1]), len(keys), keys, hash_factors(keys.shape[1]), out)
        return out

    def has_repeats(self, hashes: np.ndarray, first: np.ndarray) -> bool:
        tables = self.buffer("tables", 2, 1 << loops.TABLE_BITS)
        return bool(_call(loops.has_repeats(), len(first), first, len(hashes), hashes, tables))

    def _padded(self, name: str, array: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
        """Return ``array`` (g, R, n) in a buffer (n, width). NumPy copies nothing if it is there already."""
        buffer = self.buffer(name, shape[2], _width(shape[:2]))
        np.copyto(_by_row(buffer, shape[:2]), array)
        return buffer


def _call(loop: Callable[..., int], *arguments: np.ndarray | int) -> int:
    return loop(*(one.ctypes.data if isinstance(one, np.ndarray) else one for one in arguments))


def _width(rows: tuple[int, ...]) -> int:
    return -(-math.prod(rows) // LANES) * LANES


def _by_row(array: np.ndarray, rows: tuple[int, ...]) -> np.ndarray:
    """Return a view (..., g, R, n) of ``array`` (..., n, width)."""
    return array[..., : math.prod(rows)].swapaxes(-1, -2).reshape(*array.shape[:-2], *rows, array.shape[-2])


def _magnitude(array: np.ndarray) -> float:
    """Return the sum of the absolute values."""
    numbers, vectors, sums = array.ravel(), array.size // LANES, np.zeros(LANES)
    if vectors:
        _call(loops.magnitudes(), vectors, numbers, sums)
    return sum(sums.tolist()) + sum(map(abs, numbers[vectors * LANES :].tolist()))


def _is_moderate(magnitude: float, lowest: float = 1e-100, highest: float = 1e100) -> bool:
    """Whether squares of such numbers neither overflow nor vanish; by default, in float64."""
    return magnitude == 0 or lowest < magnitude < highest
