"""Runs all lanes of a plan in one process. A resumable job runs each lane separately, perhaps elsewhere.

Lanes that see different keys of the same rows leave partial states, which are merged in the order of the lanes. Both
ways of running a plan therefore give the same bits.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

import numpy as np

from ..planner import Group, Plan
from ..scoring.ranges import Range
from ..scoring.state_layout import State
from ..storage.sources.inputs import Inputs
from ..system.maps import allocate
from ..system.ordered import results_in_order
from ..system.workers import Pool
from .executor import RunReport, run
from .progress import Progress
from .resident import Resident
from .results import OutputResults
from .schedule import BEGIN, Position, Work
from .statefile import StateFile
from .states import scratch_file

# Fills the array with the state that each lane has for a chunk, one lane per iteration. Lanes without one are skipped.
StatesOf = Callable[[Group, Range, np.ndarray], Iterator[None]]


class _Lane:
    """A ``Checkpoint`` that saves nothing. It has the lane's file of states, if any, and ends the lane on request."""

    start = BEGIN

    def __init__(self, states: StateFile | None, cancelled: threading.Event) -> None:
        self.states = states
        self._cancelled = cancelled

    def reached(self, position: Position, resident: Resident) -> None:
        if self._cancelled.is_set():
            raise CancelledError

    def done(self, work: Work) -> None:
        """Nothing to do."""


def run_lanes(plan: Plan, inputs: Inputs, results: OutputResults, progress: Progress) -> RunReport:
    """Compute all lanes of ``plan`` and pass each row to ``results`` once it has seen all of its keys.

    Each device of the plan computes one lane at a time, in a thread of its own if there are several.
    """
    start_s = time.perf_counter()
    bytes_read_before = inputs.bytes_read
    devices = plan.device.split(",")
    free_devices: SimpleQueue[str] = SimpleQueue()
    for device in devices:
        free_devices.put(device)
    cancelled = threading.Event()
    lane_files: dict[int, StateFile] = {}  # the states of lanes that are not merged yet

    def run_lane(lane: int) -> RunReport:
        if cancelled.is_set():
            raise CancelledError
        if plan.lanes_share_rows:
            lane_files[lane] = _scratch_states(plan)
        device = free_devices.get()
        try:
            checkpoint = _Lane(lane_files.get(lane), cancelled)
            return run(replace(plan, device=device), inputs, results, progress, checkpoint, lane)
        finally:
            free_devices.put(device)

    with ExitStack() as stack:
        stack.callback(_close_all, lane_files)
        # If lanes share rows, each leaves partial states in a file. These are merged into one, in the order of the
        # lanes, and the rows are finished from it at the end. Otherwise each lane passes on its finished rows itself.
        merged_file = stack.enter_context(closing(_scratch_states(plan))) if plan.lanes_share_rows else None
        reports: Iterator[RunReport]
        if len(devices) > 1:
            pool = stack.enter_context(closing(Pool(len(devices), "device")))
            stack.callback(cancelled.set)  # after an error, the other devices stop soon
            futures = (pool.submit(run_lane, lane) for lane in range(plan.lanes))
            reports = results_in_order(futures, ahead=len(devices))  # no more, because unmerged states may be large
        else:
            reports = map(run_lane, range(plan.lanes))
        total = RunReport(elapsed_s=0.0, flops=0, input_read_bytes=0, state_moved_bytes=0)
        for lane, report in enumerate(reports):
            total += report
            if merged_file is not None:
                with closing(lane_files.pop(lane)) as lane_file:
                    _merge_lane(plan, merged_file, lane_file)
        if merged_file is not None:
            merge_lanes(plan, partial(_states_of_file, merged_file), results)
    # Lanes overlap in time and share the inputs' counter, and each reports the operations of the whole problem.
    return replace(
        total,
        elapsed_s=time.perf_counter() - start_s,
        flops=plan.problem.flops,
        input_read_bytes=inputs.bytes_read - bytes_read_before,
    )


def _close_all(files: dict[int, StateFile]) -> None:
    for file in files.values():
        file.close()


def _scratch_states(plan: Plan) -> StateFile:
    """A scratch file with room for the state of every row of every group."""
    rows = plan.problem.query_tokens
    return scratch_file(plan.budget.scratch, plan.lane_states, lambda group, start: group * rows + start)


def _merge_lane(plan: Plan, merged_file: StateFile, lane_file: StateFile) -> None:
    """Merge the states of one lane into ``merged_file``, which has the merged states of the lanes before it."""
    # Both iterators yield the same chunks, each with its own memory.
    for lane, earlier in zip(_chunks(plan), _chunks(plan), strict=True):
        if not _read_state(lane_file, lane.group, lane.rows, lane.flat):
            continue
        if _read_state(merged_file, lane.group, lane.rows, earlier.flat):
            for name, array in plan.problem.reduction.merge(earlier.state, lane.state).items():
                lane.state[name][...] = array
        merged_file.write(lane.rows, (lane.flat,))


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
        if merged is None:  # no lane has a state for these rows
            plan.problem.state.clear(state, whole=True)
            merged = state
        results.take(group, chunk, merged, in_place=False)


def _read_state(file: StateFile, group: Group, chunk: Range, flat: np.ndarray) -> bool:
    """Fill ``flat`` with the state of a chunk, and return whether ``file`` has one."""
    file.begin(group.index)
    if not file.rows_of(chunk):
        return False
    file.read(chunk, flat)
    return True


def _states_of_file(file: StateFile, group: Group, chunk: Range, flat: np.ndarray) -> Iterator[None]:
    """The ``StatesOf`` a single file."""
    if _read_state(file, group, chunk, flat):
        yield


class _Chunk(NamedTuple):
    """A query chunk of a group, with memory for its state: as fields, and as one ``flat`` array."""

    group: Group
    rows: Range
    state: State
    flat: np.ndarray


def _chunks(plan: Plan, part: int | None = None) -> Iterator[_Chunk]:
    """Iterate over the query chunks of every group, or over those of one of ``plan.merge_parts`` equal shares.

    All chunks use the same memory for their state.
    """
    cut = plan.build_cover().queries
    groups = plan.groups
    sizes = plan.chosen.residency
    layout = plan.problem.state
    memory = allocate(sizes.query_chunk * sizes.query_heads * layout.row_elements, layout.dtype)
    count = len(groups) * len(cut)
    numbers = range(count)
    if part is not None:
        numbers = numbers[part * count // plan.merge_parts : (part + 1) * count // plan.merge_parts]
    for number in numbers:
        group_index, chunk_index = divmod(number, len(cut))
        rows = cut[chunk_index]
        if len(rows):
            group = groups[group_index]
            shape = group.rows_shape(rows)
            yield _Chunk(group, rows, layout.view(memory, shape), layout.flat(memory, shape))
