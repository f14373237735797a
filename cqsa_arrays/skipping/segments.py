"""The segments of a call: those of its mask, or the labels that its score compares. They survive sorting.

If queries see only their own segment, each segment is sorted and searched by itself. If they see only the others, all
points share one tree, and the kernels compare the sorted ids.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ..scoring.scores.score import Distance
from ..system.caches import lazy_attribute

ID_BYTES = 4
# A search of a segment takes about as long as this many pairs, so smaller segments are neither sorted nor searched.
MIN_SEARCHED_PAIRS = 1 << 21
# The pairs of a score that compares labels take longer.
MIN_SEARCHED_LABEL_PAIRS = 1 << 17
# The findings have 256 bytes for each segment, and the order has no bits for more segments.
MIN_MEAN_TOKENS = 4
MAX_SEGMENTS = 1 << 19


@dataclass(frozen=True, eq=False)
class Segments:
    """The segments of the ``queries`` and ``keys``: int32 (batch or 1, tokens), from 0 up to ``count``.

    A query sees the keys of its own segment, or of all others if they ``are_inverse``. If the mask ``hides_own``, it
    also hides each row's own key.

    If they are the labels of a score, ``score`` is that score for equal labels. The mask then shows the other pairs
    too, and they matter to tokens that have no bounds. These form the last segment, which meets all others.
    """

    queries: np.ndarray
    keys: np.ndarray
    count: int
    are_inverse: bool = False
    hides_own: bool = False
    score: Distance | None = None

    @property
    def are_separate(self) -> bool:
        """Whether the mask hides all pairs between segments."""
        return not self.are_inverse and self.score is None

    @property
    def allow_one_order(self) -> bool:
        """Whether a token that is both a query and a key can have the same place as either."""
        return self.are_inverse or self.queries is self.keys

    def of_tokens(self, axis: str, entry: int) -> np.ndarray:
        """Return the segments of the "query" or "key" ``axis`` of a batch entry."""
        ids = self.queries if axis == "query" else self.keys
        return ids[entry % len(ids)]

    @lazy_attribute
    def _pairs(self) -> np.ndarray:
        return np.array([pairs_of_each(*ids, self.count) for ids in zip(self.queries, self.keys, strict=True)])

    def pairs(self, entry: int) -> np.ndarray:
        """Return the pairs within each segment of a batch entry."""
        return self._pairs[entry % len(self.queries)]

    def are_searched(self, entry: int) -> np.ndarray:
        """Return whether each segment of a batch entry is worth a search."""
        return self.pairs(entry) >= (MIN_SEARCHED_PAIRS if self.score is None else MIN_SEARCHED_LABEL_PAIRS)

    def least_pairs(self, entry: int) -> int:
        """Return the pairs of the segments of a mask that are not searched, and as many as the searches take."""
        return int(np.minimum(self.pairs(entry), MIN_SEARCHED_PAIRS).sum())

    def typical(self, entry: int) -> int:
        """Return a segment of a batch entry, such that half of the pairs lie in segments that are no larger."""
        by_size = self.pairs(entry).argsort(kind="stable")
        totals = self.pairs(entry)[by_size].cumsum()
        return int(by_size[totals.searchsorted(totals[-1] / 2)])


class HiddenSegments(NamedTuple):
    """The segments of the sorted ``queries`` and ``keys`` of a head, in which no query sees its own segment."""

    queries: np.ndarray
    keys: np.ndarray

    def among(self, rows: np.ndarray, places: np.ndarray) -> np.ndarray:
        """Return which ``places`` (n, m) of keys are hidden from their ``rows`` (n,), or lie beyond the last key."""
        return (self.keys.take(places, mode="clip") == self.queries.take(rows)[:, None]) | (places >= len(self.keys))


def numbered(queries: np.ndarray, keys: np.ndarray) -> Segments:
    """Return the segments of one batch entry with these ids. NaN is an id too."""
    ids = np.union1d(np.unique(queries), np.unique(keys))
    of_queries, of_keys = (ids.searchsorted(side).astype(np.int32)[None] for side in (queries, keys))
    return Segments(of_queries, of_keys, len(ids))


def are_few(segments: Segments) -> bool:
    """Whether there are few enough ``segments`` to sort by."""
    tokens = max(segments.queries.shape[1], segments.keys.shape[1])
    return segments.are_inverse or segments.count <= min(tokens // MIN_MEAN_TOKENS, MAX_SEGMENTS)


def pairs_of_each(queries: np.ndarray, keys: np.ndarray, count: int) -> np.ndarray:
    """Return the pairs within each of ``count`` segments, by the segment of each token."""
    return np.bincount(queries, minlength=count) * np.bincount(keys, minlength=count)
