"""Runs all lanes of a plan in one process. A resumable job runs each lane separately, perhaps elsewhere.

Lanes that see different keys of the same rows leave partial states, which are merged in the order of the lanes. Both
ways of running a plan therefore give the same bits.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from queue import SimpleQueue

import numpy as np

from ..planner import Group, Plan
from ..scoring.ranges import Range
from ..system.maps import allocate
from .checkpoint import NoCheckpoint, Saving
from .executor import RunReport, run
from .progress import Progress
from .resident import Inputs
from .results import Results
from .schedule import Position
from .statefile import StateFile
from .states import StateBlock, scratch_file

# Fills the array with the state that each lane has for a chunk, one lane per iteration. Lanes without one are skipped.
StatesOf = Callable[[Group, Range, np.ndarray], Iterator[None]]


class _Lane(NoCheckpoint):
    """A checkpoint that provides the file in which a lane leaves its states, if any, and ends it on request."""

    def __init__(self, states: StateFile | None, cancelled: threading.Event) -> None:
        self.states, self._cancelled = states, cancelled

    def reached(self, position: Position, resident: Saving) -> None:
        if self._cancelled.is_set():
            raise CancelledError


def run_lanes(plan: Plan, inputs: Inputs, results: Results, progress: Progress) -> RunReport:
    """Compute all lanes of ``plan`` and pass each row to ``results`` once it has seen all of its keys.

    Each device of the plan computes one lane at a time, in a thread of its own if there are several.
    """
    start, devices = time.perf_counter(), plan.device.split(",")
    reports, before = [], inputs.bytes_read
    with ExitStack() as stack:
        total = stack.enter_context(closing(_scratch_states(plan))) if plan.lanes_share_rows else None
        for report, states in stack.enter_context(closing(_computed(plan, devices, inputs, results, progress))):
            reports.append(report)
            if total is not None and states is not None:
                _merge_lane(plan, total, states)
        if total is not None:
            merge_lanes(plan, _states_in(total), results)
    elapsed_s, read = time.perf_counter() - start, inputs.bytes_read - before
    return replace(sum(reports[1:], reports[0]), elapsed_s=elapsed_s, flops=plan.problem.flops, input_read_bytes=read)


def _computed(
    plan: Plan, devices: Sequence[str], inputs: Inputs, results: Results, progress: Progress
) -> Generator[tuple[RunReport, StateFile | None], None, None]:
    """Yield the report and the states of each lane in turn; the states are closed when the next one is wanted.

    At most one lane more than there are devices is begun and not yet taken: states of lanes may be large.
    """
    cancelled, free = threading.Event(), SimpleQueue[str]()
    for device in devices:
        free.put(device)

    def run_lane(lane: int) -> tuple[RunReport, StateFile | None]:
        if cancelled.is_set():
            raise CancelledError
        device, states = free.get(), _scratch_states(plan) if plan.lanes_share_rows else None
        try:
            return run(replace(plan, device=device), inputs, results, progress, _Lane(states, cancelled), lane), states
        except BaseException:
            if states is not None:
                states.close()
            raise
        finally:
            free.put(device)

    if len(devices) == 1:
        for lane in range(plan.lanes):
            yield from _closing_states(run_lane(lane))
        return
    begun: deque[Future[tuple[RunReport, StateFile | None]]] = deque()
    with ThreadPoolExecutor(len(devices), "cqsa-device") as pool:
        try:
            for lane in range(plan.lanes):
                begun.append(pool.submit(run_lane, lane))
                if len(begun) > len(devices):
                    yield from _closing_states(begun.popleft().result())
            while begun:
                yield from _closing_states(begun.popleft().result())
        finally:
            cancelled.set()  # after an error, the other devices stop soon
            for task in begun:
                if task.exception() is None and (states := task.result()[1]) is not None:
                    states.close()


def _closing_states(
    found: tuple[RunReport, StateFile | None],
) -> Generator[tuple[RunReport, StateFile | None], None, None]:
    try:
        yield found
    finally:
        if found[1] is not None:
            found[1].close()


def _scratch_states(plan: Plan) -> StateFile:
    """A scratch file with room for the state of every row of every group."""
    rows = plan.problem.query_tokens
    return scratch_file(plan.budget.scratch, plan.lane_states, lambda group, start: group * rows + start)


def _merge_lane(plan: Plan, total: StateFile, own: StateFile) -> None:
    """Merge ``own``, the states of one lane, into ``total``, the merged states of the lanes before it."""
    blocks = _chunk_block(plan), _chunk_block(plan)
    for group, chunk in _chunks(plan):
        total.begin(group.index)
        own.begin(group.index)
        if own.rows_of(chunk):
            (state, flat), (other, other_flat) = (block.view(group, Range(0, len(chunk))) for block in blocks)
            own.read(chunk, flat)
            if total.rows_of(chunk):
                total.read(chunk, other_flat)
                for name, merged in plan.problem.reduction.merge(other, state).items():
                    state[name][...] = merged
            total.write(chunk, (flat,))


def merge_lanes(
    plan: Plan, states_of: StatesOf, results: Results, check: Callable[[], None] = lambda: None, part: int | None = None
) -> None:
    """Merge the states of all lanes, in the order of the lanes, and pass every row to ``results``.

    With ``part``, merge only that one of ``plan.merge_parts`` ranges of rows. Two states are in memory at a time.
    Repeating the merge gives the same rows. ``check`` is called before each chunk and may raise.
    """
    block = _chunk_block(plan)
    for group, chunk in _chunks(plan, part):
        check()
        (state, flat), merged = block.view(group, Range(0, len(chunk))), None
        for _ in states_of(group, chunk, flat):
            if merged is None:
                merged = {name: array.copy() for name, array in state.items()}
            else:
                merged = plan.problem.reduction.merge(merged, state)
        if merged is None:
            block.layout.clear(state, whole=True)
        results.take(group, chunk, merged or state, in_place=False)


def _states_in(file: StateFile) -> StatesOf:
    def states_of(group: Group, chunk: Range, flat: np.ndarray) -> Iterator[None]:
        file.begin(group.index)
        if file.rows_of(chunk):
            file.read(chunk, flat)
            yield

    return states_of


def _chunk_block(plan: Plan) -> StateBlock:
    """Allocate memory for the state of one chunk."""
    size, layout = plan.chosen.residency, plan.problem.state
    return StateBlock(allocate((size.query_chunk, size.query_heads * layout.row_elements), layout.dtype), layout)


def _chunks(plan: Plan, part: int | None = None) -> Iterator[tuple[Group, Range]]:
    """Iterate over the query chunks of every group, or over those of one of ``plan.merge_parts`` equal shares."""
    cut, groups = plan.build_cover().queries, plan.groups
    every = range(len(groups) * len(cut))
    if part is not None:
        every = every[part * len(every) // plan.merge_parts : (part + 1) * len(every) // plan.merge_parts]
    for number in every:
        if len(chunk := cut[number % len(cut)]):
            yield groups[number // len(cut)], chunk
