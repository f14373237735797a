"""The queries or the keys of one head as a search sees them, in stored order or sorted in space."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ..errors import NoSkipping
from ..inputs.file_arrays import Array, Vector
from ..inputs.reading import HAS_INFINITE_VALUE, IS_SPECIAL, Head, Resources, Side
from ..inputs.visibility import Shown

# The kinds of tokens:
#   ORDINARY   has bounds on its scores with all other ordinary tokens
#   SPECIAL    has no bounds, so all its visible pairs are computed; it equals the flag IS_SPECIAL
#   UNDEFINED  a query with a NaN coordinate, whose result the special keys alone determine
#   HIDDEN     is in no visible pair
ORDINARY, SPECIAL, UNDEFINED, HIDDEN = range(4)
KINDS = 4


class Tokens(NamedTuple):
    """The ``points`` (n, D) and the ``kinds`` of some tokens."""

    points: np.ndarray
    kinds: np.ndarray


class Cloud(Protocol):
    """The queries or the keys of one head. ``tokens`` counts them. Any ``weights`` of keys add to their scores.

    If the score has a table of these tokens, ``classes`` has the class of each.
    """

    @property
    def tokens(self) -> int: ...

    @property
    def weights(self) -> Array | None: ...

    @property
    def classes(self) -> Array | None: ...

    def read(self, tokens: Range) -> Tokens: ...


@dataclass(frozen=True)
class StoredCloud:
    """The tokens of a ``head`` in stored order. Each ``read`` reads the inputs."""

    side: Side
    head: Head
    resources: Resources
    shown: Shown
    weights: np.ndarray | None = None

    @property
    def tokens(self) -> int:
        return self.side.tokens

    @lazy_attribute
    def classes(self) -> Array | None:
        return self.side.listed_classes()

    def read(self, tokens: Range) -> Tokens:
        points, _, flags = self.side.read(self.head, tokens, self.resources)
        if self.weights is not None:
            flags |= ~(self.weights[tokens.slice] < np.inf)  # +inf or NaN sets IS_SPECIAL, the lowest bit
        return Tokens(points, kinds_of(flags, self.shown.within(tokens)))


@dataclass(frozen=True)
class SortedCloud:
    """Sorted points, which are read as ``dtype``."""

    points: Array
    dtype: str
    kinds: Vector
    weights: Array | None = None
    classes: Array | None = None

    @property
    def tokens(self) -> int:
        return len(self.kinds)

    def read(self, tokens: Range) -> Tokens:
        return Tokens(self.points[tokens.slice].astype(self.dtype, copy=False), self.kinds[tokens.slice])


def classes_at(classes: Array | None, places: np.ndarray) -> np.ndarray | None:
    """Return the ``classes`` of some tokens or nodes, if they have any. Places beyond the end get the last."""
    return None if classes is None else classes.take(places, mode="clip")


def kinds_of(flags: np.ndarray, shown: np.ndarray) -> np.ndarray:
    """Return the kinds of tokens with these ``flags``. Raises NoSkipping if a visible one has an infinite value."""
    kinds = (flags & IS_SPECIAL).astype(np.uint8)
    kinds[~shown] = HIDDEN
    if (flags[kinds == SPECIAL] & HAS_INFINITE_VALUE).any():
        # With a negligible weight it gives infinity or NaN, depending on the running maximum.
        remedy = "Hide the keys with infinities in v by a mask"
        raise NoSkipping("a value is infinite, so the result depends on all keys and on their order", remedy)
    return kinds
