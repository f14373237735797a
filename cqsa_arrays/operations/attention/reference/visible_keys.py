"""The keys that chosen rows see, block by block."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ....scoring.definitions import key_intervals, meets_condition
from ....scoring.masking.base import Mask, joined
from ....scoring.masking.condition import Condition
from ....scoring.ranges import Range

# Pairs for which a condition is evaluated at once, in 64-bit integers.
_CONDITION_PAIRS = 1 << 16


class KeyBlock(NamedTuple):
    """Keys, the indices of the ``rows`` that see any of them, and their share of ``VisibleKeys.pairs``.

    ``visible`` is boolean (rows, tokens), or None if these rows see all of the keys.
    """

    tokens: Range
    rows: np.ndarray
    visible: np.ndarray | None
    pairs: int


class VisibleKeys:
    """Those of ``keys`` that ``rows`` see in one (batch, head). ``pairs`` is an upper bound of the pairs."""

    def __init__(self, mask: Mask, head: tuple[int, int], rows: np.ndarray, keys: Sequence[Range]) -> None:
        self._mask, self._head, self.rows = mask, head, rows
        intervals = key_intervals(mask, *head, rows).T
        runs = ([Range(*run) for run in own[own[:, 0] < own[:, 1]].tolist()] for own in intervals)
        seen = [joined(run & some for run in of_row for some in keys) for of_row in runs]
        self._union = joined(run for of_row in seen for run in of_row)
        table = [(i, run.start, run.stop) for i, of_row in enumerate(seen) for run in of_row]
        self._owners, self._starts, self._stops = np.array(table, np.int64).reshape(-1, 3).T.copy()
        self.pairs = int((self._stops - self._starts).sum())
        self.longest_run = max(map(len, self._union), default=0)

    def blocks(self, block_tokens: int, arrays: Sequence[np.ndarray]) -> Iterator[KeyBlock]:
        """Yield the blocks in the order of their keys. ``arrays`` are those of the mask, for the chosen rows."""
        for run in self._union:
            for start in range(run.start, run.stop, block_tokens):
                yield self._block(Range(start, min(start + block_tokens, run.stop)), arrays)

    def _block(self, tokens: Range, arrays: Sequence[np.ndarray]) -> KeyBlock:
        meets = (self._starts < tokens.stop) & (self._stops > tokens.start)
        starts = np.maximum(self._starts[meets], tokens.start) - tokens.start
        stops = np.minimum(self._stops[meets], tokens.stop) - tokens.start
        owners, pairs = self._owners[meets], int((stops - starts).sum())
        if pairs == len(owners) * len(tokens) and not isinstance(self._mask, Condition):
            return KeyBlock(tokens, owners, None, pairs)
        rows, places = np.unique(owners, return_inverse=True)
        visible = np.zeros((len(rows), len(tokens)), bool)
        for place, start, stop in zip(places.tolist(), starts.tolist(), stops.tolist(), strict=True):
            visible[place, start:stop] = True
        if isinstance(self._mask, Condition):
            columns = np.arange(tokens.start, tokens.stop)
            arrays = [array[:, tokens.slice] if array.shape[1] > 1 else array for array in arrays]
            for part in Range(0, len(rows)).split(max(1, _CONDITION_PAIRS // len(tokens))):
                some = rows[part.slice]
                own = [array[some] if len(array) > 1 else array for array in arrays]
                visible[part.slice] &= meets_condition(self._mask, *self._head, self.rows[some], columns, own)
        sees = visible.any(axis=1)
        return KeyBlock(tokens, rows[sees], visible[sees], pairs)
