"""Lists the inputs that a sort moves, and which of them share an order."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...storage import TokenSource
from ...system.caches import lazy_attribute
from ..bounds.token_tables import with_tokens
from ..inputs.reading import Side, identity
from ..inputs.visibility import Visibility
from ..segments.token_segments import Segments
from .restoring import Order, Scores

# An order numbers its tokens in int32.
MAX_TOKENS = 2**31 - 1
# The entry of a table that a strip gathers takes at most this much.
ENTRY_BYTES = 8


class Copy(NamedTuple):
    """A ``source`` to sort, whether it takes the order of the keys, and the ``names`` of the inputs that share it."""

    source: TokenSource
    like_keys: bool
    names: list[str]

    @property
    def name(self) -> str:
        return " and ".join(self.names)

    @property
    def is_points(self) -> bool:
        return bool({"q", "k"} & set(self.names))

    @property
    def size_bytes(self) -> int:
        return math.prod(self.source.shape) * self.source.dtype.itemsize


@dataclass(frozen=True)
class SortInputs:
    """The queries and keys to sort, with their mask and weights, and the ``segments`` by which they are sorted."""

    queries: Side
    keys: Side
    visibility: Visibility
    segments: Segments | None

    @property
    def is_square(self) -> bool:
        """Whether the queries are the keys, and share their order."""
        if self.segments is not None and not self.segments.allow_one_order:
            return False
        return identity(self.queries.points) == identity(self.keys.points)

    @property
    def heads_share_order(self) -> bool:
        """Whether several heads need one order, because they share the tables of the score."""
        return self.keys.tables is not None and len(self.queries.heads) > 1

    @property
    def sides(self) -> tuple[Side, ...]:
        """The sides that have an order of their own."""
        return (self.keys,) if self.is_square else (self.queries, self.keys)

    @property
    def needs_booleans(self) -> bool:
        """Whether heads that share an order may see different keys. If not, the order alone separates hidden keys."""
        if self.heads_share_order:
            return self.visibility.differs_by("head") or self.visibility.differs_by("batch")
        return self.queries.points.shape[1] > self.keys.points.shape[1] and self.visibility.differs_by("head")

    @lazy_attribute
    def copies(self) -> list[Copy]:
        copies: dict[object, Copy] = {}
        for side, like_keys in ((self.queries, self.is_square), (self.keys, True)):
            for name, source in side.sources.items():
                copies.setdefault((like_keys, identity(source)), Copy(source, like_keys, [])).names.append(name)
        return list(copies.values())

    @property
    def weight_bytes(self) -> int:
        """The size of the bias and the boolean of one key."""
        bias_bytes = 0 if self.visibility.bias is None else np.dtype(self.keys.dtype).itemsize
        return bias_bytes + self.needs_booleans

    @property
    def key_bytes(self) -> int:
        """The size of a key as a kernel takes it, with its values, its weights, and an entry of each table."""
        elements = sum(source.shape[3] for source in self.keys.sources.values())
        entry_bytes = 0 if self.keys.tables is None else ENTRY_BYTES * len(self.keys.tables.tables)
        return elements * np.dtype(self.keys.dtype).itemsize + self.weight_bytes + entry_bytes

    def scores_in(self, order: Order) -> Scores | None:
        """Return the score in both orders, if it has tables of the tokens. All heads then share one ``order``."""
        if self.keys.tables is None:
            return None
        asked = self.keys.tables.score
        keys = order.keys[0, 0]
        queries = keys if order.queries is order.keys else order.queries[0, 0]
        return Scores(asked, with_tokens(asked, queries, keys))
