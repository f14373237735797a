"""Collects the runs of a search: in memory while they are few, and else in scratch files."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain

import numpy as np

from ..inputs.file_arrays import Array, FileArray
from ..inputs.scratch import ScratchFile

# The runs of a head, (3, n) or three arrays: the first row of a leaf, its first key, and the key after the last.
type Runs = np.ndarray | Sequence[Array]
# The memory of a run in a mask: two pieces of a table at most, and the arrays from which they are made.
RUN_BYTES = 224
# A plan that transposes the mask also holds the transposed table, and the arrays from which that is made.
TRANSPOSED_RUN_BYTES = 3 * RUN_BYTES
# Until then, a run is only three numbers, which are copied once.
FOUND_RUN_BYTES = 48
# Sorted points are fewer than 2**31.
_SPILLED = np.dtype(np.int32)
SPILLED_RUN_BYTES = 3 * _SPILLED.itemsize


def run_count(runs: Sequence[Runs]) -> int:
    """Return the number of runs of all heads."""
    return sum(len(of_head[0]) for of_head in runs)


def held_runs(runs: Sequence[Runs]) -> int:
    """Return how many runs of all heads are in memory."""
    return run_count([of_head for of_head in runs if isinstance(of_head, np.ndarray)])


class RunCollector:
    """Holds up to ``max_runs`` runs of all heads in memory. If it ``may_spill``, others go to files in ``scratch``."""

    def __init__(self, max_runs: int, *, may_spill: bool = False, scratch: str | None = None) -> None:
        self.max_runs = max_runs  # what the heads so far have left
        self.may_spill = may_spill
        self._files = [ScratchFile(scratch) for _ in range(3)]
        self._spilled = 0

    def collect(self, batches: Iterator[np.ndarray]) -> Runs | None:
        """Return the runs of the next head, from its ``batches`` (3, n); None if they have no room."""
        held: deque[np.ndarray] = deque()
        count = 0
        for batch in batches:
            held.append(batch)
            count += batch.shape[1]
            if count > self.max_runs:
                earlier = (held.popleft() for _ in range(len(held)))
                return self.spill(chain(earlier, batches)) if self.may_spill else None
        self.max_runs -= count
        return np.ascontiguousarray(np.hstack(held), np.int64)

    def spill(self, batches: Iterator[np.ndarray]) -> Runs:
        """Write the ``batches`` of the next head to the files, and return its runs."""
        first = self._spilled
        for batch in batches:
            for file, numbers in zip(self._files, batch, strict=True):
                file.write(numbers.astype(_SPILLED), self._spilled * _SPILLED.itemsize)
            self._spilled += batch.shape[1]
        shape = (self._spilled - first,)
        return [FileArray(file, first * _SPILLED.itemsize, shape, _SPILLED, cache_bytes=0) for file in self._files]


def in_files(runs: Sequence[Runs], scratch: str | None) -> tuple[Runs, ...]:
    """Return the ``runs`` of all heads, with those that are in memory moved to files in ``scratch``."""
    collector = RunCollector(0, may_spill=True, scratch=scratch)
    return tuple(collector.spill(iter([of_head])) if isinstance(of_head, np.ndarray) else of_head for of_head in runs)
