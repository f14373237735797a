"""Which keys matter to a reduction, and what the first pass over the inputs has decided."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ..scoring.masking.base import Mask
from .findings import Findings
from .order import Order

WINDOW, STORED, SORTED = "window", "stored", "sorted"
# It rises whenever the same parameters give another mask, because unfinished jobs must keep theirs.
VERSION = 2


class Relevance(NamedTuple):
    """Keys may be left out if their weights add up to less than ``2**-bits`` of the ``rank``-th largest of the row.

    ``bits`` are those for float32 and for float64. Without any, it is enough that each weight is smaller.
    """

    bits: tuple[int, int] | None
    rank: int = 1

    def score_gap(self, dtype: str, terms: float) -> int:
        """Return how much lower a score must be, if the weights left out add up to ``terms`` times the largest.

        >>> WEIGHTS.score_gap("float32", 2**20), NORMALIZER.score_gap("float64", 2**20)
        (84, 52)
        """
        return 0 if self.bits is None else math.ceil(self.bits[dtype == "float64"] * math.log(2) + math.log(terms))


# Kernels count smaller weights as 0.
WEIGHTS = Relevance((100, 960))
# Less does not change the rounded sum of the weights.
NORMALIZER = Relevance((25, 54))


@dataclass(frozen=True, slots=True)
class Verdict:
    """The mask of the ``live`` pairs, and how it came from the one that the caller has ``asked`` for.

    ``parameters`` make the same mask again: the reach of each window, or the rows that share a search for points and
    any probes. The ``checksum`` of the ``findings`` of that search shows whether they did. ``held_bytes`` is the memory
    of the mask, and of any ``order`` with its sorted inputs. In that order, the caller's mask shows the ``visible``
    pairs, and the points have the ``points_checksum``.
    """

    method: str
    parameters: tuple[int, ...]
    asked: Mask
    live: Mask = field(hash=False)
    checksum: int = 0
    held_bytes: int = 0
    order: Order | None = field(default=None, compare=False)
    visible: Mask | None = field(default=None, compare=False)
    findings: Findings | None = field(default=None, compare=False)
    points_checksum: int = 0
    version: int = VERSION

    def to_dict(self) -> dict[str, Any]:
        """Return what the record of a job stores."""
        stored = {"method": self.method, "parameters": list(self.parameters), "checksum": self.checksum}
        if self.version > 1:
            stored |= {"points": self.points_checksum, "version": self.version}
        return stored

    def __str__(self) -> str:
        if self.method == WINDOW:
            return "keys outside of a proved window"
        return f"distant keys, with the points {'sorted in space' if self.method == SORTED else 'in stored order'}"
