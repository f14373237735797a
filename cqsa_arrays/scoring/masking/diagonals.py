"""Masks whose pairs lie on whole diagonals of the score matrix: windows in a grid or in a line, and their parts."""

from __future__ import annotations

import math
from typing import NamedTuple

from ..expressions.integers import possible
from ..expressions.tree import Node, nodes_of
from ..ranges import Range
from .algebra import is_listed
from .base import Mask, joined
from .condition import Condition, grid_of, intervals_of, parts_of
from .entry_bands import EntryTables
from .grid import GridWindow
from .grid_axes import Axis, Reach
from .head_masks import HeadMasks
from .intervals import PiecewiseMask
from .segment_ids import Segments, segments_of_tree
from .tables import END, MAX_TOKENS

ALL_BANDS = (Range(-END, END),)
_SINGLE_LINE = Axis(1, Range(0, 1), wraps=False)


class KeyFlags(NamedTuple):
    """The mask array with this ``number`` shows a pair where it is true, or where it is false if it ``is_inverted``."""

    number: int
    is_inverted: bool


class KeyIntervals(NamedTuple):
    """A ``mask`` of one layer. Batch entry 0 and head 0 of a call are its ``first_batch`` and ``first_head``."""

    mask: Mask
    first_batch: int = 0
    first_head: int = 0

    def among(self, batches: int, heads: int) -> Mask:
        """Return the mask of a call that has this number of ``batches`` and ``heads``."""
        batch_range = Range(self.first_batch, self.first_batch + batches)
        head_range = Range(self.first_head, self.first_head + heads)
        return self.mask.among(batch_range, head_range)


class Diagonals(NamedTuple):
    """A mask as a window in a grid that has at least one of the ``leading_axes``, and then the axis of the ``line``.

    Query 0 and key 0 are the cells ``first_query`` and ``first_key``. A pair in the window is visible if its key minus
    its query lies in one of the ``bands``, and all ``flags`` show it. Their arrays may belong to the keys or to the
    queries, which only the inputs tell. In a grid, the pair may also have to lie in the ``intervals``, such as those of
    padded sequences, and in one of the ``segments``.
    """

    leading_axes: tuple[Axis, ...]
    line: Reach
    first_query: int = 0
    first_key: int = 0
    bands: tuple[Range, ...] = ALL_BANDS
    flags: tuple[KeyFlags, ...] = ()
    intervals: KeyIntervals | None = None
    segments: Segments | None = None

    @property
    def selects_pairs(self) -> bool:
        """Whether it has intervals or segments. These hide different keys from each query, so each pair is tested."""
        return self.intervals is not None or self.segments is not None

    @property
    def window_lines(self) -> int:
        """The most lines of keys that a query sees."""
        return math.prod(len(axis.offsets) for axis in self.leading_axes)

    @property
    def window_width(self) -> int:
        """The most keys that a query sees in a line."""
        return min(self.line.length, sum(map(len, self.line.differences)))


def diagonals_of(mask: Mask) -> Diagonals | None:
    """Return ``mask`` as diagonals; None if it has another form."""
    grid = grid_of(mask)
    diagonals = _in_line(intervals_of(mask)) if grid is None else _in_grid(grid)
    for part in _conditions_of(mask):
        if diagonals is not None:
            diagonals = _narrowed(diagonals, part)
    if diagonals is None or (grid is None and diagonals.selects_pairs):
        return None
    return diagonals


def mask_obstacle(mask: Mask) -> str:
    """Tell the user why ``diagonals_of`` refuses a mask with a window in a grid. Return "" if it does not."""
    grid = grid_of(mask)
    if grid is None:
        return "the window is joined by |, or inverted"
    diagonals = _in_grid(grid)
    for part in _conditions_of(mask):
        narrowed = _narrowed(diagonals, part)
        if narrowed is None:
            return _condition_obstacle(part)
        diagonals = narrowed
    return ""


def _condition_obstacle(condition: Node) -> str:
    """Describe a ``condition`` that ``_narrowed`` has refused."""
    interval_tests = nodes_of(condition, "within")
    if any(isinstance(tested, GridWindow) for _, tested, *_ in interval_tests):
        return "the mask has a second window"
    if interval_tests == [condition]:
        return "another mask shows a query several ranges of keys, which are no segments"
    return "the mask has a condition that is evaluated for each pair"


def has_one_layer(mask: Mask) -> bool:
    """Whether a mask is made of tables, and shows each query at most one interval of keys."""
    if isinstance(mask, EntryTables):
        return bool(mask.layer_counts.max() == 1)
    if isinstance(mask, HeadMasks):  # its own layers are envelopes, which take long to compute
        return all(len(head_mask.layers) == 1 for row in mask.masks for head_mask in row)
    return is_listed(mask) and len(mask.layers) == 1


def _conditions_of(mask: Mask) -> list[Node]:
    return parts_of("and", mask.node) if isinstance(mask, Condition) else []


def _in_grid(grid: GridWindow) -> Diagonals:
    leading_axes = grid.axes[:-1] or (_SINGLE_LINE,)
    return Diagonals(leading_axes, grid.reaches[-1], grid.first_query, grid.first_key)


def _in_line(intervals: Mask) -> Diagonals | None:
    """Return the diagonals of a window in a sequence; None unless ``intervals`` are bands of finite width."""
    differences = bands_of(intervals)
    if not differences:
        return None
    if differences[0].start <= -MAX_TOKENS or differences[-1].stop >= MAX_TOKENS:
        return None
    return Diagonals((_SINGLE_LINE,), Reach(MAX_TOKENS, differences))


def _narrowed(diagonals: Diagonals, condition: Node) -> Diagonals | None:
    """Return the pairs of ``diagonals`` for which a ``condition`` holds; None if they have another form."""
    bands = _bands_of_tree(condition)
    if bands is not None:
        return diagonals._replace(bands=joined(a & b for a in diagonals.bands for b in bands))
    match condition:
        case ("array", int() as number):
            return diagonals._replace(flags=(*diagonals.flags, KeyFlags(number, is_inverted=False)))
        case ("not", ("array", int() as number)):
            return diagonals._replace(flags=(*diagonals.flags, KeyFlags(number, is_inverted=True)))
        case ("within", mask, "query", "key", batch, head) if diagonals.intervals is None and has_one_layer(mask):
            return diagonals._replace(intervals=KeyIntervals(mask, _first_index(batch), _first_index(head)))
    segments = segments_of_tree(condition)
    if segments is not None and diagonals.segments is None:
        return diagonals._replace(segments=segments)
    return None


def _first_index(index: Node) -> int:
    """Return the batch entry or head that the formula ``index`` gives to the first of a call."""
    first, _ = possible(index, {"batch": (0, 0), "head": (0, 0)})
    return int(first)


def bands_of(mask: Mask) -> tuple[Range, ...] | None:
    """Return the visible values of key - query; None if a mask of intervals depends on more than that."""
    if mask.by_batch or mask.by_head:
        return None
    if isinstance(mask, GridWindow):
        if len(mask.axes) > 1:
            return None
        shift = mask.first_query - mask.first_key
        return tuple(differences.shifted(shift) for differences in mask.reaches[0].differences)
    bands = []
    for layer in mask.layers:
        if not isinstance(layer, PiecewiseMask) or layer.table.shape[1] > 1:
            return None
        _, low, low_slope, high, high_slope = layer.table[:, 0].tolist()
        # Each bound of a band moves with the query, or is infinite.
        has_fixed_low = not low_slope and low != -END
        has_fixed_high = not high_slope and high != END
        if has_fixed_low or has_fixed_high:
            return None
        bands.append(Range(low, high))
    return joined(bands)


def _bands_of_tree(node: Node) -> tuple[Range, ...] | None:
    """Return ``bands_of`` a tree that tests a mask of intervals, or its opposite."""
    match node:
        case ("within", mask, "query", "key", *_):
            return bands_of(mask)
        case ("not", shown):
            hidden = _bands_of_tree(shown)
            if hidden is not None:
                edges = [-END, *(edge for band in hidden for edge in (band.start, band.stop)), END]
                return joined(map(Range, edges[::2], edges[1::2]))
    return None
