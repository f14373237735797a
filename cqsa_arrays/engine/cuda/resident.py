"""The resources of a run on a GPU: its device memory, streams, threads and kernel."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import cycle
from typing import Any, NamedTuple, cast

import cupy
import numpy as np
from cupy.cuda import Event, Stream

from ...kernels.cuda.bounds import BOUND_SLOTS
from ...planner import Group, Plan
from ...planner.buffers import OUTPUT_SLOTS, needs_output_slots
from ...planner.kernel import Part
from ...planner.memory_table import READER_THREADS
from ...planner.protocols import OnGpu
from ...planner.sizes import MEMORY
from ...planner.spare import without_large_staging
from ...scoring.ranges import Range
from ...storage import ArraySink, Sink
from ...storage.sources.inputs import Inputs
from ...system.cupy_internals import cublas_handle
from ...system.errors import DeviceError
from ...system.gpu_scope import gpu_scope
from ...system.maps import allocate
from ...system.trace import add_span, now
from ...system.workers import reusable_workers
from ..empty_rows import EmptyRowCount
from ..key_vectors import kernel_parts
from ..pages import shared_buffers
from ..resident import Resident
from ..schedule import Work
from ..statefile import StateFile
from .arena import Arena, StagingPool, try_pinned
from .copy_threads import CopyThreads, started
from .kernel import DeviceState, QueuedKernel
from .output_writer import OutputWriter
from .pages import Access, DevicePages, access_to
from .results import DeviceResults, OutputSlices, OutputTiles, ResultArrays
from .row_counter import EmptyRowCounter
from .states import DeviceStates
from .transfer import open_transfers
from .upload import UploadPipeline

# Launches on different streams overlap, so that one starts while the last blocks of another run.
STREAMS = 2
# How far files are read ahead into the page cache. A group of heads needs most of its blocks early in its run time.
READ_AHEAD_BYTES = 1 << 30


class _Launch(NamedTuple):
    """A part that is queued on a stream. ``held`` must stay alive until the event ``finished``."""

    finished: Event
    part: Part
    submitted: int  # the time for the trace
    held: object


class _Staging(NamedTuple):
    """The page-locked buffers for ``uploads`` and, if threads write them, for ``outputs``. ``plan`` has their sizes."""

    plan: Plan
    uploads: StagingPool
    outputs: StagingPool | None


class DeviceResident(Resident):
    """The resources of a run on a GPU. Its methods queue work, and wait at most until copies are on their stream.

    It allocates the buffers of the plan, which ``stack`` releases, and small flags to count the ``empty_rows``. Copies
    of the blocks of ``first``, the first work of the run, start before the rest is allocated. Its streams wait for no
    other stream: the inputs must be complete.
    """

    pages: dict[str, DevicePages]
    states: DeviceStates | None

    def __init__(
        self, plan: Plan, inputs: Inputs, sink: Sink, file: StateFile | None, first: Work | None, stack: ExitStack,
        empty_rows: EmptyRowCount | None = None,
    ) -> None:  # fmt: skip
        def slots_of(name: str) -> list[Any]:
            return arena.take(chosen.buffer(name))

        problem = plan.problem
        self.problem = problem
        self.read_ahead_bytes = READ_AHEAD_BYTES if problem.on_disk_bytes else None
        self._device = device = stack.enter_context(gpu_scope(int(plan.device.removeprefix("cuda:"))))
        gpu_reduction: OnGpu = OnGpu.of(problem.reduction)
        if gpu_reduction.uses_cublas:
            cublas_handle()  # takes its memory now, when a smaller plan can still make up for it

        plan, staging, output_staging = _plan_with_staging(plan)
        chosen = plan.chosen

        # Inputs.
        accesses = {name: access_to(inputs[name], in_place=operand.in_place) for name, operand in problem.inputs}
        # The compiled loops that copy finished rows to the host, if the output takes their bytes unchanged.
        transfers = open_transfers() if needs_output_slots(problem) and _takes_bytes(sink) else None
        arena = stack.enter_context(Arena())
        stack.enter_context(closing(staging))
        stack.callback(device.synchronize)  # even after an error, no memory is released while the device uses it
        self._upload = upload = _upload_pipeline(accesses.values(), staging, stack)
        arena.allocate(plan.workspace_bytes)  # takes about as long as the copy threads take to start
        if chosen.residency.box_bytes:
            [upload.box] = slots_of("box")
        self.pages = {}
        for names, buffer in shared_buffers(plan, across_axes=chosen.residency.is_square):
            name = names[0]
            pages = DevicePages(inputs[name], accesses[name], upload, arena, buffer, problem.reduction.axis_of(name))
            self.pages |= dict.fromkeys(names, pages)
        self._preload(first)

        # The kernel and its streams.
        self._kernel: QueuedKernel = gpu_reduction.device_kernel(problem, chosen.residency, slots_of)
        stream_count = 1 if self._kernel.is_serial else min(STREAMS, chosen.query_parts * len(plan.groups))
        streams = cycle([Stream(non_blocking=True) for _ in range(stream_count)])
        # A new chunk gets the next stream. It keeps that stream until it is finished, so that the work on its state
        # needs no other synchronization.
        self._streams: dict[tuple[Group, Range], Stream] = defaultdict(streams.__next__)
        self._in_flight: deque[_Launch] = deque()

        # Outputs.
        self._counter: EmptyRowCounter | None = None
        if empty_rows is not None and plan.no_states:
            empty_rows.is_complete = False
        elif empty_rows is not None:
            self._counter = stack.enter_context(closing(EmptyRowCounter(empty_rows)))
        self._writer: OutputWriter | None = None
        self._results: DeviceResults
        if output_staging is not None:  # threads copy finished rows off the device, and write them
            workers = stack.enter_context(reusable_workers(OUTPUT_SLOTS, "output"))
            self._writer = stack.enter_context(closing(OutputWriter(sink, transfers, workers, output_staging)))
            results_class = OutputTiles if plan.no_states else OutputSlices
            self._results = results_class(plan, self._kernel, self._writer, slots_of("output"))
        else:  # rows are finished in the result on the device, or copied from their states
            self._results = ResultArrays(cast("ArraySink", sink), self._kernel)

        # States. There are none if each launch finishes its rows.
        self.states = None
        if not plan.no_states:
            accumulator = cast("ArraySink", sink).first if plan.states_in_result else None
            file_staging = np.empty(0, np.uint8) if file is None else _file_staging(plan, staging, stack)
            self.states = DeviceStates(plan, slots_of("states"), accumulator, file, file_staging)

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        assert work.step is not None
        chunk = work.step.queries
        states = self.states  # None if the launch finishes its rows, which it then writes to ``out``
        self._upload.submit()  # starts the copies that ``load`` has requested
        self._preload(upcoming)  # as far as slots are free
        stream = self._streams[work.group, chunk]
        state = states.load(chunk, work.rows, stream) if states else None
        out = None if states else self._results.target(work.group, chunk, work.rows)
        for kernel_part in kernel_parts(self.problem, part):
            finished = self._launch(kernel_part, state, out, stream)
            if state is not None:
                state = state._replace(fresh=False)
        for pages in self.pages.values():
            pages.release(stream, finished)  # their slots may be refilled after that event
        self._preload(upcoming)  # the remaining blocks, into slots that this launch reads
        if states:
            states.store(chunk, work.rows, finished)
            if upcoming is not None and upcoming.step is not None and upcoming.group == work.group:
                states.preload(upcoming.step.queries)

    def _launch(self, part: Part, state: DeviceState | None, out: Any, stream: Stream) -> Event:
        """Queue the kernel on ``stream``, and return the event that follows it."""

        def wait_for_blocks() -> None:  # the kernel calls this before it launches
            for pages in self.pages.values():
                pages.make_stream_wait(stream)

        with stream:
            held = self._kernel.accumulate(part, state, out, wait_for_blocks)
            finished = Event(disable_timing=True)
        finished.record(stream)
        self._in_flight.append(_Launch(finished=finished, part=part, submitted=now(), held=held))
        # Queue enough launches to keep the device busy, and few enough for an interruption to take effect soon.
        # Each launch in flight holds one of the ``BOUND_SLOTS`` for its mask, and the next needs a free one.
        while self._in_flight and (len(self._in_flight) >= BOUND_SLOTS or self._in_flight[0].finished.done):
            self.catch_up()
        return finished

    def _preload(self, work: Work | None) -> None:
        """Start to copy blocks of ``work`` into slots that no loaded block needs."""
        if work is not None and work.begins_step:
            for pages, tokens in self.reads(work):
                cast("DevicePages", pages).preload(work.group, tokens)
            self._upload.submit()

    def catch_up(self) -> bool:
        if not self._in_flight:
            return False
        launch = self._in_flight.popleft()
        launch.finished.synchronize()
        add_span("launch, until it was seen to end", launch.submitted, f"cuda:{self._device.id}")
        launch.part.report(launch.part.rows.tokens)
        return True

    def take(self, group: Group, rows: Range) -> None:
        stream = self._streams[group, rows]  # unlike pop(), this gives a stream to rows that had no launch
        del self._streams[group, rows]
        if self.states:
            state, release = self.states.finish(rows, stream)
            if self._counter is not None:
                self._counter.add(state, rows, stream)
            self._results.take(group, rows, stream, state, release)
        else:
            self._results.take(group, rows, stream, None, lambda after: None)

    def synchronize(self) -> None:
        if self._writer is not None:
            self._writer.wait()
        self._device.synchronize()

    def finish(self) -> None:
        self._upload.close()  # no more blocks will be requested
        while self.catch_up():
            pass
        self.synchronize()
        if self._counter is not None:
            self._counter.finish()


def _plan_with_staging(plan: Plan) -> _Staging:
    """Return the staging buffers of ``plan``. If the system refuses large ones, the plan changes to small ones.

    Large buffers are all made now, because blocks and finished rows are cut to their size.
    """
    if plan.chosen.residency.large_staging:
        with suppress(DeviceError):  # this frees those that were granted
            return _staging_of(plan, locks_now=True)
        plan = replace(plan, chosen=without_large_staging(plan.problem, plan.chosen))
    # States on the host can do without page-locked memory, so they come last.
    return _staging_of(plan, locks_now=plan.chosen.states != MEMORY)


def _staging_of(plan: Plan, *, locks_now: bool) -> _Staging:
    """Return the pools that ``plan`` needs. Unless ``locks_now``, each buffer is made when it is first used."""
    pieces = plan.chosen.buffer("pieces")  # the first axis counts the buffers
    uploads = StagingPool(max(1, pieces.shape[0]), pieces.slot_bytes)
    if locks_now and pieces.size_bytes:
        uploads.fill()
    if not needs_output_slots(plan.problem):
        return _Staging(plan, uploads, None)
    outputs = StagingPool(OUTPUT_SLOTS, plan.chosen.buffer("locked output").slot_bytes)
    if locks_now:
        outputs.fill()
    return _Staging(plan, uploads, outputs)


def _upload_pipeline(accesses: Collection[Access], staging: StagingPool, stack: ExitStack) -> UploadPipeline:
    """Return a pipeline with copy threads, reader threads or both, as the inputs need: at most ``READER_THREADS``."""
    has_copies = Access.COPIED in accesses
    has_reads = Access.READ in accesses
    thread_count = max(1, READER_THREADS // 2) if has_copies and has_reads else READER_THREADS
    # With the usual priority, a kernel that makes patches would wait until all blocks of a launch have started.
    stream = Stream(non_blocking=True, priority=-1)
    readers = stack.enter_context(reusable_workers(thread_count, "reader")) if has_reads else None
    copy_threads = None
    if has_copies:
        copy_threads = stack.enter_context(started(CopyThreads(open_transfers(), staging, stream, thread_count)))
    return stack.enter_context(closing(UploadPipeline(cupy.cuda.Device(), staging, stream, copy_threads, readers)))


def _file_staging(plan: Plan, staging: StagingPool, stack: ExitStack) -> np.ndarray:
    """Return the memory for states on their way to and from a file. Uploads leave one staging buffer for it."""
    if plan.chosen.states_on_disk:
        size_bytes = plan.chosen.buffer("waiting states").size_bytes
        pinned = try_pinned(size_bytes)
        return allocate(size_bytes, np.dtype(np.uint8)) if pinned is None else pinned
    buffer = stack.enter_context(staging.lent())
    buffer.wait()
    return buffer.memory


def _takes_bytes(sink: Sink) -> bool:
    """Whether the only output is an array to which vectors can be copied byte by byte."""
    if not isinstance(sink, ArraySink):
        return False
    array, *others = sink.arrays.values()
    return not others and array.ndim == 4 and (array.shape[3] == 1 or array.strides[3] == array.itemsize)
