"""Bounds on a formula with tables, for each pair of bins and each *piece*: a range of squared distances.

``decay.py`` uses narrow pieces at all distances, which would take too long for all pairs of bins. Here the pieces start
wide, and a piece is split only if a score falls in it.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...scoring.expressions.enclosure import Enclosure
from ...scoring.expressions.formula import SQUARE
from ...scoring.expressions.tree import Node
from ...scoring.ranges import Range
from .decay import PIECES_AT_ONCE, DistanceRounding, score_bounds

# A *step* of the squared distance is the narrowest piece. Each power of 2 has 2**STEP_BITS of them.
STEP_BITS = 3
OCTAVE_STEPS = 1 << STEP_BITS
_SHIFT = np.finfo(np.float64).nmant - STEP_BITS
_EXPONENT_BIAS = 1023
# A bound *bends* at an edge if its jump there differs from the jump before by more than this. Only pieces with a bend
# are split: the logarithm of a power of the distance jumps equally at every edge, and would use up all splits.
MAX_STRAIGHT_CHANGE = 1.0
# Narrow pieces extend this far on both sides of a focus, which is a factor of 1,000 in distance.
FOCUS_STEPS = 20 * OCTAVE_STEPS


class _Split(NamedTuple):
    """One round of splitting: at most ``most`` pieces that are ``steps`` wide are each split into ``parts``.

    A piece stays whole if all its scores lie more than ``depth`` below their peak.
    """

    steps: int
    parts: int
    depth: float
    most: int


# The first round splits into octaves, up to any distance that a query may have from its nearest keys. The second splits
# into steps, up to the distances that most queries have.
_SPLITS = (
    _Split(steps=16 * OCTAVE_STEPS, parts=16, depth=2.0**40, most=8),
    _Split(steps=OCTAVE_STEPS, parts=OCTAVE_STEPS, depth=2.0**14, most=48),
)
_ALL_STEPS = 2 * (_EXPONENT_BIAS + 1) * OCTAVE_STEPS
MAX_PIECES = _ALL_STEPS // _SPLITS[0].steps + sum(split.most * (split.parts - 1) for split in _SPLITS)


class Pieces(NamedTuple):
    """The ``floors`` and ``ceilings`` (pieces, pairs of bins) of a score. Piece i begins at the step ``edges[i]``.

    The last edge is that of the squares that overflow. Piece 0 also holds all smaller squares.
    """

    edges: np.ndarray
    floors: np.ndarray
    ceilings: np.ndarray

    @property
    def starts(self) -> np.ndarray:
        """The smallest squared distance of each piece."""
        return np.append(0, _square_at(self.edges[1:-1]))


def steps_of(squares: np.ndarray) -> np.ndarray:
    """Return the step of each squared distance. NaN lies beyond all others."""
    return np.abs(squares, dtype=np.float64).view(np.int64) >> _SHIFT


def _square_at(steps: np.ndarray) -> np.ndarray:
    return (steps << _SHIFT).view(np.float64)


@np.errstate(all="ignore")
def pieces_of(
    node: Node, variables: dict[str, Enclosure], pairs: int, rounding: DistanceRounding, focus: float | None = None
) -> Pieces:
    """Bound a formula at all distances. Its other ``variables`` have an element for each of the ``pairs`` of bins.

    The pieces are fine where the scores fall, or else around the squared distance ``focus``.
    """
    info = np.finfo(rounding.dtype)
    first = (info.minexp + _EXPONENT_BIAS) * OCTAVE_STEPS
    last = (info.maxexp + _EXPONENT_BIAS) * OCTAVE_STEPS

    def bound(pieces: Pieces, numbers: np.ndarray) -> None:
        """Set the bounds of the pieces with these ``numbers``."""
        lows = rounding.lowered(pieces.starts)
        highs = rounding.raised(_square_at(pieces.edges[1:]))
        for some in Range(0, len(numbers)).split(max(1, 4 * PIECES_AT_ONCE // pairs)):
            chosen = numbers[some.slice]
            squares = Enclosure(lows[chosen, None], highs[chosen, None])
            floors, ceilings = score_bounds(node, {**variables, SQUARE: squares}, rounding.dtype)
            pieces.floors[chosen] = floors
            pieces.ceilings[chosen] = ceilings

    edges = np.append(np.arange(first, last, _SPLITS[0].steps, dtype=np.int64), last)
    pieces = Pieces(edges, np.empty((len(edges) - 1, pairs)), np.empty((len(edges) - 1, pairs)))
    bound(pieces, np.arange(len(edges) - 1))
    for split in _SPLITS:
        is_chosen = _are_steep(pieces, split) if focus is None else _are_around(pieces, focus)
        chosen = np.flatnonzero(is_chosen & (np.diff(pieces.edges) == split.steps))[: split.most]
        inner_edges = pieces.edges[chosen, None] + np.arange(1, split.parts) * (split.steps // split.parts)
        edges = np.sort(np.append(pieces.edges, inner_edges))
        parents = pieces.edges.searchsorted(edges[:-1], "right") - 1
        pieces = Pieces(edges, pieces.floors[parents], pieces.ceilings[parents])
        bound(pieces, np.flatnonzero(np.isin(parents, chosen)))
    return pieces


def _are_around(pieces: Pieces, square: float) -> np.ndarray:
    step = steps_of(np.array(square))
    return (pieces.edges[1:] > step - FOCUS_STEPS) & (pieces.edges[:-1] < step + FOCUS_STEPS)


def _are_steep(pieces: Pieces, split: _Split) -> np.ndarray:
    """Return which pieces are next to an edge at which a bound bends. Bounds far below their peak do not count."""
    bends = _bends(pieces.floors) | _bends(pieces.ceilings)
    # A ceiling is infinite where a formula overflows, long after it has fallen.
    highest = np.where(pieces.ceilings < np.inf, pieces.ceilings, pieces.floors)
    matters = highest > pieces.floors.max(axis=0) - split.depth
    # Between the peak and the fall, an infinite ceiling means that the bounds allow NaN. Narrower pieces may not.
    is_past_peak = np.arange(len(highest))[:, None] >= pieces.floors.argmax(axis=0)
    has_fallen = np.logical_or.accumulate(is_past_peak & ~matters & (pieces.ceilings < np.inf))
    matters |= (pieces.ceilings == np.inf) & is_past_peak & ~has_fallen & has_fallen[-1]
    is_steep_edge = (bends & matters[:-1]).any(axis=1)
    return np.append(is_steep_edge, False) | np.append(False, is_steep_edge)


def _bends(bounds: np.ndarray) -> np.ndarray:
    """Return where ``bounds`` bend, for each edge between two pieces. A jump to or from an infinity is a bend."""
    jumps = np.diff(bounds, axis=0)
    changes = np.diff(jumps, axis=0, prepend=0)
    return np.isinf(jumps) | (np.isfinite(changes) & (abs(changes) > MAX_STRAIGHT_CHANGE))
