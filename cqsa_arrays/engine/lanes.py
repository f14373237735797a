"""Runs all lanes of a plan in one process. A resumable job runs each lane separately, perhaps elsewhere.

Lanes that see different keys of the same rows leave partial states, which are merged in the order of the lanes. Both
ways of running a plan therefore give the same bits.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import islice
from queue import SimpleQueue

import numpy as np

from ..planner import Group, Plan
from ..scoring.ranges import Range
from ..scoring.state_layout import State
from ..storage.inputs import Inputs
from ..system.maps import allocate
from .checkpoint import NoCheckpoint
from .executor import RunReport, run
from .progress import Progress
from .resident import Resident
from .results import OutputResults
from .schedule import Position
from .statefile import StateFile
from .states import scratch_file

# Fills the array with the state that each lane has for a chunk, one lane per iteration. Lanes without one are skipped.
StatesOf = Callable[[Group, Range, np.ndarray], Iterator[None]]


class _Lane(NoCheckpoint):
    """A checkpoint that provides the file in which a lane leaves its states, if any, and ends it on request."""

    def __init__(self, states: StateFile | None, cancelled: threading.Event) -> None:
        self.states, self._cancelled = states, cancelled

    def reached(self, position: Position, resident: Resident) -> None:
        if self._cancelled.is_set():
            raise CancelledError


def run_lanes(plan: Plan, inputs: Inputs, results: OutputResults, progress: Progress) -> RunReport:
    """Compute all lanes of ``plan`` and pass each row to ``results`` once it has seen all of its keys.

    Each device of the plan computes one lane at a time, in a thread of its own if there are several.
    """
    start, before, devices = time.perf_counter(), inputs.bytes_read, plan.device.split(",")
    cancelled, free, files = threading.Event(), SimpleQueue[str](), dict[int, StateFile]()
    for device in devices:
        free.put(device)

    def run_lane(lane: int) -> RunReport:
        if cancelled.is_set():
            raise CancelledError
        if plan.lanes_share_rows:
            files[lane] = _scratch_states(plan)
        device = free.get()
        try:
            return run(replace(plan, device=device), inputs, results, progress, _Lane(files.get(lane), cancelled), lane)
        finally:
            free.put(device)

    with ExitStack() as stack:
        stack.callback(_close_all, files)
        total = stack.enter_context(closing(_scratch_states(plan))) if plan.lanes_share_rows else None
        reports: Iterator[RunReport] = map(run_lane, range(plan.lanes))
        if len(devices) > 1:
            pool = stack.enter_context(ThreadPoolExecutor(len(devices), "cqsa-device"))
            stack.callback(cancelled.set)  # after an error, the other devices stop soon
            reports = _in_order((pool.submit(run_lane, lane) for lane in range(plan.lanes)), len(devices))
        summed = RunReport(0.0, 0, 0, 0)
        for lane, report in enumerate(reports):
            summed += report
            if total is not None:
                with closing(files.pop(lane)) as own:
                    _merge_lane(plan, total, own)
        if total is not None:
            merge_lanes(plan, partial(_states_of_file, total), results)
    elapsed_s, read = time.perf_counter() - start, inputs.bytes_read - before
    return replace(summed, elapsed_s=elapsed_s, flops=plan.problem.flops, input_read_bytes=read)


def _in_order(futures: Iterator[Future[RunReport]], ahead: int) -> Iterator[RunReport]:
    """Yield the result of each lane, while at most ``ahead`` later ones are begun: states of lanes may be large."""
    begun = deque(islice(futures, ahead))
    while begun:
        begun.extend(islice(futures, 1))
        yield begun.popleft().result()


def _close_all(files: dict[int, StateFile]) -> None:
    for file in files.values():
        file.close()


def _scratch_states(plan: Plan) -> StateFile:
    """A scratch file with room for the state of every row of every group."""
    rows = plan.problem.query_tokens
    return scratch_file(plan.budget.scratch, plan.lane_states, lambda group, start: group * rows + start)


def _merge_lane(plan: Plan, total: StateFile, own: StateFile) -> None:
    """Merge ``own``, the states of one lane, into ``total``, the merged states of the lanes before it."""
    for (group, chunk, state, flat), (*_, merged, merged_flat) in zip(_chunks(plan), _chunks(plan), strict=True):
        if _read_state(own, group, chunk, flat):
            if _read_state(total, group, chunk, merged_flat):
                for name, array in plan.problem.reduction.merge(merged, state).items():
                    state[name][...] = array
            total.write(chunk, (flat,))


def merge_lanes(
    plan: Plan,
    states_of: StatesOf,
    results: OutputResults,
    check: Callable[[], None] = lambda: None,
    part: int | None = None,
) -> None:
    """Merge the states of all lanes, in the order of the lanes, and pass every row to ``results``.

    With ``part``, merge only that one of ``plan.merge_parts`` ranges of rows. Two states are in memory at a time.
    Repeating the merge gives the same rows. ``check`` is called before each chunk and may raise.
    """
    for group, chunk, state, flat in _chunks(plan, part):
        check()
        merged = None
        for _ in states_of(group, chunk, flat):
            if merged is None:
                merged = {name: array.copy() for name, array in state.items()}
            else:
                merged = plan.problem.reduction.merge(merged, state)
        if merged is None:
            plan.problem.state.clear(state, whole=True)
        results.take(group, chunk, merged or state, in_place=False)


def _read_state(file: StateFile, group: Group, chunk: Range, flat: np.ndarray) -> bool:
    """Fill ``flat`` with the state of a chunk, and return whether ``file`` has one."""
    file.begin(group.index)
    if has_state := bool(file.rows_of(chunk)):
        file.read(chunk, flat)
    return has_state


def _states_of_file(file: StateFile, group: Group, chunk: Range, flat: np.ndarray) -> Iterator[None]:
    """The ``StatesOf`` a single file."""
    if _read_state(file, group, chunk, flat):
        yield


def _chunks(plan: Plan, part: int | None = None) -> Iterator[tuple[Group, Range, State, np.ndarray]]:
    """Iterate over the query chunks of every group, or over those of one of ``plan.merge_parts`` equal shares.

    Each comes with the same memory for its state, as fields and as one array.
    """
    cut, groups, sizes, layout = plan.build_cover().queries, plan.groups, plan.chosen.residency, plan.problem.state
    memory = allocate(sizes.query_chunk * sizes.query_heads * layout.row_elements, layout.dtype)
    every = range(len(groups) * len(cut))
    if part is not None:
        every = every[part * len(every) // plan.merge_parts : (part + 1) * len(every) // plan.merge_parts]
    for number in every:
        if len(chunk := cut[number % len(cut)]):
            shape = (group := groups[number // len(cut)]).rows_shape(chunk)
            yield group, chunk, layout.view(memory, shape), layout.flat(memory, shape)
