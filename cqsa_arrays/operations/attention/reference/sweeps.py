"""The two sweeps of the reference over the keys of one head.

The caller's thread adds up the sums of the blocks in order, so results do not depend on the number of threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

import numpy as np

from ....scoring.attention import Attention
from ....scoring.definitions import scores_of
from ....scoring.ranges import Range
from ....system.ordered import in_order
from .block_sums import REPEAT_TOKENS, BlockSums, Scores
from .exact_rows import Rounding
from .rounding import SCORE_ERROR, ScoreRounding
from .visible_keys import KeyBlock, VisibleKeys

# Indices of rows, their sums of weights and of values, and their rounding.
_Sums = tuple[np.ndarray, np.ndarray, np.ndarray, ScoreRounding | None]


class Vectors(NamedTuple):
    """The keys or values of one head. ``read(tokens, out)`` fills ``out`` (1, 1, tokens, dim)."""

    read: Callable[[Range, np.ndarray], None]
    dim: int
    lock: AbstractContextManager[object]


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class HeadReference:
    """The attention of ``queries`` (g, R, D) of g ``heads``.

    ``masks`` and ``bias`` hold these rows; ``advance`` gets shares of 1.
    """

    queries: np.ndarray
    heads: Range
    keys: Vectors
    values: Vectors
    seen: VisibleKeys
    attention: Attention
    masks: Sequence[np.ndarray]
    bias: np.ndarray | None
    arithmetic: str | None
    steps: BlockSums
    block_tokens: int
    threads: int
    advance: Callable[[float], None]

    def results(self) -> tuple[np.ndarray, np.ndarray, Rounding | None]:
        """Return the output (g, R, Dv), the log-sum-exp (g, R), and the rounding in ``arithmetic``."""
        largest, repeats = self._first_sweep()
        shift = np.where(largest == -np.inf, 0.0, largest)
        weight_sum, value_sum = np.zeros(shift.shape), np.zeros((*shift.shape, self.values.dim))
        rounding = self._rounding(shift, repeats)

        @np.errstate(all="ignore")
        def compute(block: KeyBlock) -> list[_Sums]:
            keys, values = self._read(self.keys, "keys", block), self._read(self.values, "values", block)
            sums: list[_Sums] = []
            for rows, pairs in self._scores(block, keys, SCORE_ERROR[self.arithmetic] if self.arithmetic else 0.0):
                weights, of_weights, of_values = self.steps.sums(pairs, shift[:, rows], values)
                if (own := self._rounding(shift[:, rows], repeats)) is not None:
                    self.steps.add_rounding(own, pairs, shift[:, rows], weights, keys, values)
                sums.append((rows, of_weights, of_values, own))
            return sums

        def take(_block: KeyBlock, sums: list[_Sums]) -> None:
            for rows, weights, values, own in sums:
                running = value_sum[:, rows] + values.cumsum(axis=0)
                value_sum[:, rows] = running[-1]
                weight_sum[:, rows] += weights
                if rounding is not None and own is not None:
                    rounding.merge(own, rows, running)

        in_order(self._blocks(first_sweep=False), compute, take, self.threads)
        out = np.where(weight_sum[..., None] == 0, 0.0, value_sum / weight_sum[..., None])
        lse = largest + np.log(weight_sum)
        return out, lse, None if rounding is None else rounding.result(out, lse, weight_sum)

    def _first_sweep(self) -> tuple[np.ndarray, bool]:
        """Return each row's largest score, and whether keys repeat: near each other, or one of the first keys."""
        largest, repeats = np.full(self.queries.shape[:2], -np.inf), False
        first_hashes: np.ndarray | None = None

        @np.errstate(all="ignore")
        def compute(block: KeyBlock) -> np.ndarray:
            nonlocal repeats, first_hashes
            keys = self._read(self.keys, "keys", block)
            if self.arithmetic is not None and not repeats:
                hashes = self.steps.hashes(keys)
                if first_hashes is None:
                    first_hashes, hashes = hashes[:REPEAT_TOKENS], hashes[REPEAT_TOKENS:]
                if self.steps.has_repeats(hashes, first_hashes):
                    repeats = True
            return np.hstack([self.steps.largest(pairs.scores) for _, pairs in self._scores(block, keys, 0.0)])

        def take(block: KeyBlock, maxima: np.ndarray) -> None:
            largest[:, block.rows] = np.maximum(largest[:, block.rows], maxima)

        blocks = self._blocks(first_sweep=True)
        in_order(islice(blocks, 1), compute, take, 1)  # the others need its hashes
        in_order(blocks, compute, take, self.threads)
        return largest, repeats

    def _blocks(self, *, first_sweep: bool) -> Iterator[KeyBlock]:
        """Yield the blocks that any row sees, and count the progress. The first sweep takes a quarter of the time."""
        for block in self.seen.blocks(self.block_tokens, self.masks):
            if len(block.rows):
                yield block
            self.advance((0.25 if first_sweep else 0.75) * block.pairs / self.seen.pairs)

    def _read(self, source: Vectors, name: str, block: KeyBlock) -> np.ndarray:
        out = self.steps.buffer(name, len(block.tokens), source.dim)
        with source.lock:
            source.read(block.tokens, out[None, None])
        return out

    def _scores(self, block: KeyBlock, keys: np.ndarray, unit: float) -> Iterator[tuple[np.ndarray, Scores]]:
        """Yield the indices of a few rows at a time, and their scores. Without a ``unit``, sizes are not computed."""
        tokens = np.arange(block.tokens.start, block.tokens.stop)
        for part in Range(0, len(block.rows)).split(max(1, self.steps.rows_at_once // len(self.queries))):
            rows = block.rows[part.slice]
            score, queries = self.attention.score, self.queries[:, rows]
            base = self.steps.base(score, queries, keys)
            sizes = self.steps.sizes(score, queries, keys, base) if unit else np.zeros(1)
            scores, sizes = scores_of(self.attention, self.heads, base, sizes, self.seen.rows[rows], tokens, unit)
            visible = None if block.visible is None or block.visible[part.slice].all() else block.visible[part.slice]
            if (added := self.bias) is not None:
                added = added[..., block.tokens.slice] if added.shape[2] > 1 else added
                added = added[:, rows] if added.shape[1] > 1 else added
                scores, sizes = scores + added, sizes + np.abs(added)
                if not (shown := added != -np.inf).all():
                    visible = shown if visible is None else visible & shown
            yield rows, Scores(scores if visible is None else np.where(visible, scores, -np.inf), sizes, visible)

    def _rounding(self, shift: np.ndarray, repeats: bool) -> ScoreRounding | None:
        return ScoreRounding(shift, self.values.dim, self.arithmetic, repeats=repeats) if self.arithmetic else None
