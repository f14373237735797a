"""The pairs of some rows and all keys of one head: which of them are visible, and their scores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from ....scoring.attention import Attention
from ....scoring.definitions import in_intervals, meets_condition, scores_of
from ....scoring.masking.condition import Condition
from ....scoring.ranges import Range
from ....storage.sources.pair_arrays import PairArray
from ...exact import VisibleKeys
from .steps import Scores

# Pairs for which a condition is evaluated at once, in 64-bit integers.
_CONDITION_PAIRS = 1 << 16


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class HeadPairs:
    """The ``queries`` (g, R, D) of g ``heads``, which see the same keys. Methods take ``rows`` as indices below R.

    ``read("k", tokens)`` returns their keys, and ``read("v", tokens)`` their values, each until the thread's next such
    read. ``value_dim`` is 0 without values. ``arithmetic`` is the precision of the kernel under test. The results
    belong at the index ``target`` among those of the whole check.
    """

    queries: np.ndarray
    batch: int
    heads: Range
    read: Callable[[str, np.ndarray], np.ndarray]
    value_dim: int
    seen: VisibleKeys
    attention: Attention
    masks: Sequence[PairArray]
    bias: PairArray | None
    has_pair_bias: bool  # the array differs between queries
    arithmetic: str
    target: tuple[int, slice, slice]

    @property
    def has_condition(self) -> bool:
        """Whether the mask may hide keys within the intervals of a row."""
        return isinstance(self.attention.mask, Condition)

    def in_intervals(self, rows: np.ndarray, tokens: np.ndarray) -> np.ndarray:
        """Return which of the ascending keys lie in the intervals of each row, (rows, tokens)."""
        return in_intervals(self.seen.intervals[..., rows], tokens)

    def meets_condition(self, rows: np.ndarray, tokens: np.ndarray) -> np.ndarray:
        """Return the pairs that the condition of the mask selects. They broadcast to (rows, tokens)."""
        queries = self.seen.rows[rows]
        arrays = [array.read(self.batch, self.heads, queries, tokens)[0] for array in self.masks]
        return meets_condition(self.attention.mask, self.batch, self.heads.start, queries, tokens, arrays)

    def visible(self, rows: np.ndarray, tokens: np.ndarray) -> np.ndarray:
        """Return the pairs that the mask shows, (rows, tokens)."""
        visible = self.in_intervals(rows, tokens)
        if self.has_condition:
            for part in Range(0, len(rows)).split(max(1, _CONDITION_PAIRS // len(tokens))):
                visible[part.slice] &= self.meets_condition(rows[part.slice], tokens)
        return visible

    def bias_at(self, rows: np.ndarray, tokens: np.ndarray) -> np.ndarray | None:
        """Return the elements of the bias array, if there is one. They broadcast to (g, rows, tokens)."""
        if self.bias is None:
            return None
        return self.bias.read(self.batch, self.heads, self.seen.rows[rows], tokens)

    def scores(
        self, rows: np.ndarray, tokens: np.ndarray, base: np.ndarray, *, visible: np.ndarray | None,
        bias: np.ndarray | None, sizes: np.ndarray, unit: float,
    ) -> Scores:  # fmt: skip
        """Return the scores of these pairs, also of hidden ones, from their ``base`` and its ``sizes``.

        Rounding may move a score by ``unit`` times its size. If ``unit`` is 0, sizes are not computed.
        """
        scores, sizes = scores_of(self.attention, self.heads, base, sizes, self.seen.rows[rows], tokens, unit)
        if unit and not self.attention.score.is_product:
            is_infinite = np.isinf(base)
            if is_infinite.any():  # a cap turns an infinite base into a finite score, without rounding
                sizes = np.where(is_infinite, 0.0, sizes)
        if visible is not None and visible.all():
            visible = None
        if bias is not None:
            scores = scores + bias
            if unit:
                sizes = sizes + np.abs(bias)
            shown = bias != -np.inf
            if not shown.all():
                visible = shown if visible is None else visible & shown
        return Scores(scores, sizes, visible)
