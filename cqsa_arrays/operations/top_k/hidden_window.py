"""Compiled code that hides a window of the caller's indices among sorted points; see ``hidden_windows.py``.

It runs only where keys would become candidates or set a limit, so most blocks cost nothing more.
"""

from __future__ import annotations

import numpy as np

from ...kernels.cpu.codegen.emitter import Emitter
from ...kernels.cpu.codegen.records import CacheBlock, Item, Panel
from ...system.ir_builder import I32, Value
from .candidates import SearchCall


class _Window:
    """The hidden window of the rows of vector ``v`` of a panel, for the keys from token ``start`` on."""

    def __init__(self, e: Emitter, call: SearchCall, item: Item, panel: Panel, v: Value, start: Value) -> None:
        ends = call.hidden_windows.row(item.batch, item.head, e.value(0))
        self._low = ends.load(I32)
        self._high = (ends + 4).load(I32)
        self._keys = call.key_tags.row(item.batch, item.head // call.heads_per_key, start)
        queries = e.stack(e.words)
        with e.loop(e.lanes) as lane:
            row = panel.first_row + e.minimum(v * e.lanes + lane, panel.rows - 1)  # spare lanes repeat the last row
            (queries + lane * 4).store(call.query_tags.row(item.batch, item.head, row).load(I32))
        self._queries = queries.load(e.words)

    def hides(self, key: Value) -> Value:
        """Return for each row whether it does not see the token ``start + key``."""
        steps = -self._queries + (self._keys + key * 4).load(I32)
        return (steps >= self._low) & (steps < self._high)


def hide_scores(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, block: CacheBlock, start: Value, v: Value
) -> None:
    """Set the hidden scores of vector ``v`` of the rows to -inf. ``start`` is the first token of the ``block``."""
    window = _Window(e, call, item, panel, v, start)
    with e.loop(block.count) as key:
        score = e.load(block.scores, key, v)
        e.store(e.where(window.hides(key), -np.inf, score), block.scores, key, v)


def drop_hidden_keys(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, words: Value, start: Value, keys: Value
) -> None:
    """Clear the bits of hidden keys. Each row's word in ``words`` has a bit for the ``keys`` from token ``start``."""
    with e.loop(e.tile.vectors) as v:
        window = _Window(e, call, item, panel, v, start)
        word = e.variable(e.load(words, 0, v, e.words))
        with e.loop(keys) as key:
            word.value = e.where(window.hides(key), word.value & ~(e.value(1) << key).astype(I32), word.value)
        e.store(word.value, words, 0, v)
