"""The masks of linear attention: the keys form segments, and each query sees one of them from its beginning."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...scoring.masking import tables
from ...scoring.masking.base import Mask
from ...scoring.masking.intervals import PiecewiseMask, piecewise
from ...scoring.masking.table_parts import distinct
from ...scoring.ranges import Range
from ...system.errors import ArgumentError


class QueryRun(NamedTuple):
    """Queries whose last keys lie in one chunk, and the ``keys`` that they see there.

    The last row sees all ``keys``. If the run ``is_causal``, each row sees one key less than the next; otherwise all
    see the same. If it ``continues`` a segment, they also see the prefix sum of the chunk.
    """

    rows: Range
    keys: Range
    is_causal: bool
    continues: bool

    def gap(self, offset: int) -> int:
        """Return how many tokens the first row lies after its last key, if query i counts as token ``i + offset``."""
        if self.is_causal:  # all rows have the same gap
            return self.rows.stop + offset - self.keys.stop
        return self.rows.start + 1 + offset - self.keys.stop


@dataclass(frozen=True, slots=True, eq=False)
class Segments:
    """The mask of one batch entry: its ``table`` within the keys, and the sorted first keys of its segments.

    ``pieces`` is (5, n), with a column for each range of rows: its start and stop, the start and stop of the keys that
    its last row sees, and 1 if it is causal or else 0.
    """

    table: tables.Table
    pieces: np.ndarray
    starts: np.ndarray

    def start_of(self, key: int) -> int:
        """Return the first key of the segment that holds ``key``."""
        return int(self.starts_of(key))

    def starts_of(self, keys: int | np.ndarray) -> np.ndarray:
        """Return ``start_of`` each of ``keys``."""
        return self.starts[self.starts.searchsorted(keys, "right") - 1]

    def runs(self, rows: Range, columns: Range, chunk: int) -> Iterator[QueryRun]:
        """Yield the runs of those ``rows`` whose last keys lie in ``columns``, which are whole chunks."""
        row_starts, row_stops = self.pieces[:2]
        overlapping = slice(row_stops.searchsorted(rows.start, "right"), row_starts.searchsorted(rows.stop))
        for piece in self.pieces.T[overlapping]:
            piece_start, piece_stop, low, piece_high, is_causal = piece.tolist()
            first = max(piece_start, rows.start)
            stop = min(piece_stop, rows.stop)
            # Row ``stop - 1`` sees the keys from ``low`` to ``high``.
            high = piece_high - (piece_stop - stop) if is_causal else piece_high
            # Causal rows end at consecutive keys. Other rows all end at the same one.
            final_keys = Range(high - (stop - first if is_causal else 1), high) & columns  # the last key of each row
            if not len(final_keys):
                continue
            for start in range(final_keys.start // chunk * chunk, final_keys.stop, chunk):  # each chunk's first key
                keys = Range(max(low, start), min(high, start + chunk))
                if is_causal:
                    shift = stop - high  # from a row's last key to the row
                    run_rows = Range(max(first, start + shift), keys.stop + shift)
                else:
                    run_rows = Range(first, stop)
                yield QueryRun(run_rows, keys, bool(is_causal), continues=low < start)


def segments_of(mask: Mask, queries: int, keys: int) -> Segments:
    """Return the segments of the mask of one batch entry. Raises ArgumentError for a mask that has none."""
    if isinstance(mask, PiecewiseMask):
        all_keys = np.array([[-tables.END, 0, 0, keys, 0]]).T
        table = _trimmed(tables.common(mask.table, all_keys), queries)
        (first, stop), (low, high), (low_slope, high_slope) = tables.rectangles([table], Range(0, queries))
        starts = distinct(np.array([0, keys]), low)
        has_sliding_start = (low_slope * (stop - first - 1)).any()  # as in a window
        if not has_sliding_start:
            segment_stops = starts[starts.searchsorted(low, "right")]
            if (high <= segment_stops).all():
                return Segments(table, np.stack([first, stop, low, high, high_slope]), starts)
    expected = "causal(), lengths(), segments() of consecutive keys, or their intersection, if all heads share it"
    remedy = (
        "Write padding at the end as lengths(n), and padding at the start as segments(ids) with an id of its own."
        " Use a decay in place of a window, and attention() for other masks."
    )
    sentence = f"linear attention does not support this mask ({mask}). It takes {expected}"
    raise ArgumentError("mask", f"another mask ({mask})", expected, remedy, sentence=sentence)


def _trimmed(table: tables.Table, queries: int) -> tables.Table:
    """Return a table with fewer pieces that gives these queries the same keys.

    The last row of a causal segment often has a flat piece of its own. It is dropped if the piece before it, continued
    by one row, shows the same keys.
    """
    first_rows = table[0]
    table = table[:, first_rows.searchsorted(0, "right") - 1 : first_rows.searchsorted(queries)]
    first, low, low_slope, high, high_slope = table
    # These compare each piece but the first with the one before it.
    is_single_row = np.diff(first[1:], append=queries) == 1
    continues_diagonal = (high_slope[:-1] > high_slope[1:]) & (high[:-1] + first[1:] == high[1:])
    has_same_low = (np.diff(low) == 0) & (np.diff(low_slope) == 0)
    table = table[:, np.append(True, ~(is_single_row & continues_diagonal & has_same_low))]
    table[0, 0] = -tables.END
    return table


def diagonal_offset(mask: Mask, queries: int) -> int | None:
    """Return the offset of the diagonal that bounds the keys of one batch entry; None if there is none."""
    assert isinstance(mask, PiecewiseMask)
    (first, stop), (_, high), (_, slope) = tables.rectangles([mask.table], Range(0, queries))
    ahead = high - np.where(slope, stop, first + 1)  # how far a row of each piece sees beyond its own token, at most
    offset = int(ahead[slope == 1].max(initial=0))
    has_diagonal = slope.any() or not slope.size
    return offset if has_diagonal and (ahead <= offset).all() else None


def last_keys(entry: Segments, queries: int) -> Mask:
    """Return the mask that shows each query only the last of its keys."""
    start, _, _, high, slope = entry.table
    table = tables.common(entry.table, np.stack([start, high - 1, slope, high, slope]))
    return piecewise(_trimmed(table, queries))
