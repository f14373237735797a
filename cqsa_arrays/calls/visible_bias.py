"""The largest entry of the bias that a query sees through the mask, for a sample of the queries."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from ..engine import Inputs
from ..scoring.attention import Attention
from ..scoring.definitions import key_intervals, meets_condition
from ..scoring.ranges import Range
from ..storage.sources.converted import as_given
from ..storage.sources.pair_arrays import PairArray

SAMPLED_QUERIES = 256
# The keys that are looked at together.
BLOCK_KEYS = 1 << 16


def visible_tops(attention: Attention, inputs: Inputs, *, enough: float) -> Iterator[float]:
    """Yield that entry for evenly spaced queries, of one head after the other. It is -inf for a query without keys.

    The search in a row ends with an entry that is large ``enough``.
    """
    batch_count, head_count, query_count, _ = inputs.q.shape
    if 0 in (batch_count, head_count, query_count):
        return
    rows = np.linspace(0, query_count - 1, SAMPLED_QUERIES).astype(np.int64)
    for number, row in enumerate(rows.tolist()):
        batch, head = divmod(number % (batch_count * head_count), head_count)
        top = -math.inf
        for entries in _visible_entries(attention, inputs, batch, head, row):
            top = float(np.fmax.reduce(entries, initial=top))
            if top >= enough:
                break
        yield top


def _visible_entries(attention: Attention, inputs: Inputs, batch: int, head: int, row: int) -> Iterator[np.ndarray]:
    """Yield the bias of the keys that one query sees, a block at a time."""
    heads = Range(head, head + 1)
    rows = np.array([row])
    masks = [PairArray(mask) for mask in inputs.masks]
    bias = None if inputs.bias is None else PairArray(as_given(inputs.bias))
    intervals = key_intervals(attention.mask, batch, head, rows)[..., 0]
    for start, stop in intervals.clip(0, inputs.k.shape[2]).T.tolist():
        for first in range(start, stop, BLOCK_KEYS):
            keys = np.arange(first, min(first + BLOCK_KEYS, stop))
            entries = np.zeros((1, len(keys)))
            if bias is not None:
                entries += bias.read(batch, heads, rows, keys)[0]
            if attention.bias is not None:
                entries += attention.bias.of(heads).at(keys - row)
            arrays = [mask.read(batch, heads, rows, keys)[0] for mask in masks]
            yield np.where(meets_condition(attention.mask, batch, head, rows, keys, arrays), entries, -np.inf)[0]
