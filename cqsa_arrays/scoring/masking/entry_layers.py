"""Masks of any tables that differ between batch entries, as arrays: segments, and their intersections.

A batch may have thousands of short sequences. Python for each of them would take far longer than their attention.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

import numpy as np

from ...system.caches import lazy_attribute
from ..ranges import Range
from . import joined_tables, tables
from .base import ANY, IntervalMask, Mask
from .entry_bands import EntryCall, EntryTables
from .head_masks import first_occurrences
from .intervals import Layers, Pieces, PiecewiseMask, piecewise
from .patterns import Integers, consecutive
from .tables import END, NOTHING, SLICE_PIECES, Table

# Entries whose tables have more pieces than this on average are long enough for Python's work not to matter. They get
# masks of their own, which find the pieces of some rows by a binary search.
MAX_TABLE_PIECES = 256


def entry_slices(batch: int, entry_pieces: int) -> Sequence[Range]:
    """Split a ``batch`` whose entries have about this many pieces, so that temporary arrays stay small."""
    return Range(0, batch).split(max(1, SLICE_PIECES // entry_pieces))


@dataclass(frozen=True, eq=False)  # no slots: lazy attributes live in the instance's dictionary
class JoinedLayers:
    """The tables of the layers of several batch entries, entry after entry; see ``joined_tables``.

    An entry has ``layer_counts`` tables, and at least one.
    """

    pieces: Table
    layer_counts: Integers

    @classmethod
    def of(cls, layers: Sequence[PiecewiseMask]) -> JoinedLayers:
        """Return the ``layers`` of a single entry."""
        return cls(np.concatenate([layer.table for layer in layers], axis=1), np.array([len(layers)]))

    @classmethod
    def concatenated(cls, parts: Sequence[JoinedLayers]) -> JoinedLayers:
        """Return the entries of all ``parts``, in order."""
        pieces = np.concatenate([part.pieces for part in parts], axis=1)
        return cls(pieces, np.concatenate([part.layer_counts for part in parts]))

    def slices(self) -> Iterator[JoinedLayers]:
        """Yield the layers of a few entries at a time."""
        batch = len(self.layer_counts)
        return map(self.among, entry_slices(batch, self.pieces.shape[1] // batch))

    @property
    def table_pieces(self) -> float:
        """The mean number of pieces of a table."""
        return self.pieces.shape[1] / int(self.layer_counts.sum())

    @lazy_attribute
    def table_borders(self) -> Integers:
        """The index of the first table of each entry, and the number of all tables."""
        return np.append(0, self.layer_counts.cumsum())

    @lazy_attribute
    def piece_borders(self) -> Integers:
        """The index of the first piece of each table, and the number of all pieces."""
        return np.append(joined_tables.first_pieces(self.pieces), self.pieces.shape[1])

    @property
    def table_entries(self) -> Integers:
        """The entry of each table."""
        return np.arange(len(self.layer_counts)).repeat(self.layer_counts)

    def tables_of(self, entry: int) -> list[Table]:
        """Return the tables of one ``entry``, as views."""
        borders = self.piece_borders[self.table_borders[entry] : self.table_borders[entry + 1] + 1].tolist()
        return [self.pieces[:, start:stop] for start, stop in pairwise(borders)]

    def among(self, batch: Range) -> JoinedLayers:
        """Return the layers of some consecutive entries, without a copy."""
        if len(self.layer_counts) == len(batch):
            return self
        start, stop = self.piece_borders[self.table_borders[[batch.start, batch.stop]]]
        return JoinedLayers(self.pieces[:, start:stop], self.layer_counts[batch.slice])

    def taken(self, entries: Integers) -> JoinedLayers:
        """Return the layers of these ``entries``. A single entry is broadcast."""
        entries = entries % len(self.layer_counts)
        firsts, stops = self.piece_borders[self.table_borders[[entries, entries + 1]]]
        return JoinedLayers(self.pieces[:, consecutive(firsts, stops - firsts)], self.layer_counts[entries])

    def first_equal(self) -> Integers:
        """Return for each entry the first one with the same layers."""
        return first_occurrences(chain.from_iterable(some._entry_bytes() for some in self.slices()))

    def _entry_bytes(self) -> list[bytes]:
        data = self.pieces.T.tobytes()
        borders = self.piece_borders[self.table_borders] * self.pieces[:, 0].nbytes
        return [data[start:stop] for start, stop in pairwise(borders.tolist())]

    def distinct(self) -> tuple[JoinedLayers, Integers]:
        """Return the entries that differ from all before them, and which of these each entry equals."""
        entries, numbers = np.unique(self.first_equal(), return_inverse=True)
        return self.taken(entries), numbers

    def layer(self, number: int) -> Table:
        """Return the table with this ``number`` of each entry that has so many."""
        numbers = self.table_borders[:-1][self.layer_counts > number] + number
        firsts = self.piece_borders[numbers]
        return self.pieces[:, consecutive(firsts, self.piece_borders[numbers + 1] - firsts)]

    def __and__(self, other: JoinedLayers) -> JoinedLayers:
        """Return the pairs that both show, with a layer for each pair of their layers."""
        layer_counts = self.layer_counts * other.layer_counts
        entries = np.arange(len(layer_counts)).repeat(layer_counts)
        first, second = np.divmod(consecutive(np.zeros_like(layer_counts), layer_counts), other.layer_counts[entries])
        pieces = joined_tables.common(
            joined_tables.taken(self.pieces, self.table_borders[entries] + first),
            joined_tables.taken(other.pieces, other.table_borders[entries] + second),
        )
        return JoinedLayers(pieces, layer_counts).without_empty_layers()

    def without_empty_layers(self) -> JoinedLayers:
        """Return the layers that show keys. As in ``layered``, an entry without any keeps its first."""
        if self.layer_counts.max() == 1:
            return self
        first_tables = self.table_borders[:-1]
        is_kept = joined_tables.shows_keys(self.pieces)
        is_kept[first_tables] |= ~np.logical_or.reduceat(is_kept, first_tables)
        pieces = joined_tables.taken(self.pieces, np.flatnonzero(is_kept))
        return JoinedLayers(pieces, np.add.reduceat(is_kept, first_tables, dtype=np.int64))


class EntryLayers(EntryTables):
    """The masks of several batch entries, given by their ``joined`` layers.

    ``tokens`` are the sizes of each. They allow a single number of queries and of keys.
    """

    def __init__(self, joined: JoinedLayers, tokens: tuple[Range, Range]) -> None:
        batch = len(joined.layer_counts)
        call = EntryCall(_mask_of_entry, (joined, *tokens, tuple(range(batch))))
        super().__init__((Range(batch, batch + 1), ANY, *tokens), call)
        self.joined = joined

    @lazy_attribute
    def joined_tables(self) -> tuple[Table, Integers]:
        return self.joined.pieces, np.diff(self.joined.piece_borders)

    @property
    def layer_counts(self) -> Integers:
        return self.joined.layer_counts

    def first_equal(self) -> Integers:
        return self.joined.first_equal()

    @property
    def digest(self) -> bytes:
        return self.layer_counts.tobytes()

    @lazy_attribute
    def layers(self) -> tuple[IntervalMask, ...]:
        _, _, queries, keys = self.sizes
        rows = Range(0, queries.stop)
        envelopes: list[list[Table]] = [[] for _ in range(self.layer_counts.max())]  # of each layer, for each slice
        for some in self.joined.slices():
            for number in range(some.layer_counts.max()):
                pieces = some.layer(number)
                envelopes[number].append(tables.envelope_of_pieces(pieces, joined_tables.ends(pieces), rows))
        merged = (parts[0] if len(parts) == 1 else tables.envelope(parts, rows) for parts in envelopes)
        return tuple(piecewise(table, (queries, keys)) for table in merged)

    def part(self, batch: Range, heads: Range) -> Mask:
        if len(batch) == 1:
            return self.of(batch.start, 0)
        return EntryLayers(self.joined.among(batch), self.sizes[2:])

    def bounds(self, number: int, rows: Range) -> Integers:
        """Return the first key of each row in the layer with this ``number``, and the one after its last.

        The shape is (2, entries, rows). Rows see nothing in a layer that their entry lacks.
        """
        bounds = np.empty((2, self.shape[0], len(rows)), np.int64)
        bounds[0] = END
        bounds[1] = -END
        bounds[:, self.layer_counts > number] = joined_tables.bounds(self.joined.layer(number), rows)
        return bounds

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, EntryLayers):
            return super().__eq__(other)
        if self.joined is other.joined:
            return self.sizes == other.sizes
        are_alike = self.sizes == other.sizes and np.array_equal(self.layer_counts, other.layer_counts)
        return are_alike and np.array_equal(self.joined.pieces, other.joined.pieces)

    __hash__ = EntryTables.__hash__


def _mask_of_entry(joined: JoinedLayers, queries: Range, keys: Range, entry: int) -> Mask:
    layers = tuple(Pieces(table, (queries, keys)) for table in joined.tables_of(entry))
    return layers[0] if len(layers) == 1 else Layers(layers)


def of_intervals(starts: Integers, counts: Integers, firsts: Integers, keys: Integers) -> JoinedLayers:
    """Return the layers in which the rows from ``starts[i]`` on see ``counts[i]`` intervals of keys.

    These are the columns of ``keys`` (2, n) from ``firsts[i]`` on. A new entry begins wherever a start is 0. Layer n
    has the n-th interval of each group of rows, as in ``patterns.of_intervals``.
    """
    first_groups = np.flatnonzero(starts == 0)
    layer_counts = np.maximum.reduceat(counts, first_groups).clip(1)
    # Each table has a piece for each group of rows of its entry.
    piece_counts = np.diff(first_groups, append=len(starts)).repeat(layer_counts)
    groups = consecutive(first_groups.repeat(layer_counts), piece_counts)
    layers = consecutive(np.zeros_like(layer_counts), layer_counts).repeat(piece_counts)
    pieces = np.empty((5, len(groups)), np.int64)
    pieces[0] = np.where(starts == 0, -END, starts)[groups]
    pieces[1:] = np.array(NOTHING)[:, None]
    has_keys = layers < counts[groups]
    pieces[1::2, has_keys] = keys[:, (firsts[groups] + layers)[has_keys]]
    return JoinedLayers(joined_tables.simplified(pieces), layer_counts)
