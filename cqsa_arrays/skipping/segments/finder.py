"""Finds the segments of a call, in whichever form its mask has them.

The tokens are read a slice at a time. So the memory grows only with the pieces of the mask, its segments, and its
*stretches*: the ranges of consecutive tokens that have one id.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import cast

import numpy as np

from ...scoring.masking import algebra, tables
from ...scoring.masking.base import Mask
from ...scoring.masking.segment_ids import RunsOfIds, runs_of_layers
from ...scoring.masking.table_parts import distinct
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, Score
from ...system.caches import lazy_attribute
from ..errors import NoRoomToSkip
from ..inputs.file_arrays import Steps
from ..inputs.visibility import ComparedIds, Shown, Visibility, tables_of
from .labels import Labels, labels_of
from .token_segments import MAX_SEGMENTS, Ranks, Segments, TokenIds, are_few, of_stretches, sizes_of, slices_for

# The most memory for each token while the segments of a batch entry are found.
FINDING_BYTES = 48
# A mask often needs less: this much for each of its pieces, or for each stretch or segment that is found.
_PIECE_BYTES = 512
_STRETCH_BYTES = 80


@dataclass
class _Room:
    """The most memory that the search has needed so far. It stops if that exceeds the limit."""

    limit_bytes: float = math.inf
    needed_bytes: int = 0

    def claim(self, size_bytes: int) -> None:
        self.needed_bytes = max(self.needed_bytes, size_bytes)
        if self.needed_bytes > self.limit_bytes:
            raise NoRoomToSkip("the segments do not fit the budget")


@dataclass(frozen=True)
class SegmentFinder:
    """Finds the segments of a call when they are first needed, and only once."""

    visibility: Visibility
    score: Score
    _room: _Room = field(default_factory=_Room, init=False, compare=False)

    def mask_fits(self, room_bytes: int) -> bool:
        """Whether ``of_mask`` can be found within ``room_bytes``. This tries, and stops before it exceeds them."""
        self._room.limit_bytes = room_bytes
        try:
            self._room.claim(0)  # an earlier search may have needed more
            _ = self.of_mask
        except NoRoomToSkip:
            return False
        finally:
            self._room.limit_bytes = math.inf
        return True

    @lazy_attribute
    def mask_may_have_some(self) -> bool:
        """Whether a mask whose rows differ in their keys may consist of segments. This takes little time and memory."""
        return _may_be_segments(self.visibility)

    @lazy_attribute
    def of_mask(self) -> Segments | None:
        """The segments that show the same pairs as the mask, among its visible tokens."""
        return _of_mask(self.visibility, self._room)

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
    _, _, slopes = tables.rectangles(tables_of(intervals), Range(0, visibility.lengths["query"]))
    return not slopes.any() or _hides_diagonal(visibility, intervals)


def _of_mask(visibility: Visibility, room: _Room) -> Segments | None:
    by_batch = visibility.intervals.by_batch
    if visibility.compared_ids is not None:
        by_batch = visibility.mask.by_batch
    found = []
    for entry in range(visibility.lengths["batch"] if by_batch else 1):
        segments = _of_entry(visibility, entry, room)
        if segments is None:
            return None
        found.append(segments)
    if len({(segments.are_inverse, segments.hides_own) for segments in found}) > 1:
        return None
    queries = tuple(segments.queries[0] for segments in found)
    are_equal = all(segments.keys is segments.queries for segments in found)
    keys = queries if are_equal else tuple(segments.keys[0] for segments in found)
    segments = replace(found[0], queries=queries, keys=keys, count=max(segments.count for segments in found))
    return segments if are_few(segments) else None


def _of_entry(visibility: Visibility, entry: int, room: _Room) -> Segments | None:
    """Return the segments of one batch entry."""
    intervals = visibility.intervals.of(entry, 0)
    room.claim(_piece_bytes(intervals))
    if visibility.compared_ids is not None:
        guess = _compared(visibility.compared_ids, entry, visibility.lengths, room)
        return None if guess is None else _proved(guess, visibility, intervals)

    segments = _of_rectangles(intervals, visibility.lengths)
    if segments is not None:
        return segments
    hides_diagonal = _hides_diagonal(visibility, intervals)
    segments = _consecutive(visibility, intervals) if hides_diagonal else None
    if segments is not None:
        return segments
    hidden = algebra.inverted(intervals)
    segments = _of_rectangles(hidden.intervals, visibility.lengths) if hidden.is_exact else None
    if segments is not None:
        return replace(segments, are_inverse=True)
    if not hides_diagonal:
        return None
    tokens = visibility.lengths["query"]
    segments = _proved(_guessed(_first_tokens, intervals, tokens, room), visibility, intervals)
    if segments is not None:
        return segments
    return _proved(replace(_guessed(_gap_starts, intervals, tokens, room), are_inverse=True), visibility, intervals)


def _piece_bytes(intervals: Mask) -> int:
    return _PIECE_BYTES * sum(table.shape[1] for table in tables_of(intervals))


def _of_rectangles(intervals: Mask, lengths: Mapping[str, int]) -> Segments | None:
    """Return the segments that show exactly the pairs of the ``intervals`` of one head, if there are any."""
    stretches = runs_of_layers(intervals, lengths)
    return None if stretches is None else of_stretches(*stretches)


def _consecutive(visibility: Visibility, intervals: Mask) -> Segments | None:
    """Return the consecutive segments of ``intervals`` that hide the diagonal, without visiting each row.

    Each piece lies within a square on the diagonal. Squares that overlap are one segment, if the pairs then add up.
    """
    tokens = visibility.lengths["query"]
    rows, keys, _ = tables.rectangles(tables_of(intervals), Range(0, tokens))
    starts = np.sort(np.minimum(rows[0], keys[0].clip(0)))
    stops = np.sort(np.maximum(rows[1], keys[1]))
    starts = np.append(0, starts[1:][starts[1:] >= stops[:-1]])
    sizes = np.diff(starts, append=tokens)
    if int(sizes @ (sizes - 1)) != visibility.pairs(intervals):
        return None
    stretches = RunsOfIds((1, tokens), starts, np.arange(len(starts)))
    segments = of_stretches(stretches, stretches)
    return replace(segments, hides_own=True) if are_few(segments) else None


def _guessed(ids_of: Callable[[Mask, Range, int], np.ndarray], intervals: Mask, tokens: int, room: _Room) -> Segments:
    """Return the segments with the ids that ``ids_of`` guesses for the rows of ``intervals``."""

    def blocks() -> Iterator[tuple[tuple[Range, Range], np.ndarray]]:
        stretch_count = 0
        for rows in slices_for(tokens, 0):
            ids = ids_of(intervals, rows, tokens)
            stretch_count += 1 + int(np.count_nonzero(ids[1:] != ids[:-1]))
            room.claim(_STRETCH_BYTES * stretch_count)
            yield (Range(0, 1), rows), ids[None]

    stretches = RunsOfIds.of_blocks((1, tokens), blocks())
    return of_stretches(stretches, stretches)


def _first_tokens(intervals: Mask, rows: Range, tokens: int) -> np.ndarray:
    """Guess the segments of ``intervals`` that hide the diagonal: each is named after its first token."""
    (starts, stops), (low, high), slopes = tables.rectangles(tables_of(intervals), rows)
    is_sloped = slopes.any(axis=0)
    # Flat pieces are visited once between two borders of pieces, not for each row: there may be hundreds of layers.
    borders = distinct(np.array([rows.start]), starts, stops)
    first_keys = np.full(len(borders), tokens)
    shows_keys = ~is_sloped & (high > 0)
    for piece, place in _each_place(shows_keys, borders.searchsorted(starts), borders.searchsorted(stops)):
        np.minimum.at(first_keys, place, low[piece])
    ids = np.minimum(np.arange(rows.start, rows.stop), first_keys.repeat(np.diff(borders, append=rows.stop)))
    for piece, row in _each_place(is_sloped, starts, stops):
        row_low = low[piece] + slopes[0, piece] * (row - starts[piece])
        row_high = high[piece] - slopes[1, piece] * (stops[piece] - 1 - row)
        np.minimum.at(ids, row - rows.start, np.where(row_high > 0, row_low, tokens))
    return ids.clip(0)


def _gap_starts(intervals: Mask, rows: Range, tokens: int) -> np.ndarray:
    """Guess consecutive segments that the ``intervals`` hide: each begins where the keys before its rows end."""
    ids = np.zeros(len(rows), np.int64)
    for layer in intervals.layers:
        low, high = layer.bounds(rows).clip(0, tokens)
        is_before = (low < high) & (high <= np.arange(rows.start, rows.stop))
        np.maximum(ids, high, out=ids, where=is_before)
    return ids


def _compared(compared: ComparedIds, entry: int, lengths: Mapping[str, int], room: _Room) -> Segments | None:
    """Return the segments that a condition compares; None if it asks for more than that."""
    outline = None if compared.outline is None else compared.outline.of(entry, 0)
    if outline is not None:
        if not algebra.is_listed(outline):  # a window in a grid
            return None
        room.claim(_piece_bytes(outline))
    if compared.ids is None:
        assert outline is not None
        segments = _of_rectangles(outline, lengths)
        return None if segments is None else replace(segments, are_inverse=True)

    tables_and_places = (
        (ids.table, Range(0, lengths[axis]).shifted(ids.first + entry * ids.batch_step))
        for ids, axis in zip(compared.ids, ("query", "key"), strict=True)
    )
    sides = dict.fromkeys(tables_and_places)  # one, if queries and keys share their ids
    all_ids = np.zeros(0, np.int64)
    for table, places in sides:
        for some in slices_for(len(places), min(int(np.ptp(table.extremes)), MAX_SEGMENTS)):
            ids = table.at(places.start + np.arange(some.start, some.stop)).astype(np.int64)
            all_ids = distinct(all_ids, np.sort(ids))
            room.claim(_STRETCH_BYTES * len(all_ids))
    ranks = [Ranks(table, places, all_ids) for table, places in sides]
    segments = replace(Segments.of_entry(ranks[0], ranks[-1], len(all_ids)), are_inverse=compared.are_inverse)
    if outline is not None and _equal_pairs(outline, segments) != segments.pairs(0).sum():
        return None
    return segments


def _proved(guess: Segments, visibility: Visibility, intervals: Mask) -> Segments | None:
    """Return the ``guess`` for one batch entry, if counting shows that it has the pairs of the mask."""
    if not are_few(guess):
        return None

    # The pairs that the segments show among the rows and keys of the intervals.
    shown_rows, shown_keys = visibility.extent(intervals)
    row_sizes = sizes_of(guess.queries[0], guess.count, Shown(shown_rows, None))
    key_sizes = sizes_of(guess.keys[0], guess.count, Shown(shown_keys, None))
    wanted_pairs = int(row_sizes @ key_sizes)
    if guess.are_inverse:
        wanted_pairs = int(row_sizes.sum()) * int(key_sizes.sum()) - wanted_pairs
    own_pairs = 0
    if not guess.are_inverse and guess.allow_one_order and _hides_diagonal(visibility, intervals):
        rows_or_keys = tables.bridged(np.sort(np.concatenate([shown_rows, shown_keys]), axis=0), 0)
        own_pairs = int(row_sizes.sum() + key_sizes.sum() - np.diff(rows_or_keys).sum())
    wanted_pairs -= own_pairs

    if visibility.compared_ids is not None and visibility.hidden_pairs(intervals) == own_pairs:  # they hide no others
        return replace(guess, hides_own=own_pairs > 0)

    # All of them must lie within the intervals. Unless ids are compared, the intervals must hold no others.
    all_pairs = visibility.pairs(intervals)
    if visibility.compared_ids is None and all_pairs != wanted_pairs:
        return None
    held_pairs = _equal_pairs(intervals, guess)
    if guess.are_inverse:
        held_pairs = all_pairs - held_pairs
    return replace(guess, hides_own=own_pairs > 0) if held_pairs == wanted_pairs else None


def _hides_diagonal(visibility: Visibility, intervals: Mask) -> bool:
    lengths = visibility.lengths
    return lengths["query"] == lengths["key"] and visibility.own_pairs(intervals) == 0


def _equal_pairs(intervals: Mask, segments: Segments) -> int:
    """Count the pairs in the ``intervals`` of one head whose query and key are in the same segment.

    For a row, that is the keys of its segment below its upper bounds, minus those below its lower bounds. The keys are
    read in slices, and each slice counts for the bounds that lie in it.
    """
    queries = segments.queries[0]
    keys = segments.keys[0]
    rows, (low, high), slopes = tables.rectangles(tables_of(intervals), Range(0, len(queries)))
    # Each piece has two bounds, which lie at ``offsets + slopes * row``.
    offsets = np.concatenate([low - slopes[0] * rows[0], high - slopes[1] * (rows[1] - 1)])
    slopes = slopes.ravel()
    signs = np.repeat([-1, 1], len(low))
    starts, stops = np.tile(rows, 2)

    pairs = 0
    totals = np.zeros(segments.count, np.int64)  # the keys of each segment up to the end of the slice
    for some in slices_for(len(keys), segments.count + len(offsets)):
        ids = keys[some.slice]
        sizes = np.bincount(ids, minlength=segments.count)
        totals += sizes
        # The rows whose bounds are above the start of the slice, but not above its stop. The last slice has no stop.
        borders = np.array([[some.start], [some.stop if some.stop < len(keys) else 2 * tables.END]])
        first, last = np.where(slopes, borders + 1 - offsets, np.where(offsets > borders, 0, stops)).clip(starts, stops)
        if not (first < last).any():
            continue
        # With the segments laid end to end, each with room for the slice, a search counts the keys below a bound.
        places = np.sort(ids * np.int64(len(some)) + np.arange(len(some)))
        shifts = totals - sizes.cumsum()
        for bound, row, row_counts in _equal_rows(queries, first, last, is_sloped=slopes > 0):
            own = queries.take(row)
            key = np.minimum(offsets[bound] + slopes[bound] * row, some.stop) - some.start
            keys_below = shifts[own] + places.searchsorted(own * np.int64(len(some)) + key)
            pairs += int((signs[bound] * row_counts) @ keys_below)
    return pairs


def _equal_rows(
    queries: TokenIds, first: np.ndarray, last: np.ndarray, *, is_sloped: np.ndarray
) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray | int]]:
    """Group the rows from ``first[i]`` up to ``last[i]`` of each bound i, where they count the same keys.

    Yield batches of groups: the number of the bound, the first row, and the number of rows. A flat bound has a group
    for each stretch of one segment, so the time does not grow with the rows times the layers of the mask.
    """
    by_rows = first < last
    if isinstance(queries, Steps):
        by_stretches = by_rows & ~is_sloped
        by_rows &= is_sloped
        borders = queries.borders
        first_stretches = borders.searchsorted(first, "right") - 1
        for bound, stretch in _each_place(by_stretches, first_stretches, borders.searchsorted(last)):
            start = np.maximum(borders[stretch], first[bound])
            yield bound, start, np.minimum(borders[stretch + 1], last[bound]) - start
    for bound, row in _each_place(by_rows, first, last):
        yield bound, row, 1


def _each_place(
    is_chosen: np.ndarray, starts: np.ndarray, stops: np.ndarray
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield in batches each chosen i, with each of the places from ``starts[i]`` up to ``stops[i]``."""
    chosen = np.flatnonzero(is_chosen)
    ends = (stops - starts)[chosen].cumsum()
    of_items = Steps(np.append(0, ends), np.arange(len(chosen)))
    for items in slices_for(len(of_items), 0):
        numbers = of_items[items.slice]
        yield chosen[numbers], np.arange(items.start, items.stop) - ends[numbers] + stops[chosen[numbers]]
