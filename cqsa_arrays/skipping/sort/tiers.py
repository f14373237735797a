"""Divides tokens into *tiers* by how far they reach. Each tier is sorted in space by itself.

A leaf reaches as far as its widest token, so wide tokens should not share leaves with narrow ones. But the fewer tokens
a tier has, the larger are the boxes of its leaves. The tiers are chosen to balance the two. They affect only the time.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ...scoring.ranges import Range
from ..bounds.table_decay import Classes

# The width of a leaf's box, as a share of the mean reach. It is fitted to tokens that reach 30 to 500 others.
LEAF_WIDTH = 0.8
# The mean reach is taken over this share of the tokens. The widest ones may reach far beyond all points.
COUNTED_SHARE = 0.999
# The cost of a tier is estimated for at most this many dimensions. Points that can skip rarely fill more.
MAX_DIM = 3
# A further tier must save more than this factor. The estimate assumes that wide and narrow tokens lie side by side.
SPLIT_PENALTY = 1.1


class Tiers:
    """The tiers of tokens that have the ``classes`` of one or two tables. Tier 0 has the narrowest."""

    def __init__(self, classes: Sequence[Classes], dim: int, slices: Sequence[Range]) -> None:
        self._classes = classes
        reaches = np.unique(np.concatenate([of_table.reaches for of_table in classes]))
        self._ranks = [reaches.searchsorted(of_table.reaches) for of_table in classes]
        if len(classes) == 1:
            counts = np.bincount(self._ranks[0], classes[0].counts, len(reaches)).astype(np.int64)
        else:
            counts = np.asarray(sum(np.bincount(self._ranks_at(some), minlength=len(reaches)) for some in slices))
        self._tier_of_rank = _tier_of_each(reaches, counts, min(dim, MAX_DIM))
        self.count = int(self._tier_of_rank[-1]) + 1

    def _ranks_at(self, tokens: Range) -> np.ndarray:
        """Return the rank of each token's reach among all reaches. With two tables, the larger reach counts."""
        pairs = zip(self._ranks, self._classes, strict=True)
        return np.maximum.reduce([ranks.take(of_table.of_tokens[tokens.slice]) for ranks, of_table in pairs])

    def at(self, tokens: Range) -> np.ndarray:
        """Return the tier of each of the ``tokens``."""
        if self.count == 1:
            return np.zeros(len(tokens), np.intp)
        return self._tier_of_rank.take(self._ranks_at(tokens))


@np.errstate(all="ignore")
def _tier_of_each(reaches: np.ndarray, counts: np.ndarray, dim: int) -> np.ndarray:
    """Return the tiers that leave the fewest pairs, for ascending ``reaches`` and the ``counts`` of their tokens.

    >>> _tier_of_each(np.array([1.0, 1.1, 1.2, 30.0]), np.array([300, 400, 290, 10]), 2).tolist()
    [0, 0, 0, 1]
    """
    counts = np.where(np.isfinite(reaches), counts, 0)  # the others are special
    totals = np.append(0, counts.cumsum())
    reaches = np.minimum(reaches, np.finfo(np.float32).max)
    usual_reaches = np.minimum(reaches, reaches[totals[1:].searchsorted(COUNTED_SHARE * totals[-1])])
    leaf_width = LEAF_WIDTH * ((counts * usual_reaches**dim).sum() / totals[-1]) ** (1 / dim)

    # By dynamic programming: the least cost of the first n reaches, and where the last of their tiers then begins.
    costs = np.zeros(len(totals))
    starts = np.zeros(len(totals), np.intp)
    for stop in range(1, len(totals)):
        tokens = totals[stop] - totals[:stop]
        box_widths = leaf_width * (totals[-1] / np.maximum(tokens, 1)) ** (1 / dim)
        candidates = costs[:stop] + tokens * (reaches[stop - 1] + box_widths + leaf_width) ** dim
        candidates[1:] *= SPLIT_PENALTY
        starts[stop] = candidates.argmin()
        costs[stop] = candidates[starts[stop]]

    begins_tier = np.zeros(len(reaches), bool)
    start = starts[-1]
    while start:
        begins_tier[start] = True
        start = starts[start]
    return begins_tier.cumsum()
