"""How scores fall with the squared distance: bounds that allow for the rounding of a kernel and of a search."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import lru_cache
from typing import ClassVar, NamedTuple

import numpy as np

from ...scoring.expressions.enclosure import Enclosure, enclose, rounded_outward
from ...scoring.expressions.formula import SQUARE, evaluate
from ...scoring.expressions.tree import FUNCTIONS, PREDICATES, Node, variables_of
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...system.arithmetic import round_up
from ...system.caches import lazy_attribute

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
    """Bounds on the score of one head as a function of the squared distance, without a bias.

    A *floor* is a lower bound on a score, and a *ceiling* is an upper bound. The floor at a distance of NaN is -inf.

    ``BuiltInDecay`` and ``FormulaDecay`` hold for all tokens. A ``TableDecay`` holds only for the classes that were
    passed to ``between``; see ``token_tables.py``.
    """

    # Whether a nearer key never has a lower score.
    is_monotonic: ClassVar[bool]

    def between(self, queries: np.ndarray | None, keys: np.ndarray | None) -> Decay:
        """Return the bounds for tokens of these classes. None stands for the typical class, or for the only one."""
        return self

    @property
    @abstractmethod
    def best_floor(self) -> np.ndarray | float:
        """The largest floor at any distance."""

    @property
    @abstractmethod
    def ceiling(self) -> float:
        """An upper bound on the scores of ordinary tokens, and on all floors."""

    @abstractmethod
    def floor_at(self, squares: np.ndarray) -> np.ndarray:
        """Return lower bounds on the scores at these squared distances."""

    @abstractmethod
    def floor_within(self, squares: np.ndarray) -> np.ndarray:
        """Return lower bounds on the scores at these and all smaller squared distances."""

    def floor_within_from(self, squares: np.ndarray) -> np.ndarray:
        """Like ``floor_within``, but also for all ordinary keys of higher classes."""
        return self.floor_within(squares)

    @abstractmethod
    def reach(self, scores: np.ndarray) -> np.ndarray:
        """Return the squared distances beyond which all scores are lower than ``scores``.

        A result is negative if the scores at all distances are lower.
        """

    def is_below(self, squares: np.ndarray, scores: np.ndarray) -> np.ndarray:
        """Return where the scores at these and all larger squared distances are lower than ``scores``."""
        return squares > self.reach(scores)

    def merit(self, squares: np.ndarray, weights: np.ndarray | None) -> np.ndarray:
        """Rank groups of keys by their squared distances and their largest ``weights``. Higher is better."""
        return -squares if weights is None else self.floor_at(squares) + weights


class BuiltInDecay(Decay):
    """Minus the squared distance, or minus its root if ``takes_root``."""

    is_monotonic = True
    ceiling = 0.0

    def __init__(self, rounding: DistanceRounding, *, takes_root: bool) -> None:
        self._rounding = rounding
        self._takes_root = takes_root

    @property
    def best_floor(self) -> float:
        return float(self.floor_at(np.zeros(1))[0])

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
        self._running_floors = np.minimum.accumulate(self._floors)
        # The highest score of each piece and of all farther ones. It is negated, because searchsorted needs it to rise.
        self._minus_ceilings = -np.maximum.accumulate(pieces.ceilings[:count][::-1])[::-1]
        # Entry n is the reach if only the first n pieces can attain a score.
        self._reaches = np.concatenate([[-1], pieces.starts[1:count], [np.inf]])

    @lazy_attribute
    def best_floor(self) -> float:
        return float(self._floors.max())

    @property
    def ceiling(self) -> float:
        return -float(self._minus_ceilings[0])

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
    """Bound a formula up to the squared distance ``2**top``.

    The pieces cover everything from the smallest normal number on. A single distant point, such as a fill value, may
    set ``top``, so the formula may fall at far smaller distances.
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
        floors[some.slice], ceilings[some.slice] = score_bounds(node, variables, rounding.dtype)
    return _Pieces(first, shift, edges[:-1], floors, ceilings)


def score_bounds(node: Node, variables: Mapping[str, Enclosure], dtype: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the floors and the ceilings of a formula. Where it may give NaN, it has no bounds."""
    # Round once more, because the kernel may add a bias to the score.
    scores = rounded_outward(enclose(node, variables, dtype), dtype)
    return np.where(scores.may_be_nan, -np.inf, scores.low), np.where(scores.may_be_nan, np.inf, scores.high)


def decay_of(score: Distance, head: int, limit: float, rounding: DistanceRounding) -> Decay:
    """Return the bounds of ``score`` in a query ``head``, whose squared distances are at most ``limit``."""
    if score.formula is None:
        return BuiltInDecay(rounding, takes_root=score.kind == "laplacian")
    return FormulaDecay(score.formula, score.first_head + head, limit, rounding)


@np.errstate(all="ignore")
def nan_has_no_weight(score: Distance, heads: int) -> bool:
    """Whether a distance of NaN gives the score NaN or -inf. If so, one such pair has the same effect as many."""
    if variables_of(score.node) & {"query", "key"}:
        at_nan = _value_at_nan(score.node)
        return at_nan is not None and not at_nan > -np.inf
    scores, _ = evaluate(score.node, {SQUARE: np.nan, "head": score.first_head + np.arange(heads)}, {})
    return not (scores > -np.inf).any()


def _value_at_nan(node: Node) -> float | None:
    """Return the value of a formula at a distance of NaN; None if it may depend on a table or on the head."""
    if not isinstance(node, tuple):
        return node if isinstance(node, float) else {SQUARE: np.nan}.get(node)
    name, *arguments = node
    if name == "table":
        return None
    operands = [_value_at_nan(argument) for argument in arguments]
    if name == "where":
        condition, if_true, if_false = operands
        if condition is None:
            return None
        return if_true if condition else if_false
    if any(operand is not None and math.isnan(operand) for operand in operands):
        return 0.0 if name in PREDICATES else np.nan  # only comparisons take numbers, and they are false
    return None if None in operands else float(FUNCTIONS[name](*operands))
