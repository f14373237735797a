"""Read a mask or bias for some pairs only. Its vectors have an element for each key, so they may not fit in memory."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import round_up

# A read has at least this many keys: fewer would take as long.
MIN_READ_KEYS = 4096
# The latest reads are kept up to this many elements, because the next tiles often need them again.
MAX_KEPT_ELEMENTS = 1 << 22


def runs_of(tokens: np.ndarray) -> list[Range]:
    """Return the runs of consecutive ``tokens``, in their order.

    >>> [(run.start, run.stop) for run in runs_of(np.array([3, 4, 9, 2]))]
    [(3, 5), (9, 10), (2, 3)]
    """
    runs = np.split(tokens, np.flatnonzero(np.diff(tokens) != 1) + 1)
    return [Range(int(run[0]), int(run[-1]) + 1) for run in runs]


class PairArray:
    """The mask or bias that ``source`` reads, (batch, heads, queries, keys). Threads take turns to read.

    It is read in strips of keys. A source without a ``column_unit`` has a single strip.
    """

    def __init__(self, source: Any) -> None:
        self._source = source
        self._key_count = source.shape[3]
        self._unit = getattr(source, "column_unit", None)
        self._strip_keys = round_up(MIN_READ_KEYS, self._unit) if self._unit else self._key_count
        self._kept: OrderedDict[tuple[Range, ...], np.ndarray] = OrderedDict()
        self._kept_elements = 0
        self._lock = threading.Lock()

    def read(self, batch: int, heads: Range, queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
        """Return the elements of these tokens, (heads, queries, keys) in float64. The ``keys`` ascend.

        An axis of the array that has length 1 keeps that length.
        """
        batch_count, head_count, query_count, _ = self._source.shape
        batches = Range(batch, batch + 1) if batch_count > 1 else Range(0, 1)
        heads = heads if head_count > 1 else Range(0, 1)
        queries = queries if query_count > 1 else np.zeros(1, np.int64)
        keys = keys if self._key_count > 1 else np.zeros(1, np.int64)
        elements = np.empty((len(heads), len(queries), len(keys)))
        runs = runs_of(queries)
        for number in np.unique(keys // self._strip_keys).tolist():
            strip = Range(number * self._strip_keys, min((number + 1) * self._strip_keys, self._key_count))
            first, stop = keys.searchsorted((strip.start, strip.stop))
            columns = keys[first:stop] - strip.start
            is_run = columns[-1] - columns[0] == len(columns) - 1
            pick = slice(columns[0], columns[-1] + 1) if is_run else columns
            row = 0
            for run in runs:
                block = self._block(batches, heads, run, strip)
                with np.errstate(invalid="ignore"):  # signaling NaN
                    elements[:, row : row + len(run), first:stop] = block[0][..., pick]
                row += len(run)
        return elements

    def _block(self, *box: Range) -> np.ndarray:
        """Return the elements of a range of each axis, and keep them."""
        with self._lock:
            if box in self._kept:
                self._kept.move_to_end(box)
                return self._kept[box]
            if self._unit:
                block = self._source.read_columns(*box)
            else:
                block = np.empty(tuple(map(len, box)))
                self._source.read(*box[:3], block)
            self._kept[box] = block
            self._kept_elements += block.size
            while self._kept_elements > MAX_KEPT_ELEMENTS and len(self._kept) > 1:
                _, oldest = self._kept.popitem(last=False)
                self._kept_elements -= oldest.size
            return block
