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
class NanNote:
    """Whether the result of a run ``may_have_nan``. It may, unless all its rows have passed a ``noting`` sink."""

    may_have_nan: bool = True

    def noting(self, sink: Sink) -> Sink:
        """Return the sink for all rows of the run, which passes them on to ``sink``."""
        self.may_have_nan = False
        return _NotingSink(sink, self)


@dataclass(frozen=True, slots=True)
class _NotingSink:
    sink: Sink
    note: NanNote

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        flags: Any = ["external_loop", "buffered", "zerosize_ok"]
        pieces: Any = np.nditer(block, flags, buffersize=SCAN_ELEMENTS)
        with np.errstate(invalid="ignore"):  # signaling NaN
            if any(np.isnan(piece).any() for piece in pieces):
                self.note.may_have_nan = True
        self.sink.write(name, batch, heads, tokens, block)
