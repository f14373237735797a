"""Overlaps reading, computing and writing on the CPU, for tiles that do not depend on each other."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from ..planner import Group
from ..planner.kernel import Part, QueueingKernel
from ..scoring.ranges import Range
from ..scoring.state_layout import rows_of_state
from .resident import HostResident
from .schedule import Work


@dataclass(frozen=True)
class PipelinedResident(HostResident):
    """While the kernel's threads compute a tile, the caller writes the one before it and reads the one after it.

    It needs two slots for each input, and a spare state. ``deferred`` waits for the latest part, and writes its tile.
    """

    kernel: QueueingKernel
    deferred: deque[Callable[[], None]] = field(default_factory=deque)

    def begin(self, group: Group) -> None:
        self.synchronize()  # another group may take any slot
        super().begin(group)

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        assert work.step is not None
        tile = work.step.queries
        wait = self.kernel.submit(part, rows_of_state(self.states.load(tile), work.rows.within(tile)))
        self.synchronize()
        self.deferred.append(wait)

    def catch_up(self) -> bool:
        had_work = bool(self.deferred)
        self.synchronize()
        return had_work

    def take(self, group: Group, rows: Range, *, in_place: bool) -> None:
        self.deferred.append(partial(self.results.take, group, rows, self.states.load(rows), in_place=in_place))
        self.states.finished(rows)

    def synchronize(self) -> None:
        while self.deferred:
            self.deferred.popleft()()
