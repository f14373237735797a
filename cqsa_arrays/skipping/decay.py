"""How scores fall with the squared distance: bounds that allow for the rounding of a kernel and of a search."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from functools import lru_cache
from typing import ClassVar, NamedTuple

import numpy as np

from ..scoring.expressions.enclosure import Enclosure, enclose, rounded_outward
from ..scoring.expressions.formula import SQUARE, evaluate
from ..scoring.expressions.tree import Node, variables_of
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..system.arithmetic import round_up

# A formula is bounded on 2**PIECE_BITS pieces for each power of 2 of the squared distance. float64 has eight times as
# many powers, so it gets fewer pieces for each.
PIECE_BITS = {"float32": 6, "float64": 4}
# The exponent at which a table ends is a multiple of this, so that similar clouds share a table.
SHARED_OCTAVES = 16
PIECES_AT_ONCE = 2048


class DistanceRounding(NamedTuple):
    """Two computations of a squared distance differ by at most these errors, also where squares underflow."""

    relative: float
    absolute: float
    dtype: str

    @classmethod
    def of(cls, dim: int, dtype: str) -> DistanceRounding:
        roundings = 4 * (dim + 8)
        info = np.finfo(dtype)
        return cls(roundings * float(info.eps), roundings * float(info.tiny), dtype)

    def raised(self, squares: np.ndarray) -> np.ndarray:
        """Return upper bounds in float64; inf where the kernel's square may overflow."""
        bounds = np.multiply(squares, 1 + self.relative, dtype=np.float64) + self.absolute
        return np.where(bounds < float(np.finfo(self.dtype).max) / 2, bounds, np.inf)

    def lowered(self, squares: np.ndarray) -> np.ndarray:
        """Return lower bounds in float64."""
        return np.maximum(np.multiply(squares, 1 - self.relative, dtype=np.float64) - self.absolute, 0)


class Decay(ABC):
    """Bounds on the score of one head, without a bias. A NaN among the ``squares`` has the floor -inf.

    ``BuiltInDecay`` and ``FormulaDecay``, below, implement it.
    """

    # Whether a nearer key never has a lower score.
    is_monotonic: ClassVar[bool]
    # The largest floor at any distance.
    best_floor: float
    # An upper bound on the score at any distance.
    ceiling: float

    @abstractmethod
    def floor_at(self, squares: np.ndarray) -> np.ndarray:
        """Return lower bounds on the scores at these squared distances."""

    @abstractmethod
    def floor_within(self, squares: np.ndarray) -> np.ndarray:
        """Return lower bounds on the scores at these and all smaller squared distances."""

    @abstractmethod
    def reach(self, scores: np.ndarray) -> np.ndarray:
        """Return the squared distances beyond which all scores are lower than ``scores``.

        A result is negative if the scores at all distances are lower.
        """


class BuiltInDecay(Decay):
    """Minus the squared distance, or minus its root if ``takes_root``."""

    is_monotonic = True
    ceiling = 0.0

    def __init__(self, rounding: DistanceRounding, *, takes_root: bool) -> None:
        self._rounding = rounding
        self._takes_root = takes_root
        self.best_floor = float(self.floor_at(np.zeros(1))[0])

    def floor_at(self, squares: np.ndarray) -> np.ndarray:
        bounds = self._rounding.raised(squares)
        return -np.sqrt(bounds) if self._takes_root else -bounds

    floor_within = floor_at

    def reach(self, scores: np.ndarray) -> np.ndarray:
        squares = -scores * abs(scores) if self._takes_root else -scores
        return self._rounding.raised(squares)


class FormulaDecay(Decay):
    """A user's formula, bounded piece by piece up to the squared distance ``limit``. It need not be monotonic."""

    is_monotonic = False

    def __init__(self, node: Node, head: int, limit: float, rounding: DistanceRounding) -> None:
        limit = min(max(limit, rounding.absolute), float(np.finfo(rounding.dtype).max))
        _, exponent = math.frexp(limit)
        top = round_up(exponent, SHARED_OCTAVES)
        pieces = _pieces(node, head if "head" in variables_of(node) else 0, top, rounding)
        count = int(pieces.starts.searchsorted(limit, "right"))
        self._first = pieces.first
        self._shift = pieces.shift
        self._floors = np.append(pieces.floors[:count], -np.inf)  # the last entry serves all distances beyond the limit
        self.best_floor = float(self._floors.max())
        self._running_floors = np.minimum.accumulate(self._floors)
        # The highest score of each piece and of all farther ones. It is negated, because searchsorted needs it to rise.
        self._minus_ceilings = -np.maximum.accumulate(pieces.ceilings[:count][::-1])[::-1]
        self.ceiling = -float(self._minus_ceilings[0])
        # Entry n is the reach if only the first n pieces can attain a score.
        self._reaches = np.concatenate([[-1], pieces.starts[1:count], [np.inf]])

    def _piece_of(self, squares: np.ndarray) -> np.ndarray:
        return (np.abs(squares, dtype=np.float64).view(np.int64) >> self._shift) - self._first

    def floor_at(self, squares: np.ndarray) -> np.ndarray:
        return self._floors.take(self._piece_of(squares), mode="clip")

    def floor_within(self, squares: np.ndarray) -> np.ndarray:
        return self._running_floors.take(self._piece_of(squares), mode="clip")

    def reach(self, scores: np.ndarray) -> np.ndarray:
        return self._reaches.take(self._minus_ceilings.searchsorted(-scores, "right"))


class _Pieces(NamedTuple):
    """Lower and upper bounds on a formula, for ranges of squared distances that begin at ``starts``.

    Piece i holds the squared distances whose bits as a float64, shifted right by ``shift``, are ``first + i``. Piece 0
    also holds all smaller ones.
    """

    first: int
    shift: int
    starts: np.ndarray
    floors: np.ndarray
    ceilings: np.ndarray


@lru_cache(maxsize=2)
@np.errstate(all="ignore")
def _pieces(node: Node, head: int, top: int, rounding: DistanceRounding) -> _Pieces:
    """Bound a formula up to the squared distance ``2**top``. A piece that may give NaN has no bounds.

    The pieces begin at the smallest normal number. One distant point, such as a fill value, may set ``top``, so that
    says nothing about the distances at which the formula falls.
    """
    exponent_bias = 1023  # the bias of the exponent of float64
    bits = PIECE_BITS[rounding.dtype]
    shift = np.finfo(np.float64).nmant - bits  # leaves the exponent and the first bits of the mantissa
    first = (np.finfo(rounding.dtype).minexp + exponent_bias) << bits
    last = min(top + exponent_bias, 2 * exponent_bias + 1) << bits
    edges = (np.arange(first, last + 1) << shift).view(np.float64)
    edges[0] = 0
    floors = np.empty(last - first)
    ceilings = np.empty(last - first)
    for some in Range(0, last - first).split(PIECES_AT_ONCE):
        squares = Enclosure(rounding.lowered(edges[some.slice]), rounding.raised(edges[1:][some.slice]))
        variables = {SQUARE: squares, "head": Enclosure(np.float64(head), np.float64(head))}
        # Round once more, because the kernel may add a bias to the score.
        scores = rounded_outward(enclose(node, variables, rounding.dtype), rounding.dtype)
        floors[some.slice] = np.where(scores.may_be_nan, -np.inf, scores.low)
        ceilings[some.slice] = np.where(scores.may_be_nan, np.inf, scores.high)
    return _Pieces(first, shift, edges[:-1], floors, ceilings)


def decay_of(score: Distance, head: int, limit: float, rounding: DistanceRounding) -> Decay:
    """Return the bounds of ``score`` in a query ``head``, whose squared distances are at most ``limit``."""
    if score.formula is None:
        return BuiltInDecay(rounding, takes_root=score.kind == "laplacian")
    return FormulaDecay(score.formula, score.first_head + head, limit, rounding)


@np.errstate(all="ignore")
def nan_has_no_weight(score: Distance, heads: int) -> bool:
    """Whether a distance of NaN has the score NaN or -inf. The number of such keys then changes no sum."""
    scores, _ = evaluate(score.node, {SQUARE: np.nan, "head": score.first_head + np.arange(heads)}, {})
    return not (scores > -np.inf).any()
