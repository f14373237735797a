"""Turns the findings of a search into masks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from ..scoring.expressions.tree import Node
from ..scoring.masking import algebra, segment_ids
from ..scoring.masking.base import ANY, Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, Window
from ..scoring.masking.patterns import Outline, of_intervals, runs_of
from .arrangement import QUERY_KINDS, Arrangement
from .clouds import HIDDEN
from .reading import Head
from .segments import Segments


def near_mask(runs: Sequence[np.ndarray], visible: Mask, heads: int) -> Mask:
    """Return the ``visible`` pairs among the ``runs`` of each batch entry and each of its ``heads``."""

    def of_head(entry: int, head: int) -> Outline:
        rows, low, high = runs[entry * heads + head]
        first_runs, leaf_starts = runs_of(rows)
        runs_per_leaf = np.diff(first_runs, append=len(rows))
        near = of_intervals(leaf_starts, runs_per_leaf, low, high, (ANY, ANY))
        return algebra.combined("and", near, visible.of(entry, head))

    mask, is_exact = algebra.per_head(of_head, len(runs) // heads, heads)
    assert is_exact, "the visible pairs have few layers"
    return mask


def sorted_intervals(
    queries: Arrangement, keys: Arrangement, segments: Segments | None, hides_own: Callable[[Head], bool]
) -> Mask:
    """Return the caller's mask in sorted order, where each group of tokens is all hidden or all shown."""
    batch, heads, _ = queries.order.shape
    _, key_heads, key_tokens = keys.order.shape

    def of_head(entry: int, head: int) -> Mask:
        sizes = queries.group_sizes[entry, head]
        key_head = entry, head * key_heads // heads
        slots, groups = np.nonzero(sizes)
        # A group of shown queries sees one interval: the visible keys, or those of its segment. Others see none.
        low = np.zeros(len(slots), np.int64)
        high = low + keys.visible_keys(key_head)
        if segments is not None and segments.are_separate:
            borders = keys.slot_borders(key_head)
            low = borders[slots % segments.count]
            high = borders[slots % segments.count + 1]
        is_shown = QUERY_KINDS[groups] != HIDDEN
        mask: Mask = Full()
        if (high - low < key_tokens).any() or not is_shown.all():
            starts = sizes[slots, groups].cumsum() - sizes[slots, groups]
            mask = of_intervals(starts, is_shown.astype(np.int64), low[is_shown], high[is_shown], (ANY, ANY))
        if hides_own((entry, head)):
            mask &= algebra.inverted(Window(0, 0)).intervals
        return mask

    return head_masks([[of_head(entry, head) for head in range(heads)] for entry in range(batch)])


def other_segments(segments: Segments, queries: Arrangement, keys: Arrangement) -> Node:
    """Return the condition that a sorted query and a sorted key lie in different ``segments``."""
    batch, heads, _ = queries.order.shape
    query_ids = np.stack([segments.of_tokens("query", entry)[:][queries.order[entry]] for entry in range(batch)])
    key_ids = np.stack([segments.of_tokens("key", entry)[:][keys.order[entry]] for entry in range(batch)])
    if key_ids.shape[1] > 1:  # a condition knows only the head of the query
        key_ids = key_ids.repeat(heads // key_ids.shape[1], axis=1)
    return "not", segment_ids.Segments.of_arrays(query_ids, key_ids).tree
