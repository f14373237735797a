"""Forecast a plan for several workers: the time, the bytes that each reads, and what limits the speedup."""

from __future__ import annotations

from dataclasses import dataclass

from ..engine.schedule import Schedule
from ..planner import Plan, Problem, Rates, lanes_read_bytes, longest_lane, shared_rows
from ..planner.groups import COLUMNS, ROWS
from ..scoring.ranges import Range
from ..system.arithmetic import ceil_div
from ..system.errors import ArgumentError
from ..system.limits import machine_bytes
from ..system.units import counted, format_bytes, format_seconds, parse_bytes

# Reads are counted for at least this many groups of heads, and extrapolated to the rest.
MIN_COUNTED_GROUPS = 64


@dataclass(frozen=True, slots=True)
class Forecast:
    """The expected time and disk traffic of a job with several workers, returned by `forecast`. Print it for a summary.

    Attributes
    ----------
    workers, lanes : int
        The number of processes, and the number of shares of the work. A process computes one lane at a time, so at most
        ``lanes`` processes are busy.
    alone_s, compute_s : float
        The computing time in seconds with one worker, and with all workers.
    read_bytes, input_bytes : int
        The number of bytes that each worker reads, and the size of the inputs. Data that does not fit in memory may be
        read several times.
    merged_bytes : int
        The size of the partial results that lanes share. They are read once more at the end, to merge them.
    disk_rate : float
        The assumed read rate of all workers together, in bytes per second.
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
        """The expected time in seconds until the output is finished, including reading and merging."""
        return max(self.compute_s, self.read_s) + 2 * self.merged_bytes / self.disk_rate

    @property
    def speedup(self) -> float:
        """The time with one worker, divided by the expected time with all workers."""
        return self.alone_s / self.expected_s

    def __str__(self) -> str:
        share_read = self.read_bytes / max(1, self.input_bytes)
        together = format_bytes(self.all_read_bytes)
        each = f"{format_bytes(self.read_bytes)} of {format_bytes(self.input_bytes)} ({share_read:.0%})"
        lines = [
            f"  workers      {self.workers}, which share {counted(self.lanes, 'lane')}",
            f"    each reads {each}; together they read {together}",
        ]
        if self.merged_bytes:
            lines.append(f"    merged     {format_bytes(self.merged_bytes)} of states, once all lanes are done")
        time = f"{format_seconds(self.expected_s)}, {self.speedup:.1f} times as fast as one"
        lines.append(f"    expected   {time}, if their shared disk reads {self.disk_rate / 1e9:.1f} GB/s")
        if self.read_s > self.compute_s:
            needed_rate = self.all_read_bytes / self.compute_s
            lines.append(
                f"    limit      the disk: it would have to read {needed_rate / 1e9:.3g} GB/s for workers not to wait"
            )
        elif self.lanes < self.workers:
            lines.append(f"    limit      the lanes: only {self.lanes:,} workers can work at a time")
        elif self.lanes < 2 * self.workers:
            lines.append("    limit      the number of lanes: with more, workers end together")
        return "\n".join(lines)


def forecast(plan: Plan, workers: int, *, disk_rate: float | str = Rates().disk_read_bytes) -> Forecast:
    """Estimate how long a plan takes with several identical workers, and how much data they read.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    plan : Plan
        The plan of the job. Each worker has its memory budget.
    workers : int
        The number of worker processes.
    disk_rate : float or str, optional
        How much the shared file system can deliver per second to all workers together, in bytes or as text such as
        "2GB".

    Returns
    -------
    Forecast
        The expected time, the amount of data read, and what limits the speedup.

    Raises
    ------
    ArgumentError
        If ``workers`` is less than 1, or ``disk_rate`` is text that is not a size.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> from cqsa_arrays.distributed import forecast
    >>> x = np.ones((4, 100_000, 64), "float32")
    >>> forecast(cqsa.plan(x, x, x, device="cpu", options=cqsa.Options(lanes=16)), 4).speedup > 3
    True
    """
    if workers < 1:
        raise ArgumentError("workers", workers, "at least 1")
    if isinstance(disk_rate, str):
        disk_rate = parse_bytes(disk_rate, "disk_rate")
    problem = plan.problem
    active = min(workers, plan.lanes)
    lane_s = plan.expected_s / plan.lanes  # the time of an average lane
    rounds = ceil_div(plan.lanes, active)  # the most lanes that one worker computes
    longest_lane_s = longest_lane(problem, plan.chosen, plan.lanes) * lane_s
    compute_s = max(rounds * lane_s, longest_lane_s)
    read_bytes = _read_bytes(plan, workers)
    page_cache_bytes = machine_bytes() // 2  # assumed, for a worker like this machine
    if problem.file_bytes > page_cache_bytes:  # blocks do not stay cached, so they are read again
        read_bytes = max(read_bytes, lanes_read_bytes(problem, plan.chosen, plan.lanes) // active)
    merged_bytes = shared_rows(problem, plan.chosen, plan.lanes) * plan.chosen.residency.state_row_bytes
    return Forecast(
        workers=workers,
        lanes=plan.lanes,
        alone_s=plan.expected_s,
        compute_s=compute_s,
        read_bytes=read_bytes,
        input_bytes=problem.file_bytes,
        merged_bytes=merged_bytes,
        disk_rate=disk_rate,
    )


def _read_bytes(plan: Plan, workers: int) -> int:
    """Return the bytes of inputs that a typical worker reads, if its memory lets it read each block only once.

    The worker is the middle one, and workers take the lanes in turn. Groups of heads are alike, so if there are many,
    only the first ones are counted.
    """
    lanes = range(min(workers, plan.lanes) // 2, plan.lanes, workers)
    counted_groups = min(len(plan.groups), max(MIN_COUNTED_GROUPS, 2 * workers))
    token_bytes = {axis: _token_bytes(plan.problem, axis) for axis in (ROWS, COLUMNS)}
    total_bytes = 0.0
    for index in range(counted_groups):
        blocks: dict[str, set[Range]] = {ROWS: set(), COLUMNS: set()}
        for lane in lanes:
            schedule = Schedule.of(plan, lane)
            for task in schedule.cover_of(index).tasks(schedule.tasks(index)):
                blocks[ROWS].update(task.query_ranges())
                blocks[COLUMNS].update(task.key_ranges())
        group = plan.groups[index]
        for axis, heads in ((ROWS, group.query_heads), (COLUMNS, group.key_heads)):
            tokens = sum(map(len, blocks[axis]))
            total_bytes += len(group.batch) * len(heads) * tokens * token_bytes[axis]
    return int(total_bytes * len(plan.groups) / counted_groups)


def _token_bytes(problem: Problem, axis: str) -> float:
    """Return the bytes to read for one token of one head, over all inputs along ``axis``."""
    total_bytes = 0.0
    for operand in problem.along(axis).values():
        _, heads, tokens, _ = operand.shape
        total_bytes += operand.file_bytes / (problem.batch * heads * tokens)
    return total_bytes
