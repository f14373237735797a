"""The assignment of tasks to lanes. The engine follows it, and the planner estimates its time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import overload

import numpy as np

from ..system.arithmetic import ceil_div

# The values of ``Plan.deal``. Jobs of formats 1 and 3 keep the cyclic one: task t of group g goes to lane t + g.
BALANCED = "balanced"
CYCLIC = "cyclic"


@dataclass(frozen=True, slots=True)
class LaneTasks(Sequence[int]):
    """The task numbers below ``total`` that the lane at position ``place`` gets, in ascending order.

    In each turn, each of the ``lanes`` gets one task. Every second turn runs backward, because the later query tiles
    of a group see more keys under a causal mask. A ``cyclic`` assignment is round-robin instead. The lane's first
    ``skipped`` tasks are left out.

    >>> [list(LaneTasks(10, 4, place)) for place in range(4)]
    [[0, 7, 8], [1, 6, 9], [2, 5], [3, 4]]
    """

    total: int
    lanes: int
    place: int
    skipped: int = 0
    cyclic: bool = False

    def _number(self, turn: int) -> int:
        """Return the task that the lane gets in this ``turn``."""
        is_backward = turn % 2 == 1 and not self.cyclic
        offset = self.lanes - 1 - self.place if is_backward else self.place
        return turn * self.lanes + offset

    def __len__(self) -> int:
        turns = self.total // self.lanes
        if self._number(turns) < self.total:  # an incomplete last turn reaches this lane
            turns += 1
        return max(0, turns - self.skipped)

    @overload
    def __getitem__(self, index: int) -> int: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[int]: ...
    def __getitem__(self, index: int | slice) -> int | Sequence[int]:
        if isinstance(index, slice):
            return [self._number(self.skipped + i) for i in range(*index.indices(len(self)))]
        return self._number(self.skipped + range(len(self))[index])

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and number < self.total and self._number(number // self.lanes) == number

    def since(self, number: int) -> LaneTasks:
        """Return the lane's tasks from ``number`` on."""
        turn = number // self.lanes
        if self._number(turn) < number:
            turn += 1
        return replace(self, skipped=turn)


@dataclass(frozen=True, slots=True)
class Assignment:
    """Assigns the ``tasks`` of one group of heads after the other to ``lanes``.

    If it is ``cyclic``, each group begins one lane after the previous group.
    """

    tasks: int
    lanes: int
    cyclic: bool = False

    @property
    def cycle(self) -> int:
        """The number of groups after which the same tasks would go to the same lanes again. A lane is skipped then.

        Otherwise a lane could get the last query tile of every group, which sees the most keys under a causal mask.
        """
        return self.lanes // math.gcd(self.lanes, self.tasks)

    def first_lane[Numbers: (int, np.ndarray)](self, group: Numbers) -> Numbers:
        """Return the lane that gets the first task of group number ``group``."""
        if self.cyclic:
            return group % self.lanes
        skipped_lanes = group // self.cycle
        return (group * self.tasks + skipped_lanes) % self.lanes

    def groups_until(self, group: int, shift: int) -> int:
        """Return a lower bound on the number of groups after ``group`` until the first lane has moved by ``shift``."""
        if self.cyclic:
            return shift
        until_skipped_lane = self.cycle - group % self.cycle
        return min(ceil_div(shift, self.tasks), until_skipped_lane)

    def work_of_lanes(self, task_work: np.ndarray, group_heads: np.ndarray) -> np.ndarray:
        """Return the work of each lane, from that of each task for one head and the number of heads in each group.

        >>> Assignment(3, 2).work_of_lanes(np.array([1, 3, 5]), np.array([2, 1])).tolist()
        [10.0, 17.0]
        """
        turn, place = np.divmod(np.arange(self.tasks), self.lanes)
        work_by_place = np.bincount(np.where(turn % 2, self.lanes - 1 - place, place), task_work, self.lanes)
        heads_by_first_lane = np.bincount(self.first_lane(np.arange(len(group_heads))), group_heads, self.lanes)
        # A cyclic convolution. Plain sums round alike on all machines, which must choose the same plan.
        sparse, dense = sorted((work_by_place, heads_by_first_lane), key=np.count_nonzero)
        return sum((sparse[shift] * np.roll(dense, shift) for shift in np.flatnonzero(sparse)), np.zeros(self.lanes))
