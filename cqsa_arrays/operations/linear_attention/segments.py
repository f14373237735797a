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
    """The mask of one batch entry: its ``table`` within the keys, and the sorted first keys of its segments.

    No query i sees a key beyond ``i + offset``. The offset is None if the mask is not causal.
    """

    table: tables.Table
    starts: np.ndarray
    offset: int | None

    def start_of(self, key: int) -> int:
        """Return the first key of the segment that holds ``key``."""
        return int(self.starts[self.starts.searchsorted(key, "right") - 1])

    def runs(self, rows: Range, columns: Range, chunk: int) -> Iterator[Run]:
        """Yield the runs of ``rows`` that end in ``columns``, which are whole chunks."""
        for first, stop, low, high, _, slope in np.concatenate(tables.rectangles([self.table], rows)).T.tolist():
            ends = Range(high - (stop - first if slope else 1), high) & columns
            for start in range(ends.start // chunk * chunk, ends.stop, chunk) if len(ends) else ():
                keys = Range(max(low, start), min(high, start + chunk))
                own = Range(max(first, start + stop - high), keys.stop + stop - high) if slope else Range(first, stop)
                yield Run(own, keys, bool(slope), low < start)


def segments_of(mask: Mask, batch: int, queries: int, keys: int) -> list[Segments]:
    """Return the segments of each batch entry. Raises ArgumentError for a mask that has none."""
    if isinstance(mask, HeadMasks) and not mask.by_head:
        return [_segments(mask.of(entry, 0), queries, keys) for entry in range(batch)]
    return [_segments(mask, queries, keys)] * batch


def _segments(mask: Mask, queries: int, keys: int) -> Segments:
    if isinstance(mask, PiecewiseMask):
        table = tables.common(mask.table, np.array([[-tables.END, 0, 0, keys, 0]]).T)
        (first, stop), (low, high), (slides, _) = tables.rectangles([table], Range(0, queries))
        starts = tables.distinct(np.array([0, keys]), low)
        if not (slides * (stop - first - 1)).any() and (high <= starts[starts.searchsorted(low, "right")]).all():
            return Segments(table, starts, _causal_offset(mask.table, queries))
    expected = "causal(), lengths(), segments() of consecutive keys, or their intersection, for all heads alike"
    remedy = "Linear attention cannot remove keys from its sums: use a decay for a window, or softmax attention."
    raise ArgumentError("mask", f"another mask ({mask})", expected, remedy)


def _causal_offset(table: tables.Table, queries: int) -> int | None:
    diagonals, slopes = table[list(tables.HIGH)]
    offset = int(diagonals[slopes == 1].max(initial=1)) - 1
    (first, stop), (_, high), (_, slope) = tables.rectangles([table], Range(0, queries))
    return offset if (high - np.where(slope, stop, first + 1) <= offset).all() else None


def last_keys(entries: list[Segments]) -> Mask:
    """Return the mask that shows each query only the last of its keys."""
    masks = []
    for table in (entry.table for entry in dict.fromkeys(entries)):
        start, _, _, high, slope = table
        masks.append([piecewise(tables.common(table, np.stack([start, high - 1, slope, high, slope])))])
    return head_masks(masks)
