"""Note NaN in the rows that go to a disk. Reading them again could take half as long as a job with a narrow window."""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..storage import Sink
from ..storage.base.scanning import flat_pieces


class NanNote:
    """Counts the elements of each output that this process has written, and notes NaN. Any thread may use it."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._has_nan = False
        self._lock = threading.Lock()

    def add(self, name: str, block: np.ndarray) -> None:
        with np.errstate(invalid="ignore"):  # signaling NaN
            has_nan = any(np.isnan(piece).any() for piece in flat_pieces(block))
        with self._lock:
            self._has_nan |= has_nan
            self._counts[name] += block.size

    def rules_out_nan(self, results: Mapping[str, Any]) -> bool:
        """Whether it has seen all elements of the ``results``, and no NaN. Another run may have written some."""
        is_complete = all(self._counts[name] == math.prod(result.shape) for name, result in results.items())
        return is_complete and not self._has_nan


@dataclass(frozen=True, slots=True)
class NotingSink:
    """A Sink that adds each block to a ``note``, and passes it on to ``sink``."""

    sink: Sink
    note: NanNote

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        self.note.add(name, block)
        self.sink.write(name, batch, heads, tokens, block)
