"""Turns the findings of a search into masks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...scoring.expressions.tree import Node
from ...scoring.masking import algebra, segment_ids
from ...scoring.masking.base import ANY, Mask
from ...scoring.masking.intervals import Full, Window
from ...scoring.masking.patterns import Outline, of_intervals, runs_of
from ..inputs.reading import Head
from ..segments.token_segments import Segments
from ..sort.clouds import HIDDEN
from ..sort.sorter import QUERY_KINDS, Arrangement
from .key_runs import Runs


def near_mask(runs: Sequence[Runs], visible: Mask, heads: int) -> Mask:
    """Return the ``visible`` pairs among the ``runs`` of each batch entry and each of its ``heads``."""

    def of_head(entry: int, head: int) -> Outline:
        rows, low, high = (np.asarray(numbers[:], np.int64) for numbers in runs[entry * heads + head])
        first_runs, leaf_starts = runs_of(rows)
        runs_per_leaf = np.diff(first_runs, append=len(rows))
        near = of_intervals(leaf_starts, runs_per_leaf, low, high, (ANY, ANY))
        return algebra.combined("and", near, visible.of(entry, head))

    mask, is_exact = algebra.per_head(of_head, len(runs) // heads, heads)
    assert is_exact, "the visible pairs have few layers"
    return mask


class ShownRows(NamedTuple):
    """In a sorted head, the rows from ``starts[i]`` on see the keys from ``low[i]`` up to ``high[i]``.

    If it ``hides_own``, no row sees its own key.
    """

    starts: np.ndarray
    low: np.ndarray
    high: np.ndarray
    hides_own: bool

    @classmethod
    def of(
        cls, queries: Arrangement, keys: Arrangement, segments: Segments | None, head: Head, *, hides_own: bool
    ) -> ShownRows:
        """Return the caller's mask of a ``head``, where each group of tokens is all hidden or all shown."""
        entry, number = head
        sizes = queries.group_sizes[head]
        key_head = entry, number * keys.order.shape[1] // queries.order.shape[1]
        slots, groups = np.nonzero(sizes)
        # A group of shown queries sees one interval: the visible keys, or those of its segment.
        low = np.zeros(len(slots), np.int64)
        high = low + keys.visible_keys(key_head)
        if segments is not None and segments.are_separate:
            borders = keys.slot_borders(key_head)
            low = borders[slots % segments.count]
            high = borders[slots % segments.count + 1]
        starts = sizes[slots, groups].cumsum() - sizes[slots, groups]
        return cls(starts, low, np.where(QUERY_KINDS[groups] == HIDDEN, low, high), hides_own)

    def merged(self) -> ShownRows:
        """Return the same, with neighbouring groups joined if they see the same keys."""
        is_new = (np.diff(self.low, prepend=-1) != 0) | (np.diff(self.high, prepend=-1) != 0)
        return ShownRows(self.starts[is_new], self.low[is_new], self.high[is_new], self.hides_own)

    def mask(self, key_tokens: int) -> Mask:
        mask: Mask = Full()
        if (self.high - self.low < key_tokens).any():
            has_keys = self.low < self.high
            mask = of_intervals(
                self.starts, has_keys.astype(np.int64), self.low[has_keys], self.high[has_keys], (ANY, ANY)
            )
        if self.hides_own:
            mask &= algebra.inverted(Window(0, 0)).intervals
        return mask


def other_segments(segments: Segments, queries: Arrangement, keys: Arrangement) -> Node:
    """Return the condition that a sorted query and a sorted key lie in different ``segments``."""
    batch, heads, _ = queries.order.shape
    query_ids = np.stack([segments.of_tokens("query", entry)[:][queries.order[entry]] for entry in range(batch)])
    key_ids = np.stack([segments.of_tokens("key", entry)[:][keys.order[entry]] for entry in range(batch)])
    if key_ids.shape[1] > 1:  # a condition knows only the head of the query
        key_ids = key_ids.repeat(heads // key_ids.shape[1], axis=1)
    return "not", segment_ids.Segments.of_arrays(query_ids, key_ids).tree
