"""Compares the points of heads. Equal points can share one order."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from .mask_pieces import each_advancing
from .reading import Head, Resources, Side, read_block
from .visibility import Visibility


def have_same_points(side: Side, head: Head, other_side: Side, other_head: Head, resources: Resources) -> bool:
    """Whether two heads with equally many tokens have the same points. It stops at the first slice that differs."""
    for tokens in each_advancing(side.tokens, resources, max(1, resources.slice_bytes // side.point_bytes)):
        points = read_block(side.points, head, tokens, side.dtype)
        other_points = read_block(other_side.points, other_head, tokens, side.dtype)
        if not np.array_equal(points, other_points, equal_nan=True):
            return False
    return True


def heads_agree(sides: Sequence[Side], visibility: Visibility, resources: Resources) -> bool:
    """Whether all heads of each of the ``sides`` have the same points. The first side's must show the same queries."""
    first, *others = sides[0].heads
    if visibility.differs_by("batch") or visibility.differs_by("head"):
        shown = visibility.shown_queries(first)
        for other in map(visibility.shown_queries, others):
            blocks = each_advancing(visibility.lengths["query"], resources)
            if not all(np.array_equal(shown.within(some), other.within(some)) for some in blocks):
                return False
    return all(have_same_points(side, first, side, head, resources) for side in sides for head in side.heads[1:])
