"""Note NaN in the rows that go to a disk. Reading them again could take half as long as a job with a narrow window."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..storage import Sink

# The flags of this many elements need no room in a budget.
SCAN_ELEMENTS = 1 << 16


@dataclass(slots=True)
class NanNotingSink:
    """A Sink that passes each block on to ``sink``, and notes whether any ``has_nan``."""

    sink: Sink
    has_nan: bool = False

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        flags: Any = ["external_loop", "buffered", "zerosize_ok"]
        pieces: Any = np.nditer(block, flags, buffersize=SCAN_ELEMENTS)
        with np.errstate(invalid="ignore"):  # signaling NaN
            if any(np.isnan(piece).any() for piece in pieces):
                self.has_nan = True
        self.sink.write(name, batch, heads, tokens, block)
