"""The segments of a call: those of its mask, or the labels that its score compares. They survive sorting.

If queries see only their own segment, each segment is sorted and searched by itself. If they see only the others, all
points share one tree, and the kernels compare the sorted ids.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...scoring.expressions.tree import Table
from ...scoring.masking.segment_ids import RunsOfIds
from ...scoring.masking.table_parts import distinct
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...system.caches import lazy_attribute
from ..inputs.file_arrays import Steps
from ..inputs.visibility import Shown

ID_BYTES = 4
# A search of a segment takes about as long as this many pairs, so smaller segments are neither sorted nor searched.
MIN_SEARCHED_PAIRS = 1 << 21
# The pairs of a score that compares labels take longer.
MIN_SEARCHED_LABEL_PAIRS = 1 << 17
# The findings have 256 bytes for each segment, and the order has no bits for more segments.
MIN_MEAN_TOKENS = 4
MAX_SEGMENTS = 1 << 19
TOKENS_AT_ONCE = 1 << 13


@dataclass(frozen=True, eq=False)
class Ranks:
    """A ``Vector`` that numbers ids from 0: the rank of each ``table`` entry at ``places`` among the sorted ``ids``."""

    table: Table
    places: Range
    ids: np.ndarray

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, tokens: slice, /) -> np.ndarray:
        start, stop, _ = tokens.indices(len(self))
        ranks = np.empty(max(0, stop - start), np.int32)
        for some in Range(0, len(ranks)).split(TOKENS_AT_ONCE):
            ranks[some.slice] = self.take(np.arange(start + some.start, start + some.stop))
        return ranks

    def take(self, tokens: np.ndarray) -> np.ndarray:
        ids = self.table.at(self.places.start + tokens).astype(np.int64)
        has_gaps = self.ids[-1] - self.ids[0] >= len(self.ids)
        return self.ids.searchsorted(ids) if has_gaps else ids - self.ids[0]

    @property
    def nbytes(self) -> int:
        return self.ids.nbytes  # the table is the mask's


type TokenIds = np.ndarray | Steps | Ranks


@dataclass(frozen=True, eq=False)
class Segments:
    """The segments of the ``queries`` and ``keys``: int32 from 0 up to ``count``, for each batch entry or all.

    A query sees the keys of its own segment, or of all others if they ``are_inverse``. If the mask ``hides_own``, it
    also hides each row's own key.

    If they are the labels of a score, ``score`` is that score for equal labels. The mask then shows the other pairs
    too, and they matter to tokens that have no bounds. These form the last segment, which meets all others.
    """

    queries: tuple[TokenIds, ...]
    keys: tuple[TokenIds, ...]
    count: int
    are_inverse: bool = False
    hides_own: bool = False
    score: Distance | None = None

    @classmethod
    def of_entry(cls, queries: TokenIds, keys: TokenIds, count: int) -> Segments:
        """Return the segments of one batch entry. Equal ids are kept once."""
        parts = (np.array_equal(queries[some.slice], keys[some.slice]) for some in slices_for(len(keys), 0))
        are_equal = queries is keys or (len(queries) == len(keys) and all(parts))
        entries = (queries,)
        return cls(entries, entries if are_equal else (keys,), count)

    @property
    def held_bytes(self) -> int:
        """The memory of the ids and of the counts of pairs."""
        sizes = {id(ids): ids.nbytes for ids in self.queries + self.keys}  # shared ids count once
        return sum(sizes.values()) + (0 if self.are_inverse else 8 * self.count * len(self.queries))

    @property
    def are_separate(self) -> bool:
        """Whether the mask hides all pairs between segments."""
        return not self.are_inverse and self.score is None

    @property
    def allow_one_order(self) -> bool:
        """Whether a token that is both a query and a key can have the same place as either."""
        return self.are_inverse or self.queries is self.keys

    def of_tokens(self, axis: str, entry: int) -> TokenIds:
        """Return the segments of the "query" or "key" ``axis`` of a batch entry, as a ``Vector``."""
        ids = self.queries if axis == "query" else self.keys
        return ids[entry % len(ids)]

    @lazy_attribute
    def _pairs(self) -> np.ndarray:
        query_sizes = np.array([sizes_of(ids, self.count) for ids in self.queries])
        key_sizes = query_sizes if self.keys is self.queries else [sizes_of(ids, self.count) for ids in self.keys]
        return query_sizes * key_sizes

    def pairs(self, entry: int) -> np.ndarray:
        """Return the pairs within each segment of a batch entry."""
        return self._pairs[entry % len(self.queries)]

    def are_searched(self, entry: int) -> np.ndarray:
        """Return whether each segment of a batch entry is worth a search."""
        return self.pairs(entry) >= (MIN_SEARCHED_PAIRS if self.score is None else MIN_SEARCHED_LABEL_PAIRS)

    def least_pairs(self, entry: int) -> int:
        """Return the least cost of a batch entry in pairs: each segment is either computed in full or searched."""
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


def of_stretches(queries: RunsOfIds, keys: RunsOfIds) -> Segments:
    """Return the segments of one batch entry. A *stretch* is a range of consecutive tokens with one id."""
    sides = [queries] if keys is queries else [queries, keys]
    ids = distinct(*(side.ids for side in sides))
    ranks: list[TokenIds] = []
    for side in sides:
        ranked = side._replace(ids=ids.searchsorted(side.ids).astype(np.int32))
        tokens = side.shape[1]
        are_long = ranked.starts.nbytes + ranked.ids.nbytes < ID_BYTES * tokens
        ranks.append(Steps(np.append(side.starts, tokens), ranked.ids) if are_long else ranked.array().ravel())
    return Segments.of_entry(ranks[0], ranks[-1], len(ids))


def are_few(segments: Segments) -> bool:
    """Whether there are few enough ``segments`` to sort by."""
    tokens = max(len(segments.queries[0]), len(segments.keys[0]))
    return segments.are_inverse or segments.count <= min(tokens // MIN_MEAN_TOKENS, MAX_SEGMENTS)


def slices_for(tokens: int, items: int) -> Iterator[Range]:
    """Yield slices of ``tokens`` for a loop whose every round also visits ``items``, such as all segments.

    The slices grow with the items, so that the total time stays proportional to the tokens.
    """
    size = max(TOKENS_AT_ONCE, items // 4)
    return (Range(start, min(start + size, tokens)) for start in range(0, tokens, size))


def sizes_of(ids: TokenIds, count: int, shown: Shown | None = None) -> np.ndarray:
    """Return the number of tokens in each of ``count`` segments, or of those that are ``shown``."""
    sizes = np.zeros(count, np.int64)
    for some in slices_for(len(ids), count + (0 if shown is None else len(shown.runs))):
        counted = ids[some.slice] if shown is None else ids[some.slice][shown.within(some)]
        sizes += np.bincount(counted, minlength=count)
    return sizes
