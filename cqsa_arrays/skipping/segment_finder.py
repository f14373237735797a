"""Finds the segments of a call, in whichever form its mask has them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from ..scoring.masking import algebra, tables
from ..scoring.masking.base import Mask
from ..scoring.masking.intervals import PiecewiseMask, Window
from ..scoring.masking.segment_ids import segments_of_layers
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance, Score
from ..system.caches import lazy_attribute
from .labels import Labels, labels_of
from .segments import Segments, are_few, numbered, pairs_of_each
from .visibility import ComparedIds, Shown, Visibility

# The most memory for each token while the segments of a batch entry are found.
FINDING_BYTES = 48
_ROWS_AT_ONCE = 1 << 13


@dataclass(frozen=True)
class SegmentFinder:
    """Finds the segments of a call when they are first needed, and only once."""

    visibility: Visibility
    score: Score

    @lazy_attribute
    def mask_may_have_some(self) -> bool:
        """Whether a mask whose rows differ in their keys may consist of segments. This takes little time and memory."""
        return _may_be_segments(self.visibility)

    @lazy_attribute
    def of_mask(self) -> Segments | None:
        """The segments that show the same pairs as the mask, among its visible tokens."""
        return _of_mask(self.visibility)

    @lazy_attribute
    def labels(self) -> Labels | None:
        return labels_of(cast(Distance, self.score), self.visibility.dtype)

    @lazy_attribute
    def of_labels(self) -> Segments | None:
        return None if self.labels is None else self.labels.segments(self.visibility.lengths, self.visibility.dtype)


def _may_be_segments(visibility: Visibility) -> bool:
    if visibility.intervals.by_head:
        return False
    intervals = visibility.intervals.of(0, 0)
    layers = [layer.table for layer in cast(Sequence[PiecewiseMask], intervals.layers)]
    _, _, slopes = tables.rectangles(layers, Range(0, visibility.lengths["query"]))
    return not slopes.any() or _hides_diagonal(visibility, intervals)


def _of_mask(visibility: Visibility) -> Segments | None:
    by_batch = visibility.intervals.by_batch
    if visibility.compared_ids is not None:
        by_batch = visibility.mask.by_batch
    found = []
    for entry in range(visibility.lengths["batch"] if by_batch else 1):
        segments = _of_entry(visibility, entry)
        if segments is None:
            return None
        found.append(segments)
    if len({(segments.are_inverse, segments.hides_own) for segments in found}) > 1:
        return None
    queries = np.concatenate([segments.queries for segments in found])
    keys = np.concatenate([segments.keys for segments in found])
    count = max(segments.count for segments in found)
    segments = replace(found[0], queries=queries, keys=queries if np.array_equal(queries, keys) else keys, count=count)
    return segments if are_few(segments) else None


def _of_entry(visibility: Visibility, entry: int) -> Segments | None:
    """Return the segments of one batch entry."""
    intervals = visibility.intervals.of(entry, 0)
    if visibility.compared_ids is not None:
        guess = _compared(visibility.compared_ids, entry, visibility.lengths)
        return None if guess is None else _proved(guess, visibility, intervals)

    segments = _of_rectangles(intervals, visibility.lengths)
    if segments is not None:
        return segments
    hidden = algebra.inverted(intervals)
    segments = _of_rectangles(hidden.intervals, visibility.lengths) if hidden.is_exact else None
    if segments is not None:
        return replace(segments, are_inverse=True)
    if not _hides_diagonal(visibility, intervals):
        return None
    tokens = visibility.lengths["query"]
    segments = _proved(_by_first_tokens(intervals, tokens), visibility, intervals)
    return segments or _proved(_by_gaps(intervals, tokens), visibility, intervals)


def _of_rectangles(intervals: Mask, lengths: Mapping[str, int]) -> Segments | None:
    """Return the segments that show exactly the pairs of the ``intervals`` of one head, if there are any."""
    found = segments_of_layers(intervals, lengths)
    if found is None:
        return None
    return numbered(found.queries.array(lengths, "query")[0, 0], found.keys.array(lengths, "key")[0, 0])


def _by_first_tokens(intervals: Mask, tokens: int) -> Segments:
    """Guess the segments of ``intervals`` that hide the diagonal: each is named after its first token."""
    ids = np.arange(tokens)
    for rows in Range(0, tokens).split(_ROWS_AT_ONCE):
        for layer in intervals.layers:
            low, high = layer.bounds(rows).clip(0, tokens)
            np.minimum(ids[rows.slice], low, out=ids[rows.slice], where=low < high)
    return numbered(ids, ids)


def _by_gaps(intervals: Mask, tokens: int) -> Segments:
    """Guess consecutive segments that the ``intervals`` hide: each begins where the keys before its rows end."""
    ids = np.zeros(tokens, np.int64)
    for rows in Range(0, tokens).split(_ROWS_AT_ONCE):
        for layer in intervals.layers:
            low, high = layer.bounds(rows).clip(0, tokens)
            is_before = (low < high) & (high <= np.arange(rows.start, rows.stop))
            np.maximum(ids[rows.slice], high, out=ids[rows.slice], where=is_before)
    return replace(numbered(ids, ids), are_inverse=True)


def _compared(compared: ComparedIds, entry: int, lengths: Mapping[str, int]) -> Segments | None:
    """Return the segments that a condition compares; None if it asks for more than that."""
    outline = None if compared.outline is None else compared.outline.of(entry, 0)
    if compared.ids is None:
        assert outline is not None
        segments = _of_rectangles(outline, lengths)
        return None if segments is None else replace(segments, are_inverse=True)
    entries = Range(entry, entry + 1)
    queries = compared.ids.queries.of_entries(entries, Range(0, lengths["query"]))[0]
    keys = compared.ids.keys.of_entries(entries, Range(0, lengths["key"]))[0]
    segments = replace(numbered(queries, keys), are_inverse=compared.are_inverse)
    queries, keys = segments.queries[0], segments.keys[0]
    if (
        outline is not None
        and _equal_pairs(outline, queries, keys) != pairs_of_each(queries, keys, segments.count).sum()
    ):
        return None
    return segments


def _proved(guess: Segments, visibility: Visibility, intervals: Mask) -> Segments | None:
    """Return the ``guess`` for one batch entry, if counting shows that it has the pairs of the mask."""
    queries, keys = guess.queries[0], guess.keys[0]

    # The pairs that the segments show among the rows and keys of the intervals.
    row_runs, key_runs = visibility.extent(intervals)
    has_keys = Shown(row_runs, None).within(Range(0, len(queries)))
    is_seen = Shown(key_runs, None).within(Range(0, len(keys)))
    wanted_pairs = int(pairs_of_each(queries[has_keys], keys[is_seen], guess.count).sum())
    if guess.are_inverse:
        wanted_pairs = int(has_keys.sum()) * int(is_seen.sum()) - wanted_pairs

    # Those of them that lie within the intervals. Unless ids are compared, the intervals must hold no others.
    all_pairs = visibility.pairs(intervals)
    held_pairs = _equal_pairs(intervals, queries, keys)
    if guess.are_inverse:
        held_pairs = all_pairs - held_pairs
    if visibility.compared_ids is None and held_pairs != all_pairs:
        return None
    if held_pairs == wanted_pairs:
        return guess
    if guess.are_inverse or not np.array_equal(queries, keys) or not _hides_diagonal(visibility, intervals):
        return None
    own_pairs = np.count_nonzero(has_keys & is_seen)
    return replace(guess, hides_own=True) if held_pairs == wanted_pairs - own_pairs else None


def _hides_diagonal(visibility: Visibility, intervals: Mask) -> bool:
    lengths = visibility.lengths
    return lengths["query"] == lengths["key"] and visibility.pairs(intervals & Window(0, 0)) == 0


def _equal_pairs(intervals: Mask, queries: np.ndarray, keys: np.ndarray) -> int:
    """Count the pairs of the ``intervals`` whose ``queries`` and ``keys`` have the same segment."""
    # With the segments laid end to end, each with room for all keys, a row's pairs are the keys between two places.
    places = keys * np.int64(len(keys))
    places += np.arange(len(keys))
    places.sort()
    pairs = 0
    for rows in Range(0, len(queries)).split(_ROWS_AT_ONCE):
        starts = queries[rows.slice] * np.int64(len(keys))
        for layer in intervals.layers:
            first, stop = places.searchsorted(starts + layer.bounds(rows).clip(0, len(keys)))
            pairs += int((stop - first).clip(0).sum())
    return pairs
