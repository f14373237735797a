"""The masks of linear attention: the keys form segments, and each query sees one of them from its beginning."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...scoring.masking import tables
from ...scoring.masking.base import Mask
from ...scoring.masking.head_masks import HeadMasks, head_masks
from ...scoring.masking.intervals import PiecewiseMask, piecewise
from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.lazy import plan_cache


class Run(NamedTuple):
    """Queries whose last keys lie in one chunk, and the ``keys`` that they see there.

    The last row sees all ``keys``. If the run ``is_causal``, each row sees one key less than the next; otherwise all
    see the same. If it ``continues`` a segment, they also see the prefix sum of the chunk.
    """

    rows: Range
    keys: Range
    is_causal: bool
    continues: bool


@dataclass(frozen=True, slots=True, eq=False)
class Segments:
    """The mask of one batch entry: its ``table`` within the keys, and the sorted first keys of its segments."""

    table: tables.Table
    pieces: np.ndarray  # (5, n): first and stop of some rows, of the keys that the last one sees, and 1 if causal
    starts: np.ndarray

    def start_of(self, key: int) -> int:
        """Return the first key of the segment that holds ``key``."""
        return int(self.starts_of(key))

    def starts_of(self, keys: int | np.ndarray) -> np.ndarray:
        """Return ``start_of`` each of ``keys``."""
        return self.starts[self.starts.searchsorted(keys, "right") - 1]

    def runs(self, rows: Range, columns: Range, chunk: int) -> Iterator[Run]:
        """Yield the runs of ``rows`` that end in ``columns``, which are whole chunks."""
        inside = slice(self.pieces[1].searchsorted(rows.start, "right"), self.pieces[0].searchsorted(rows.stop))
        for begin, end, low, reach, slope in map(np.ndarray.tolist, self.pieces.T[inside]):
            first, stop = max(begin, rows.start), min(end, rows.stop)
            high = reach - slope * (end - stop)
            ends = Range(high - (stop - first if slope else 1), high) & columns
            for start in range(ends.start // chunk * chunk, ends.stop, chunk) if len(ends) else ():
                keys = Range(max(low, start), min(high, start + chunk))
                own = Range(max(first, start + stop - high), keys.stop + stop - high) if slope else Range(first, stop)
                yield Run(own, keys, bool(slope), low < start)


@plan_cache(maxsize=2)  # each pass asks, also in a call that takes microseconds
def segments_of(mask: Mask, batch: int, queries: int, keys: int) -> list[Segments]:
    """Return the segments of each batch entry. Raises ArgumentError for a mask that has none."""
    masks = [row[0] for row in mask.masks] if isinstance(mask, HeadMasks) and not mask.by_head else [mask]
    return [_segments(one, queries, keys) for one in masks] * (batch // len(masks))


def _segments(mask: Mask, queries: int, keys: int) -> Segments:
    if isinstance(mask, PiecewiseMask):
        table = _trimmed(tables.common(mask.table, np.array([[-tables.END, 0, 0, keys, 0]]).T), queries)
        (first, stop), (low, high), (slides, slope) = tables.rectangles([table], Range(0, queries))
        starts = tables.distinct(np.array([0, keys]), low)
        if not (slides * (stop - first - 1)).any() and (high <= starts[starts.searchsorted(low, "right")]).all():
            return Segments(table, np.stack([first, stop, low, high, slope]), starts)
    expected = "causal(), lengths(), segments() of consecutive keys, or their intersection, for all heads alike"
    remedy = (
        "Write padding at the end as lengths(n), and padding at the start as segments(ids) with an id of its own."
        " Use a decay in place of a window, and attention() for other masks."
    )
    raise ArgumentError("mask", f"another mask ({mask})", expected, remedy)


def _trimmed(table: tables.Table, queries: int) -> tables.Table:
    """Return fewer pieces for the same queries. The last row of a causal segment often has one of its own."""
    first, low, slides, high, slope = table = table[
        :, table[0].searchsorted(0, "right") - 1 : table[0].searchsorted(queries)
    ]
    is_single = np.diff(first[1:], append=queries) == 1
    is_in_line = (slope[:-1] > slope[1:]) & (high[:-1] + first[1:] == high[1:])
    table = table[:, np.append(True, ~(is_single & is_in_line & (np.diff(low) == 0) & (np.diff(slides) == 0)))]
    table[0, 0] = -tables.END
    return table


def diagonal_offset(mask: Mask, queries: int) -> int | None:
    """Return the offset of the diagonal that bounds the keys of one batch entry; None if there is none."""
    assert isinstance(mask, PiecewiseMask)
    (first, stop), (_, high), (_, slope) = tables.rectangles([mask.table], Range(0, queries))
    ahead = high - np.where(slope, stop, first + 1)
    offset = int(ahead[slope == 1].max(initial=0))
    return offset if (slope.any() or not slope.size) and (ahead <= offset).all() else None


def last_keys(entries: list[Segments], queries: int) -> Mask:
    """Return the mask that shows each query only the last of its keys."""
    masks = []
    for entry in dict.fromkeys(entries):
        start, _, _, high, slope = entry.table
        table = tables.common(entry.table, np.stack([start, high - 1, slope, high, slope]))
        masks.append([piecewise(_trimmed(table, queries))])
    return head_masks(masks)
