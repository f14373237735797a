"""Turns the findings of a search into masks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from ..scoring.masking import algebra
from ..scoring.masking.base import ANY, Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, Window
from ..scoring.masking.patterns import of_intervals, runs_of
from .arrangement import QUERY_KINDS, Arrangement
from .clouds import HIDDEN
from .reading import Head


def near_mask(runs: Sequence[np.ndarray], visible: Mask, heads: int) -> Mask:
    """Return the ``visible`` pairs among the ``runs`` of each batch entry and each of its ``heads``."""
    masks = []
    for number, (rows, low, high) in enumerate(runs):
        entry, head = divmod(number, heads)
        first_runs, leaf_starts = runs_of(rows)
        runs_per_leaf = np.diff(first_runs, append=len(rows))
        near = of_intervals(leaf_starts, runs_per_leaf, low, high, (ANY, ANY))
        mask, is_exact = algebra.combined("and", near, visible.of(entry, head))
        assert is_exact, "the visible pairs have few layers"
        masks.append(mask)
    return _of_heads(masks, heads)


def sorted_intervals(queries: Arrangement, keys: Arrangement, hides_own: Callable[[Head], bool]) -> Mask:
    """Return the caller's mask in sorted order, where each group of tokens is all hidden or all shown."""
    batch, heads, _ = queries.order.shape
    _, key_heads, key_tokens = keys.order.shape
    masks = []
    for entry, head in np.ndindex(batch, heads):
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
        masks.append(mask)
    return _of_heads(masks, heads)


def _of_heads(masks: Sequence[Mask], heads: int) -> Mask:
    """Return one mask from a flat list that has ``heads`` masks for each batch entry."""
    return head_masks([masks[first : first + heads] for first in range(0, len(masks), heads)])
