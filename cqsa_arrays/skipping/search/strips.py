"""Divides the sorted queries into *strips*, whose runs and keys are in memory one after the other.

No mask of all runs is ever made. A strip numbers the keys that it needs consecutively, and has its own mask of them.
The strips follow from the runs and from one stored number, and so do the bits of the result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from ...scoring.masking import algebra, tables
from ...scoring.masking.base import IntervalMask, Mask
from ...scoring.masking.intervals import Layers, Pieces, PiecewiseMask, Window
from ...scoring.masking.patterns import consecutive, runs_of
from ...scoring.masking.tables import END
from ...scoring.ranges import Range
from ..inputs.reading import Resources
from .key_runs import Runs
from .near_masks import ShownRows

# Strips begin at multiples of this many rows, which are a panel of the kernel.
ROW_MULTIPLE = 48
MAX_ROWS = 512 * ROW_MULTIPLE
# A strip has at most this many runs. That is more than any ROW_MULTIPLE rows can have.
MAX_RUNS = 8192
# The memory of a run of a strip, with its part of the mask and of the arrays from which that is made.
STRIP_RUN_BYTES = 192
MASK_BYTES = STRIP_RUN_BYTES * MAX_RUNS
# Even the mask of a short strip is given the memory of this many runs.
MIN_RUNS = 1024
# A strip reads this many keys at once for each of its rows. That is usually all that it needs.
KEYS_PER_ROW = 4
MAX_KEY_BYTES = 64 << 20
# Keys between two runs are read along with them if they are smaller than this: another read would take longer.
MAX_GAP_BYTES = 4 << 10


def strip_rows(room_bytes: int, key_bytes: int) -> int:
    """Return the most rows of a strip, if it has ``room_bytes``, and a key with its values takes ``key_bytes``."""
    rows = min((room_bytes - MASK_BYTES) // 2, MAX_KEY_BYTES) // (KEYS_PER_ROW * key_bytes)
    return min(max(rows // ROW_MULTIPLE, 1) * ROW_MULTIPLE, MAX_ROWS)


def strip_bytes(rows: int, key_bytes: int, runs: int = MAX_RUNS) -> int:
    """Return the memory in which a strip is computed, if it has at most these ``rows`` and ``runs``."""
    counted_runs = min(max(runs, rows, MIN_RUNS), MAX_RUNS)
    return STRIP_RUN_BYTES * counted_runs + KEYS_PER_ROW * rows * key_bytes


def halved(rows: int) -> int:
    """Return the rows of strips that are half as long; 0 if there are no shorter ones."""
    return rows // ROW_MULTIPLE // 2 * ROW_MULTIPLE


def is_strip_size(stored: object) -> bool:
    """Whether a job's record may have this number of rows, where 0 stands for no strips."""
    return type(stored) is int and stored in range(0, MAX_ROWS + 1, ROW_MULTIPLE)


class Rectangles(NamedTuple):
    """The rows from ``starts[i]`` up to ``stops[i]`` see the keys from ``low[i]`` up to ``high[i]``. Rows ascend."""

    starts: np.ndarray
    stops: np.ndarray
    low: np.ndarray
    high: np.ndarray

    def own_keys(self, rows: Range) -> np.ndarray:
        """Return how many of the ``rows`` have their own key in each rectangle."""
        first = np.maximum(self.starts, self.low).clip(rows.start)
        return (np.minimum(self.stops, self.high).clip(None, rows.stop) - first).clip(0)

    def pairs(self, rows: Range, *, hides_own: bool) -> int:
        row_counts = self.stops.clip(rows.start, rows.stop) - self.starts.clip(rows.start, rows.stop)
        own_pairs = int(self.own_keys(rows).sum()) if hides_own else 0
        return int(row_counts @ (self.high - self.low)) - own_pairs


class Strip(NamedTuple):
    """The ``spans`` (n, 2) of sorted keys that some rows need. ``rectangles`` and ``mask`` count only these keys."""

    spans: np.ndarray
    rectangles: Rectangles
    mask: Mask

    @property
    def key_count(self) -> int:
        return int(np.diff(self.spans).sum())

    def sorted_keys(self, keys: Range) -> list[Range]:
        """Return the places in sorted order of some of its ``keys``."""
        ends = np.diff(self.spans).cumsum()
        shifts = self.spans[:, 1] - ends
        starts = np.append(0, ends[:-1]).clip(keys.start, keys.stop) + shifts
        stops = ends.clip(keys.start, keys.stop) + shifts
        return list(map(Range, starts[starts < stops].tolist(), stops[starts < stops].tolist()))

    def rows_seeing(self, keys: Range) -> Range:
        """Return a range that holds all rows that see any of some of its ``keys``."""
        starts, stops, low, high = self.rectangles
        chosen = np.flatnonzero((low < keys.stop) & (high > keys.start))
        if not len(chosen):
            return Range(0, 0)
        return Range(starts.item(chosen[0]) // ROW_MULTIPLE * ROW_MULTIPLE, stops.item(chosen[-1]))


class HeadStrips:
    """The strips of a head with these ``runs``, of which it sees what is ``shown``. Each has at most ``max_rows``."""

    def __init__(self, runs: Runs, shown: ShownRows, tokens: int, max_rows: int, resources: Resources) -> None:
        self._runs = runs
        self._shown = shown
        borders = [0]
        first_runs = [0]  # for each strip, the first run of the leaf in which it begins
        pairs = [0]
        self.most_runs = 0  # in any strip
        while borders[-1] < tokens:
            start = borders[-1]
            rows = runs[0][first_runs[-1] : first_runs[-1] + MAX_RUNS]
            stop = min(start + max_rows, tokens)
            if len(rows) == MAX_RUNS:  # the last of these leaves may have more runs
                stop = min(stop, int(rows[-1]) // ROW_MULTIPLE * ROW_MULTIPLE)
            assert stop > start
            strip = Range(start, stop)
            rectangles = self._rectangles(strip, first_runs[-1])
            pairs.append(rectangles.pairs(strip, hides_own=shown.hides_own))
            self.most_runs = max(self.most_runs, int(rows.searchsorted(stop)), len(rectangles.starts))
            next_leaf = rows[rows.searchsorted(stop, "right") - 1]
            first_runs.append(first_runs[-1] + int(rows.searchsorted(next_leaf)))
            borders.append(stop)
            resources.advance(0)
        self._borders = np.array(borders)
        self._first_runs = np.array(first_runs)
        self._pairs_before = np.cumsum(pairs)

    @property
    def size_bytes(self) -> int:
        return 3 * self._borders.nbytes

    def rows_of(self, number: int) -> Range:
        return Range(*self._borders[number : number + 2].tolist())

    def numbers(self, rows: Range) -> range:
        """Return the strips that hold any of the ``rows``."""
        return range(self._borders.searchsorted(rows.start, "right") - 1, self._borders.searchsorted(rows.stop))

    def pairs_before(self, row: int) -> int:
        """Return the pairs that are computed for all rows before this one."""
        number = int(self._borders.searchsorted(row, "right")) - 1
        pairs = int(self._pairs_before[number])
        earlier = Range(int(self._borders[number]), min(row, int(self._borders[-1])))
        if len(earlier):
            rectangles = self._rectangles(earlier, int(self._first_runs[number]))
            pairs += rectangles.pairs(earlier, hides_own=self._shown.hides_own)
        return pairs

    def _rectangles(self, rows: Range, first_run: int) -> Rectangles:
        """Return the shown parts of the runs of some ``rows`` of a strip. Each leaf's nearest run stays its first."""
        leaf_rows = self._runs[0][first_run : first_run + MAX_RUNS]
        count = int(leaf_rows.searchsorted(rows.stop))
        firsts, leaf_starts = runs_of(leaf_rows[:count])
        # A head or segment that is not searched is one leaf, which may hold shown and hidden queries.
        shown = self._shown
        inner_groups = shown.starts[shown.starts.searchsorted(rows.start) : shown.starts.searchsorted(rows.stop)]
        starts = np.union1d(leaf_starts.clip(rows.start), inner_groups)
        leaves = leaf_starts.searchsorted(starts, "right") - 1
        counts = np.diff(firsts, append=count)[leaves]
        chosen = consecutive(firsts[leaves], counts)
        groups = shown.starts.searchsorted(starts, "right") - 1
        low = np.maximum(self._runs[1][first_run : first_run + count][chosen], shown.low[groups].repeat(counts))
        high = np.minimum(self._runs[2][first_run : first_run + count][chosen], shown.high[groups].repeat(counts))
        stops = np.append(starts[1:], rows.stop)
        has_keys = low < high
        return Rectangles(*(each[has_keys] for each in (starts.repeat(counts), stops.repeat(counts), low, high)))

    def strip(self, number: int, key_bytes: int) -> Strip | None:
        """Return a strip whose keys take ``key_bytes`` each; None if it sees none."""
        rows = self.rows_of(number)
        rectangles = self._rectangles(rows, int(self._first_runs[number]))
        if not len(rectangles.starts):
            return None
        needed = np.stack([rectangles.low, rectangles.high], axis=1)
        if self._shown.hides_own:  # with all own keys in one span, these remain a diagonal
            needed = np.vstack([needed, [rows.start, rows.stop]])
        spans = tables.bridged(np.sort(needed, axis=0), MAX_GAP_BYTES // key_bytes)
        span_shifts = np.diff(spans).cumsum() - spans[:, 1]
        shifts = span_shifts[spans[:, 0].searchsorted(needed[:, 0], "right") - 1]
        count = len(rectangles.starts)
        counted = rectangles._replace(low=rectangles.low + shifts[:count], high=rectangles.high + shifts[:count])
        layer_numbers = _layer_numbers(rectangles.starts)
        layers = _layers(counted, layer_numbers)
        if self._shown.hides_own:
            others = algebra.inverted(Window(0, 0, int(shifts[-1]))).intervals
            for layer in np.unique(layer_numbers[rectangles.own_keys(rows) > 0])[::-1].tolist():
                layers[layer : layer + 1] = (layers[layer] & others).layers
        return Strip(spans, counted, Layers(tuple(layers)))


def _layer_numbers(starts: np.ndarray) -> np.ndarray:
    """Return for each rectangle how many before it have the same rows."""
    firsts, _ = runs_of(starts)
    return np.arange(len(starts)) - firsts.repeat(np.diff(firsts, append=len(starts)))


def _layers(rectangles: Rectangles, numbers: np.ndarray) -> list[PiecewiseMask]:
    """Return the layers with these ``numbers``. One table holds them all: making each by itself takes far longer."""
    by_layer = numbers.astype(np.int16).argsort(kind="stable")
    starts, stops, low, high = (array[by_layer] for array in rectangles)
    begins_layer = np.diff(numbers[by_layer], prepend=-1) > 0
    has_gap_after = np.append(begins_layer[1:] | (starts[1:] > stops[:-1]), True)
    # Empty pieces begin each layer, and follow each rectangle that the next one does not continue.
    pieces = np.arange(len(starts)) + begins_layer.cumsum() + has_gap_after.cumsum() - has_gap_after
    table = np.empty((5, pieces[-1] + 2), np.int64)
    table.T[:] = -END, *tables.NOTHING
    table[0, pieces] = starts
    table[1, pieces] = low
    table[3, pieces] = high
    table[0, pieces[has_gap_after] + 1] = stops[has_gap_after]
    return [Pieces(part) for part in np.split(table, pieces[begins_layer][1:] - 1, axis=1)]


@dataclass(frozen=True, eq=False)
class Strips(Mask):
    """The ``visible`` pairs in sorted order, of which only those in the strips of the ``heads`` count as work.

    ``heads`` lists those of each batch entry. A strip has at most ``max_rows``, and a key takes ``key_bytes``. Plans
    give each row all keys in one step, so they count no pairs of some of the keys.
    """

    visible: Mask
    heads: Sequence[Sequence[HeadStrips]]
    max_rows: int
    key_bytes: int

    @property
    def by_batch(self) -> bool:  # type: ignore[override]
        return len(self.heads) > 1

    @property
    def by_head(self) -> bool:  # type: ignore[override]
        return len(self.heads[0]) > 1

    @property
    def layers(self) -> tuple[IntervalMask, ...]:
        return self.visible.layers

    @property
    def max_keys(self) -> int:
        """The keys that are read at once."""
        return KEYS_PER_ROW * self.max_rows

    @property
    def size_bytes(self) -> int:
        """The memory of all strips' borders, and of the one that is computed."""
        border_bytes = sum(head.size_bytes for head in self._each_head())
        most_runs = max(head.most_runs for head in self._each_head())
        return border_bytes + strip_bytes(self.max_rows, self.key_bytes, most_runs)

    def _each_head(self) -> Iterator[HeadStrips]:
        return (head for of_entry in self.heads for head in of_entry)

    def of(self, batch: int, head: int) -> Strips:
        if not (self.by_batch or self.by_head):
            return self
        strips = self.heads[batch % len(self.heads)][head % len(self.heads[0])]
        return replace(self, visible=self.visible.of(batch, head), heads=[[strips]])

    def shifted(self, rows: int) -> Mask:
        return self.visible.shifted(rows)

    def pairs(self, queries: Range, keys: Range) -> int:
        return max(head.pairs_before(queries.stop) - head.pairs_before(queries.start) for head in self._each_head())

    def __str__(self) -> str:
        return "the near keys of strips of queries"
