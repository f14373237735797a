"""The order in which a run does its work. It is generated lazily and can start at any position."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice, pairwise
from typing import Self

from ..cover import Cover, Step, Task
from ..planner import Group, Plan
from ..planner.assignment import BALANCED, CYCLIC, Assignment, LaneTasks
from ..planner.streaming import read_parts
from ..scoring.attention import Attention
from ..scoring.masking.condition import intervals_of
from ..scoring.masking.head_masks import HeadMasks
from ..scoring.ranges import Range


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """A point between two work items. Everything before it is done, and so are the first ``rows`` rows of its step."""

    group: int = 0
    task: int = 0
    step: int = 0
    rows: int = 0


BEGIN = Position()


@dataclass(frozen=True, slots=True)
class Work:
    """A work item: some or all query rows of one step, for one group of heads.

    ``step`` is None if the task only completes rows that see no key. ``ends_task`` is the index of the task that this
    item completes, if any. ``ends_group`` marks the lane's last item of the group.
    """

    position: Position
    group: Group
    step: Step | None
    rows: Range
    ends_task: int | None
    ends_group: bool
    # Caches: short steps would otherwise spend much of their time on asking the mask again.
    _pairs: dict[Range, int] = field(default_factory=dict, init=False, compare=False, repr=False)
    _visible: dict[Range, Range] = field(default_factory=dict, init=False, compare=False, repr=False)

    def pairs(self, attention: Attention, rows: int | None = None) -> int:
        """Number of visible (query, key) pairs in the first ``rows`` rows (None: all rows), over all query heads."""
        first_rows = self.rows if rows is None else Range(self.rows.start, self.rows.start + rows)
        return self.pairs_of(attention, first_rows)

    def pairs_of(self, attention: Attention, rows: Range) -> int:
        """Number of visible pairs of some of its ``rows``, in all heads. ``attention`` is always that of the plan."""
        if rows not in self._pairs:
            blocks = self.step.keys if self.step is not None else ()
            if self.step is not None and self.step.has_all_keys:  # one count is faster than one for each block
                blocks = (Range(0, blocks[-1].stop),)
            mask = intervals_of(self.group.share(attention).mask)
            count_pairs = mask.total_work if isinstance(mask, HeadMasks) else mask.work
            batches, heads, _ = self.group.rows_shape(rows)
            heads_per_mask = batches * heads // mask.count(batches, heads)
            self._pairs[rows] = heads_per_mask * sum(count_pairs(rows, keys) for keys in blocks)
        return self._pairs[rows]

    def visible(self, attention: Attention, keys: Range) -> Range:
        """The part of a key block that a CPU reads for the whole step."""
        assert self.step is not None
        if not self._visible:
            mask = self.group.share(attention).mask
            self._visible.update(zip(self.step.keys, read_parts(mask, self.step.queries, self.step.keys), strict=True))
        return self._visible[keys]

    def cut(self, rows: int) -> tuple[Work, Work | None]:
        """Split off the first ``rows`` rows. The second item has the remaining rows, or is None if there are none."""
        if rows >= len(self.rows):
            return self, None
        middle = self.rows.start + rows
        first = replace(self, rows=Range(self.rows.start, middle), ends_task=None, ends_group=False)
        position = replace(self.position, rows=self.position.rows + rows)
        return first, replace(self, position=position, rows=Range(middle, self.rows.stop))

    @property
    def begins_step(self) -> bool:
        return self.step is not None and self.rows.start == self.step.queries.start

    @property
    def ends_step(self) -> bool:
        return self.step is not None and self.rows.stop == self.step.queries.stop


@dataclass(frozen=True, slots=True)
class Schedule:
    """The work items of one lane, in the order of the plan. The tasks of all groups are assigned to ``lanes`` in turn.

    A run can be saved at any row of a step and continue from there; see ``pace``. ``edges`` are the covers of the first
    and the last group, if these have their own.
    """

    groups: Sequence[Group]
    cover: Cover
    lanes: int = 1
    lane: int = 0
    edges: tuple[Cover, Cover] | None = None
    deal: str = BALANCED

    @classmethod
    def of(cls, plan: Plan, lane: int = 0) -> Self:
        """The schedule of one lane of ``plan``."""
        return cls(
            groups=plan.groups,
            cover=plan.build_cover(),
            lanes=plan.lanes,
            lane=lane,
            edges=plan.build_edge_covers(),
            deal=plan.deal,
        )

    def cover_of(self, group: int) -> Cover:
        """The cover of group number ``group``."""
        cover = self.cover
        if self.edges is not None:
            first_cover, last_cover = self.edges
            if group == 0:
                cover = first_cover
            elif group >= len(self.groups) - 1:
                cover = last_cover
        heads = self.groups[group]
        return cover.under(cover.mask.among(heads.batch, heads.query_heads))

    @property
    def end(self) -> Position:
        """The position after the last work item."""
        return Position(len(self.groups))

    def works(self, start: Position = BEGIN) -> Iterator[Work]:
        """Iterate over the work items from ``start`` on."""
        for index in self.own_groups(start.group):
            cover = self.cover_of(index)
            tasks = self.tasks(index)
            is_start_group = index == start.group
            if is_start_group:
                tasks = tasks.since(start.task)
            for task, following in pairwise(chain(cover.tasks(tasks), (None,))):
                assert task is not None
                position = start if is_start_group and task.index == start.task else Position(index, task.index)
                yield from self._works_of_task(position, task, is_last_task=following is None)

    def may_begin(self, position: Position) -> bool:
        """Whether this lane can start at ``position``: at a work item, at the start of a task, or at the end."""
        if position.group < len(self.groups) and position == Position(position.group, position.task):
            return position.task in self.tasks(position.group)  # a task may have no work items
        first = next(self.works(position), None)
        return position == (self.end if first is None else first.position)

    def tasks(self, group: int) -> LaneTasks:
        """The tasks of group number ``group`` that belong to this lane. Some may have no work."""
        total = self.cover_of(group).task_count
        return LaneTasks(total, self.lanes, place=self._first_task(group), cyclic=self.deal == CYCLIC)

    def own_groups(self, start: int = 0) -> Iterator[int]:
        """The groups from ``start`` on in which this lane may have tasks: few of them if there are many lanes."""
        covers = (self.cover,) if self.edges is None else (self.cover, *self.edges)
        max_tasks = max(cover.task_count for cover in covers)
        group = start
        while group < len(self.groups):
            first_task = self._first_task(group)
            if first_task < max_tasks:
                yield group
            # Skip the groups in which the lane's first task is still beyond the last task.
            group += max(1, self._assignment.groups_until(group, first_task - max_tasks + 1))

    def _first_task(self, group: int) -> int:
        """The first task of group number ``group`` that belongs to this lane, even if the group has fewer tasks."""
        return (self.lane - self._assignment.first_lane(group)) % self.lanes

    @property
    def _assignment(self) -> Assignment:
        return Assignment(self.cover.task_count, self.lanes, cyclic=self.deal == CYCLIC)

    def _works_of_task(self, start: Position, task: Task, *, is_last_task: bool) -> Iterator[Work]:
        """Yield a work item for each step of ``task`` from ``start`` on, or one without a step if there is none."""
        group = self.groups[start.group]
        steps = islice(task.steps(), start.step, None)
        has_steps = False
        # Pair each step with the next one, or None, to recognize the last without listing all steps.
        for number, (step, following) in enumerate(pairwise(chain(steps, (None,))), start.step):
            assert step is not None
            has_steps = True
            done_rows = start.rows if number == start.step else 0  # a run may resume within a step
            is_last_step = following is None
            yield Work(
                position=Position(start.group, task.index, number, done_rows),
                group=group,
                step=step,
                rows=Range(step.queries.start + done_rows, step.queries.stop),
                ends_task=task.index if is_last_step else None,
                ends_group=is_last_step and is_last_task,
            )
        if not has_steps:  # the task must still end, because it may complete rows that see no key
            position = Position(start.group, task.index)
            yield Work(position, group, step=None, rows=Range(0, 0), ends_task=task.index, ends_group=is_last_task)
