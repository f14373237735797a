"""The resources of a run on a GPU: its device memory, streams, threads and kernel."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any

import cupy

from ...planner import Group, Plan, Problem
from ...planner.buffers import OUTPUT_SLOTS, needs_output_slots, output_slot
from ...planner.kernel import Part
from ...planner.memory_table import READER_THREADS
from ...planner.reduction import OnGpu, StateOutputs
from ...planner.sizes import DISK, HOST
from ...scoring.ranges import Range
from ...storage import ArraySink
from ...system.gpu_scope import gpu_scope
from ...system.workers import Workers, reusable_workers
from ..resident import Inputs, Operands
from ..results import OutputResults, Results
from ..schedule import Work
from ..statefile import StateFile
from ..states import scratch_file
from .arena import Arena, StagingPool, allocate_pinned
from .copy_threads import CopyThreads, started
from .kernel import DeviceKernel, QueuedKernel
from .output_writer import OutputWriter
from .pages import Access, DevicePages, access_to
from .results import (
    DeviceArrayOutput,
    DeviceOutput,
    DeviceResults,
    DeviceStatistics,
    DeviceTiles,
    FinishedInState,
    FinishedRows,
)
from .states import DeviceStates, NoStates, PinnedStates, SavedStates, SpillStore, StatesOnDisk
from .streams import ComputeStreams
from .transfer import Transfers, open_transfers
from .upload import UploadPipeline

STREAMS = 2
# How far files are read ahead into the page cache. A group of heads needs most of its blocks early in its run time.
READ_AHEAD_BYTES = 1 << 30


@dataclass(slots=True)
class DeviceResident:
    """``Resident`` on a GPU: methods put work on streams, and wait at most until copies are on their stream."""

    kernel: DeviceKernel
    operands: Operands[DevicePages]
    states: DeviceStates | NoStates
    results: DeviceResults
    compute: ComputeStreams
    upload: UploadPipeline
    read_ahead_bytes: int | None
    group: Group | None = None  # the current one

    def begin(self, group: Group) -> None:
        """Switch to another group of heads; finished rows of the previous one may still be being written."""
        self.operands.begin(group)
        self.states.begin(group)
        self.group = group

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        """Launch ``work`` on the stream of its rows, with the blocks that were loaded last."""
        step, rows = work.step, work.rows
        assert step is not None
        assert self.group is not None, "begin() comes first"
        self.upload.submit()
        _preload(self.operands, self.upload, upcoming)
        stream = self.compute.stream_of(self.group, step.queries)
        state = self.states.load(step.queries, rows, stream)
        out = self.results.direct_target(self.group, step.queries, rows) if state.fields is None else None

        def loaded() -> None:
            for pages in self.operands:
                pages.make_stream_wait(stream)

        with stream:
            used = self.kernel.accumulate(part, state, out, loaded)
        self.states.store(step.queries, rows, used)
        for pages in self.operands:
            pages.release(stream, used)
        _preload(self.operands, self.upload, upcoming)  # the rest, in slots that this launch reads
        if upcoming is not None and upcoming.step is not None and upcoming.group == self.group:
            self.states.preload(upcoming.step.queries)

    def catch_up(self) -> bool:
        """Wait for the oldest launch in flight; return False if there is none."""
        return self.kernel.catch_up()

    def take(self, group: Group, rows: Range, *, in_place: bool) -> None:
        """Pass ``rows``, whose last launch is on their stream, to the results."""
        stream = self.compute.release(group, rows)
        state, release = self.states.finish(rows, stream)
        self.results.take(FinishedRows(group, rows, state, stream, release))

    def synchronize(self) -> None:
        """Wait until all finished rows are written and the device is idle."""
        self.results.wait()
        cupy.cuda.Device().synchronize()

    def save(self) -> None:
        """Write the states that have changed to the file of the job."""
        self.states.save()

    def finish(self) -> None:
        """Stop the upload pipeline, because no more blocks will be requested, and wait for all launches and writes."""
        self.upload.close()
        while self.kernel.catch_up():
            pass
        self.results.wait()
        self.compute.synchronize()


def allocate_on_device(
    plan: Plan, inputs: Inputs, results: Results, saved: StateFile | None, first: Work | None, stack: ExitStack
) -> DeviceResident:
    """Allocate the buffers of the plan and nothing else; ``stack`` releases them.

    Copies of the blocks of ``first``, the first work of the run, start before the rest is allocated. The streams of
    the run wait for no other stream: the inputs must be complete.
    """
    device = stack.enter_context(gpu_scope(int(plan.device.removeprefix("cuda:"))))
    device.use()  # compiled code needs a CUDA context, which a thread has only once it has used a device
    problem, named = plan.problem, {name: inputs[name] for name in plan.problem.named}
    if OnGpu.of(problem.reduction).uses_cublas:
        _ = device.cublas_handle  # takes its memory now, when a smaller plan can still make up for it
    accesses = {name: access_to(one, in_place=problem.named[name].in_place) for name, one in named.items()}
    transfers = _transfers(accesses.values(), results, problem)
    arena = stack.enter_context(Arena())
    pieces = plan.chosen.buffer("pieces")
    staging = stack.enter_context(closing(StagingPool(max(1, pieces.shape[0]), pieces.slot_bytes)))
    # Even after an error, no memory is released while a copy or kernel still uses it.
    stack.callback(device.synchronize)
    upload = _upload_pipeline(accesses.values(), device, staging, transfers, stack)
    arena.allocate(plan.workspace_bytes)  # takes about as long as the copy threads take to start
    blocks = {
        name: DevicePages(source, accesses[name], upload, arena, plan.chosen.buffer(name), problem.axes[name])
        for name, source in named.items()
    }
    operands = Operands(blocks, problem)
    _preload(operands, upload, first)
    kernel = OnGpu.of(problem.reduction).device_kernel(
        problem, plan.chosen.residency, lambda name: arena.take(plan.chosen.buffer(name))
    )
    compute = _compute_streams(plan, 1 if isinstance(kernel, QueuedKernel) and kernel.is_serial else STREAMS)
    workers = stack.enter_context(reusable_workers(OUTPUT_SLOTS, "output"))
    device_results = stack.enter_context(closing(_device_results(plan, results, kernel, arena, transfers, workers)))
    saved_states = None if saved is None else SavedStates(saved, staging)
    states = stack.enter_context(closing(_states(plan, device_results.accumulator, arena, saved_states, stack)))
    ahead = READ_AHEAD_BYTES if problem.on_disk_bytes else None
    return DeviceResident(kernel, operands, states, device_results, compute, upload, ahead)


def _compute_streams(plan: Plan, count: int) -> ComputeStreams:
    ranges = plan.chosen.query_parts * len(plan.groups)
    return ComputeStreams(tuple(cupy.cuda.Stream(non_blocking=True) for _ in range(min(count, ranges))))


def _upload_pipeline(
    accesses: Collection[Access],
    device: cupy.cuda.Device,
    staging: StagingPool,
    transfers: Transfers | None,
    stack: ExitStack,
) -> UploadPipeline:
    """Return a pipeline with copy threads, reader threads or both, as the inputs need: at most ``READER_THREADS``."""
    both = Access.COPIED in accesses and Access.READ in accesses
    size = max(1, READER_THREADS // 2) if both else READER_THREADS
    copy_stream = cupy.cuda.Stream(non_blocking=True)
    readers = stack.enter_context(reusable_workers(size, "reader")) if Access.READ in accesses else None
    copy_threads = None
    if Access.COPIED in accesses:
        assert transfers is not None, "host arrays need the compiled copy loops"
        copy_threads = stack.enter_context(started(CopyThreads(transfers, staging, copy_stream, size)))
    return stack.enter_context(closing(UploadPipeline(device, staging, copy_stream, copy_threads, readers)))


def _preload(operands: Operands[DevicePages], upload: UploadPipeline, work: Work | None) -> None:
    """Start to copy blocks of ``work`` into slots that no loaded block needs."""
    if work is None or work.step is None or not work.begins_step:
        return
    for pages, tokens in operands.of(work):
        pages.preload(work.group, tokens)
    upload.submit()


def _states(
    plan: Plan, accumulator: Any | None, arena: Arena, saved: SavedStates | None, stack: ExitStack
) -> DeviceStates | NoStates:
    chosen, layout = plan.chosen, plan.chosen.residency.state
    if layout is None:
        return NoStates()
    spill: SpillStore | None = None
    if chosen.states == HOST:
        spill = PinnedStates()
    elif chosen.states == DISK:
        staging = allocate_pinned(chosen.buffer("waiting states").size_bytes)
        if saved is None:
            file = scratch_file(plan.budget.scratch, chosen.buffer("state file"))
            stack.enter_context(closing(file))
        spill = StatesOnDisk(file if saved is None else saved.file, staging)
    slots = arena.take(chosen.buffer("states"))
    return DeviceStates(slots, layout, accumulator=accumulator, spill=spill, saved=saved)


def _transfers(accesses: Collection[Access], results: Results, problem: Problem) -> Transfers | None:
    """Return the compiled copy loops, or None if no host array is copied from or to."""
    return open_transfers() if _takes_bytes(results, problem) or Access.COPIED in accesses else None


def _device_results(
    plan: Plan,
    results: Results,
    kernel: DeviceKernel,
    arena: Arena,
    transfers: Transfers | None,
    workers: Workers,
) -> DeviceResults:
    problem, holds_states = plan.problem, plan.states_in_result
    assert isinstance(results, OutputResults)
    if StateOutputs.of(problem.reduction).returns_state:
        assert isinstance(results.sink, ArraySink)
        return DeviceStatistics(results.sink, problem.state, holds_states=holds_states)
    if problem.result.on_device:
        assert isinstance(results.sink, ArraySink)
        return DeviceArrayOutput(results.sink, kernel, holds_states=holds_states)
    if (field := StateOutputs.of(problem.reduction).finishes_in_field) and not needs_output_slots(problem):
        assert isinstance(results.sink, ArraySink)
        return FinishedInState(results.sink, kernel, field)
    slots = arena.take(plan.chosen.buffer("output"))
    layout = output_slot(problem, plan.chosen.residency)
    writer = OutputWriter(
        results.sink,
        transfers if _takes_bytes(results, problem) else None,
        workers,
        cupy.cuda.Device(),
        plan.chosen.buffer("locked output").slot_bytes,
    )
    if plan.no_states:
        return DeviceTiles(writer, slots, problem)
    return DeviceOutput(writer, kernel, slots, layout, problem.result.outputs)


def _takes_bytes(results: Results, problem: Problem) -> bool:
    """Whether the only output is a host array to which vectors can be copied byte by byte."""
    if not (isinstance(results, OutputResults) and isinstance(results.sink, ArraySink)) or problem.result.on_device:
        return False
    array, *others = results.sink.arrays.values()
    return not others and array.ndim == 4 and (array.shape[3] == 1 or array.strides[3] == array.itemsize)
