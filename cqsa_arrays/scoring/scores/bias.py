"""Biases that depend on the distance of a key from its query: linear ones (ALiBi) and tables (T5, Swin)."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...system.errors import ArgumentError
from ...system.untraced import untraced
from ..ranges import Range
from ..recipes import Rebuildable, keeps_labels, pickles_attachments

Floats = NDArray[np.float64]
# The largest gap between the tables of two biases that are added: their sum needs an entry for each distance in it.
_MAX_GAP = 1 << 16


@pickles_attachments
@dataclass(frozen=True, slots=True, eq=False)
class DistanceBias(Rebuildable):
    """A bias that depends on the position of the key relative to the query, returned by `alibi` and `relative_bias`.

    Use ``+`` to add it to another such bias or to one array, and pass the sum as the ``bias`` argument.
    """

    # Each row of ``numbers`` (heads, 2 + n) holds two slopes and a table of the biases from distance ``first`` on. The
    # distance of key j from query i is j - i. Beyond both ends of the table, the bias continues in a straight line:
    # each further token adds the first slope before the table, and the second after it. One row applies to all heads.
    numbers: Floats
    first: int = 0
    # Array libraries then leave ``array + bias`` to the bias.
    __array_ufunc__ = None
    __array_priority__ = __pandas_priority__ = 10_000

    def __post_init__(self) -> None:
        self.numbers.setflags(write=False)

    @property
    def slopes(self) -> Floats:
        """What each token adds before the table and after it, (heads, 2)."""
        return self.numbers[:, :2]

    @property
    def table(self) -> Floats:
        """The biases from distance ``first`` on, (heads, n)."""
        return self.numbers[:, 2:]

    @property
    def heads(self) -> int:
        """Number of heads with a bias of their own; 1 if all have the same."""
        return len(self.numbers)

    @property
    def last(self) -> int:
        """The distance of the last entry of the table."""
        return self.first + self.table.shape[1] - 1

    def at(self, distances: NDArray[np.int64]) -> Floats:
        """Return the biases of ``distances``, (heads, *distances.shape)."""
        tokens_before = np.maximum(self.first - distances, 0)
        tokens_after = np.maximum(distances - self.last, 0)
        nearest_entry = self.table[:, np.clip(distances - self.first, 0, self.table.shape[1] - 1)]
        slope_before, slope_after = self.slopes.T.reshape(2, -1, *[1] * distances.ndim)
        return nearest_entry + slope_before * tokens_before + slope_after * tokens_after

    def of(self, heads: Range) -> DistanceBias:
        """Return the bias of some heads, which are then counted from 0."""
        if self.heads == 1:
            return self
        return DistanceBias(self.numbers[heads.slice], self.first)

    def shifted(self, rows: int) -> DistanceBias:
        """Return the bias of the queries from row ``rows`` on, which are then counted from 0."""
        return DistanceBias(self.numbers, self.first + rows)

    def transposed(self) -> DistanceBias:
        """Return the bias with queries and keys exchanged."""
        return DistanceBias(np.hstack([self.slopes[:, ::-1], self.table[:, ::-1]]), -self.last)

    @untraced
    def __add__(self, other: Any) -> Any:
        """Return the sum with another bias by distance, or with an array. Raises ArgumentError if they do not fit."""
        if not isinstance(other, DistanceBias):
            return other + self if isinstance(other, BiasSum) else BiasSum(self, other)
        return self._plus(other)

    @keeps_labels()
    def _plus(self, other: DistanceBias) -> DistanceBias:
        if len({self.heads, other.heads} - {1}) > 1:
            found = f"biases for {self.heads} and {other.heads} heads"
            sentence = f"biases for {self.heads} and {other.heads} heads cannot be added"
            remedy = "Make both for the heads of q."
            raise ArgumentError("bias", found, "biases for the same heads", remedy, sentence=sentence)
        gap = max(self.first - other.last, other.first - self.last)
        if gap > _MAX_GAP:
            sentence = f"biases whose offsets are {gap} apart cannot be added, because the limit is {_MAX_GAP}"
            remedy = "Write one of them into a score function."
            raise ArgumentError("bias", f"offsets {gap} apart", f"at most {_MAX_GAP}", remedy, sentence=sentence)
        first = min(self.first, other.first)
        distances = np.arange(first, max(self.last, other.last) + 1)
        return DistanceBias(np.hstack([self.slopes + other.slopes, self.at(distances) + other.at(distances)]), first)

    __radd__ = __add__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DistanceBias) and self.to_dict() == other.to_dict()

    def __hash__(self) -> int:
        return hash((self.first, (self.numbers + 0.0).tobytes()))  # + 0.0 turns -0 into 0

    def __str__(self) -> str:
        return "ALiBi" if self.table.shape[1] == 1 else f"relative positions from {self.first} to {self.last}"

    def to_dict(self) -> dict[str, Any]:
        """Return JSON-compatible values, which ``from_dict`` reads."""
        return {"first": self.first, "table": self.table.tolist(), "slopes": self.slopes.tolist()}

    @classmethod
    def from_dict(cls, stored: object) -> DistanceBias:
        """Return the bias that ``to_dict`` described. Raises ValueError for anything else."""
        match stored:
            case {"first": int() as first, "table": [[_, *_], *_] as rows, "slopes": [[_, _], *_] as ends} if (
                isinstance(stored, Mapping) and len(stored) == 3
            ):
                table, slopes = _numbers(rows), _numbers(ends)
                if table is not None and slopes is not None and slopes.shape == (len(table), 2):
                    return cls(np.hstack([slopes, table]), first)
        raise ValueError(f"not a bias: {str(stored)[:200]}")


@dataclass(frozen=True, slots=True, eq=False)
class BiasSum:
    """A bias by distance plus a user's array, which a call opens as an input."""

    by_distance: DistanceBias
    array: Any

    @untraced
    def __add__(self, other: Any) -> BiasSum:
        if not isinstance(other, DistanceBias):
            sentence = "a sum of biases may contain only one array"
            remedy = "Add the arrays first, as in bias + (one + other)."
            raise ArgumentError("bias", "two arrays", "at most one", remedy, sentence=sentence)
        return BiasSum(self.by_distance + other, self.array)


def _numbers(rows: list[Any]) -> Floats | None:
    """Return ``rows``, from a record, as an array; None unless they are equally long lists of finite floats."""
    if not all(isinstance(row, list) and len(row) == len(rows[0]) for row in rows):
        return None
    finite = all(type(x) is float and math.isfinite(x) for row in rows for x in row)
    return np.array(rows) if finite else None
