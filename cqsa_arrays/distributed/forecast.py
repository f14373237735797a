"""What a number of workers can expect of a plan: the time, what each reads, and what would limit more of them."""

from __future__ import annotations

from dataclasses import dataclass

from ..engine.schedule import Schedule
from ..planner import Plan, Rates, lanes_read_bytes, longest_lane, shared_rows
from ..planner.groups import COLUMNS, ROWS
from ..scoring.ranges import Range
from ..system.errors import ArgumentError
from ..system.limits import machine_bytes
from ..system.units import counted, format_bytes, format_seconds

# Of at least so many groups of heads the bytes are counted.
LEAST_GROUPS = 64


@dataclass(frozen=True, slots=True)
class Forecast:
    """What ``workers`` can expect of a plan, made by ``forecast``. Print it to read it.

    Attributes
    ----------
    workers, lanes : int
        Processes, and the shares of the work, of which each takes one at a time. Not more can work than there are
        lanes.
    alone_s, compute_s : float
        Seconds that one worker computes, and that all do together.
    read_bytes, input_bytes : int
        What each worker reads of the inputs, some of it several times if it does not fit in memory, and their size.
    merged_bytes : int
        States that lanes leave for rows that they share, which are read once more at the end.
    disk_rate : float
        Bytes per second that all workers together are assumed to read.
    """

    workers: int
    lanes: int
    alone_s: float
    compute_s: float
    read_bytes: int
    input_bytes: int
    merged_bytes: int
    disk_rate: float

    @property
    def all_read_bytes(self) -> int:
        """Bytes that all workers together read."""
        return min(self.workers, self.lanes) * self.read_bytes

    @property
    def read_s(self) -> float:
        """Seconds that all workers together read inputs, if one disk serves them."""
        return self.all_read_bytes / self.disk_rate

    @property
    def expected_s(self) -> float:
        """Seconds until the output is finished. Workers read while they compute, and merge at the end."""
        return max(self.compute_s, self.read_s) + 2 * self.merged_bytes / self.disk_rate

    @property
    def speedup(self) -> float:
        """How many times as fast as one worker they are."""
        return self.alone_s / self.expected_s

    def __str__(self) -> str:
        share, together = self.read_bytes / max(1, self.input_bytes), format_bytes(self.all_read_bytes)
        each = f"{format_bytes(self.read_bytes)} of {format_bytes(self.input_bytes)} ({share:.0%})"
        lines = [
            f"  workers      {self.workers}, which share {counted(self.lanes, 'lane')}",
            f"    each reads {each}, all together {together}",
        ]
        if self.merged_bytes:
            lines.append(f"    merged     {format_bytes(self.merged_bytes)} of states, once all lanes are done")
        time = f"{format_seconds(self.expected_s)}, {self.speedup:.1f} times as fast as one"
        lines.append(f"    expected   {time}, with a disk of {self.disk_rate / 1e9:.1f} GB/s for all")
        if self.read_s > self.compute_s:
            needed = self.all_read_bytes / self.compute_s
            lines.append(
                f"    limit      the disk: it would have to read {needed / 1e9:.3g} GB/s for workers not to wait"
            )
        elif self.lanes < self.workers:
            lines.append(f"    limit      the lanes: only {self.lanes:,} workers can work at a time")
        elif self.lanes < 2 * self.workers:
            lines.append("    limit      the number of lanes: with more, workers end together")
        return "\n".join(lines)


def forecast(plan: Plan, workers: int, *, disk_rate: float = Rates().disk_read_bytes) -> Forecast:
    """Return what ``workers`` equal processes, each with the budget of ``plan``, can expect of it.

    ``disk_rate`` is what the file system that they share reads for all of them together, in bytes per second. Raises
    ArgumentError if there are no workers.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> from cqsa_arrays.distributed import forecast
    >>> x = np.ones((4, 100_000, 64), "float32")
    >>> forecast(cqsa.plan(x, x, x, device="cpu", options=cqsa.Options(lanes=16)), 4).speedup > 3
    True
    """
    if workers < 1:
        raise ArgumentError("workers", workers, "at least 1", "One worker computes all lanes in turn.")
    problem, active = plan.problem, min(workers, plan.lanes)
    lane_s, rounds = plan.expected_s / plan.lanes, -(-plan.lanes // active)
    compute_s = max(rounds * lane_s, longest_lane(problem, plan.chosen, plan.lanes) * lane_s)
    read_bytes = _read_bytes(plan, workers)
    if problem.file_bytes > machine_bytes() // 2:  # more than the page cache of a worker like this machine
        read_bytes = max(read_bytes, lanes_read_bytes(problem, plan.chosen, plan.lanes) // active)
    merged = shared_rows(problem, plan.chosen, plan.lanes) * plan.chosen.residency.state_row_bytes
    return Forecast(
        workers, plan.lanes, plan.expected_s, compute_s, read_bytes, problem.file_bytes, merged,
        disk_rate,
    )  # fmt: skip


def _read_bytes(plan: Plan, workers: int) -> int:
    """Return the bytes of inputs that a worker reads. It reads no block twice, if memory allows.

    Its lanes are every so many of the plan. Of many groups of heads, which are alike, the first ones are counted.
    """
    problem, total = plan.problem, 0.0
    counted_groups = min(len(plan.groups), max(LEAST_GROUPS, 2 * workers))
    vectors = dict.fromkeys((ROWS, COLUMNS), 0.0)  # bytes of a token of one head
    for along in vectors:
        for one in problem.along(along).values():
            vectors[along] += one.file_bytes / (problem.batch * one.shape[1] * one.shape[2])
    for index in range(counted_groups):
        blocks: dict[str, set[Range]] = {ROWS: set(), COLUMNS: set()}
        for lane in range(min(workers, plan.lanes) // 2, plan.lanes, workers):
            order = Schedule.of(plan, lane)
            for task in order.cover_of(index).tasks(order.tasks(index)):
                blocks[ROWS].update(task.query_ranges())
                blocks[COLUMNS].update(task.key_ranges())
        group = plan.groups[index]
        for along, heads in ((ROWS, group.query_heads), (COLUMNS, group.key_heads)):
            total += len(group.batch) * len(heads) * sum(map(len, blocks[along])) * vectors[along]
    return int(total * len(plan.groups) / counted_groups)
