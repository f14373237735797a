"""Turns the findings of a search into masks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from ..scoring.masking import algebra
from ..scoring.masking.base import ANY, Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, Window
from ..scoring.masking.patterns import Outline, of_intervals, runs_of
from .arrangement import QUERY_KINDS, Arrangement
from .clouds import HIDDEN
from .reading import Head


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


def sorted_intervals(queries: Arrangement, keys: Arrangement, hides_own: Callable[[Head], bool]) -> Mask:
    """Return the caller's mask in sorted order, where each group of tokens is all hidden or all shown."""
    batch, heads, _ = queries.order.shape
    _, key_heads, key_tokens = keys.order.shape

    def of_head(entry: int, head: int) -> Mask:
        sizes = queries.group_sizes[entry, head]
        visible_keys = keys.visible_keys((entry, head * key_heads // heads))
        is_shown = QUERY_KINDS[sizes > 0] != HIDDEN
        mask: Mask = Full()
        if visible_keys < key_tokens or not is_shown.all():
            # A group of shown queries sees one interval, the visible keys. A hidden group sees none.
            starts = (np.cumsum(sizes) - sizes)[sizes > 0]
            low = np.zeros(len(starts), np.int64)
            mask = of_intervals(starts, is_shown.astype(np.int64), low, low + visible_keys, (ANY, ANY))
        if hides_own((entry, head)):
            mask &= algebra.inverted(Window(0, 0)).intervals
        return mask

    return head_masks([[of_head(entry, head) for head in range(heads)] for entry in range(batch)])
