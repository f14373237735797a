"""Count the rows without any weight. In a result without its log-sum-exp, nothing tells their NaN from any other."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..system.gpu_scope import is_cupy
from .missing_rows import MissingRows


@dataclass(slots=True)
class EmptyRowCount:
    """The number of empty rows of a run, apart from the ``missing`` ones. Any thread may add to it."""

    missing: MissingRows | None = None
    is_complete: bool = True  # false if a GPU had no states or no memory to count with
    count_flags: Callable[[Any], Any] = np.count_nonzero
    _counts: list[Any] = field(default_factory=list)  # they stay on a GPU, so that its run need not wait

    def add(self, is_empty: Any, rows: Range) -> None:
        """Count the flags (batch, heads, rows) of some finished ``rows``, in a NumPy or CuPy array."""
        if self.missing is not None:
            xp = sys.modules["cupy"] if is_cupy(is_empty) else np
            is_empty = is_empty & xp.asarray(~self.missing.within(rows))
        self._counts.append(self.count_flags(is_empty))

    def add_total_of(self, other: EmptyRowCount) -> None:
        """Count the rows of a run that has ended."""
        self._counts.append(other.total())

    def clear(self) -> None:
        """Forget all rows."""
        self._counts.clear()
        self.is_complete = True

    def total(self) -> int:
        """Return the number. The run must have ended."""
        return sum(map(int, self._counts))
