"""The segments of all batch entries, in arrays. With padding and diagonals, no Python runs for each entry."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...scoring.masking.base import ANY, Mask
from ...scoring.masking.entry_bands import EntryBands, EntryCall, EntryTables
from ...scoring.masking.head_masks import HeadMasks, head_masks
from ...scoring.masking.patterns import Integers, consecutive
from ...scoring.masking.tables import END, NOTHING, Table
from ...scoring.ranges import Range
from ...system.caches import lazy_attribute, plan_cache
from .segments import Segments, last_keys, segments_of
from .variants import RUN


class Pieces(NamedTuple):
    """The ``Segments.pieces`` of all entries side by side, with the ``entry`` of each."""

    entry: Integers
    row_start: Integers
    row_stop: Integers
    low: Integers
    high: Integers
    is_causal: Integers


class Entries:
    """The ``Segments`` of each batch entry of ``mask``, or of one for all. Raises ArgumentError if it has none."""

    def __init__(self, mask: Mask, queries: int, keys: int) -> None:
        self.queries = queries
        self.keys = keys
        self.count = mask.shape[0] if isinstance(mask, HeadMasks) and not mask.by_head else 1
        self._mask = mask
        self._listed: dict[int, Segments] = {}
        # Without a lower diagonal, each entry is one segment.
        self._bands = mask if isinstance(mask, EntryBands) and mask.limits.low is None else None
        if self._bands is None:
            for entry in range(self.count):
                self.of(entry)  # refuses other masks

    def of(self, batch: int) -> Segments:
        """Return the segments that serve this ``batch`` entry."""
        entry = batch if self.count > 1 else 0
        if entry not in self._listed:
            mask = self._mask.of(entry, 0) if self.count > 1 else self._mask
            self._listed[entry] = segments_of(mask, self.queries, self.keys)
        return self._listed[entry]

    def among(self, batch: Range) -> Range:
        """Return the entries that serve this ``batch``."""
        return batch if self.count > 1 else Range(0, 1)

    @lazy_attribute
    def last_keys(self) -> Mask:
        """The mask that shows each query only the last of its keys."""
        if self._bands is not None:
            return _LastKeys(self._bands, self._pieces, self.queries, self.keys)
        return head_masks([[last_keys(self.of(entry), self.queries)] for entry in range(self.count)])

    def starts_of(self, entries: Range, keys: Integers) -> Integers:
        """Return the first key of the segment that holds each of ``keys``: (entries, keys)."""
        if self._bands is not None:
            return np.tile(np.where(keys < self.keys, 0, self.keys), (len(entries), 1))
        return np.array([self.of(entry).starts_of(keys) for entry in range(entries.start, entries.stop)])

    def runs(self, entries: Range, offsets: tuple[int, ...], rows: Range, columns: Range, chunk: int) -> np.ndarray:
        """Return ``Segments.runs`` of all ``entries`` as ``struct Run``, cut to at most ``chunk`` rows.

        ``offsets`` are those of ``Run.gap``, for all batch entries or for each.
        """
        entry, piece_start, piece_stop, low, piece_high, is_causal = self._pieces_within(entries, rows)
        first = np.maximum(piece_start, rows.start)
        stop = np.minimum(piece_stop, rows.stop)
        high = piece_high - is_causal * (piece_stop - stop)

        # A piece has a run for each chunk in which the last key of one of its rows lies.
        first_final_key = np.maximum(high - np.where(is_causal, stop - first, 1), columns.start)
        last_final_key = np.minimum(high, columns.stop) - 1
        first_chunk = first_final_key // chunk
        counts = np.where(first_final_key <= last_final_key, last_final_key // chunk - first_chunk + 1, 0)
        chunk_start = consecutive(first_chunk, counts) * chunk
        entry, first, stop, low, high, is_causal = np.repeat([entry, first, stop, low, high, is_causal], counts, axis=1)
        key_start = np.maximum(low, chunk_start)
        key_stop = np.minimum(high, chunk_start + chunk)
        shift = stop - high  # from a causal row's last key to the row
        row_start = np.where(is_causal, np.maximum(first, chunk_start + shift), first)
        row_stop = np.where(is_causal, key_stop + shift, stop)

        runs = np.empty(len(entry), RUN)
        runs["key"] = key_start - columns.start
        runs["keys"] = key_stop - key_start
        runs["sums"] = np.where(low < chunk_start, runs["key"] // chunk, -1)
        runs["gap"] = np.resize(offsets, self.count)[entry] - key_stop  # as yet without the row
        runs["is_causal"] = is_causal
        runs["batch"] = entry - entries.start

        parts = (row_stop - row_start + chunk - 1) // chunk
        runs = runs.repeat(parts)
        part_start = row_start.repeat(parts) + consecutive(np.zeros_like(parts), parts) * chunk
        part_stop = np.minimum(part_start + chunk, row_stop.repeat(parts))
        runs["row"] = part_start - rows.start
        runs["rows"] = part_stop - part_start
        runs["gap"] += np.where(runs["is_causal"], part_stop, part_start + 1)
        return runs

    def _pieces_within(self, entries: Range, rows: Range) -> Pieces:
        row_starts, row_stops = self._rows_end_to_end
        origins = np.arange(entries.start, entries.stop) * self.queries
        first = row_stops.searchsorted(origins + rows.start, "right")
        stop = row_starts.searchsorted(origins + rows.stop)
        indices = consecutive(first, stop - first)
        return Pieces(*(field[indices] for field in self._pieces))

    @lazy_attribute
    def _rows_end_to_end(self) -> tuple[Integers, Integers]:
        """The start and the stop of each piece, if the rows of the entries follow each other."""
        pieces = self._pieces
        return pieces.entry * self.queries + pieces.row_start, pieces.entry * self.queries + pieces.row_stop

    @lazy_attribute
    def _pieces(self) -> Pieces:
        if self._bands is not None:
            return _pieces_of_bands(self._bands, self.queries, self.keys)
        listed = [self.of(entry).pieces for entry in range(self.count)]
        entries = np.arange(self.count).repeat([pieces.shape[1] for pieces in listed])
        return Pieces(entries, *np.concatenate(listed, axis=1))


@plan_cache(maxsize=2)  # each pass asks, also in a call that takes microseconds
def entries_of(mask: Mask, queries: int, keys: int) -> Entries:
    """Return the segments of ``mask``. Raises ArgumentError for a mask that has none."""
    return Entries(mask, queries, keys)


def _pieces_of_bands(mask: EntryBands, queries: int, keys: int) -> Pieces:
    """Return a causal piece of each entry, and then one whose rows see all its keys. Either may be missing."""
    _, diagonal, key_counts, query_counts = mask.numbers
    key_stop = np.minimum(key_counts, keys)
    row_stop = np.where(key_stop > 0, np.minimum(query_counts, queries), 0)
    row_start = (1 - diagonal).clip(0, row_stop)
    crossing = (key_stop - diagonal).clip(0, row_stop)
    crossing += (row_start < crossing) & (row_stop - crossing == 1)  # a single last row continues the diagonal

    fields = np.zeros((len(Pieces._fields), len(diagonal), 2), np.int64)
    pieces = Pieces(*fields)
    pieces.entry[:] = np.arange(len(diagonal))[:, None]
    pieces.row_start[:] = np.stack([row_start, crossing], axis=1)
    pieces.row_stop[:] = np.stack([crossing, row_stop], axis=1)
    pieces.high[:] = np.stack([crossing - 1 + diagonal, key_stop], axis=1)
    pieces.is_causal[:, 0] = 1
    return Pieces(*fields[:, pieces.row_start < pieces.row_stop])


class _LastKeys(EntryTables):
    """``last_keys`` of each entry of ``bands``, which have these ``pieces`` for so many ``queries`` and ``keys``."""

    def __init__(self, bands: EntryBands, pieces: Pieces, queries: int, keys: int) -> None:
        super().__init__((bands.sizes[0], ANY, ANY, ANY), EntryCall(_last_keys_of_entry, (bands, queries, keys)))
        self._visible = pieces
        self._queries = queries

    @lazy_attribute
    def joined_tables(self) -> tuple[Table, Integers]:
        entry, row_start, row_stop, _, high, slope = self._visible
        high_at = high - slope * (row_stop - 1)
        is_last = np.append(entry[1:] != entry[:-1], True)[: len(entry)]
        # Each entry has up to four pieces: without keys, causal, with all keys, and again without keys.
        pieces = np.empty((5, self.shape[0], 4), np.int64)
        pieces[:] = np.array([-END, *NOTHING])[:, None, None]
        pieces[:, entry, 2 - slope] = np.where(row_start > 0, row_start, -END), high_at - 1, slope, high_at, slope
        pieces[0, entry[is_last], 3] = row_stop[is_last]
        has_rows = np.zeros(pieces.shape[1:], bool)
        has_rows[:, 0] = True
        has_rows[entry[row_start == 0], 0] = False
        has_rows[entry, 2 - slope] = True
        has_rows[entry[is_last], 3] = row_stop[is_last] < self._queries
        return pieces[:, has_rows], has_rows.sum(axis=1)

    @property
    def digest(self) -> bytes:
        return self.joined_tables[0].tobytes()


def _last_keys_of_entry(mask: Mask, queries: int, keys: int) -> Mask:
    return last_keys(segments_of(mask, queries, keys), queries)
