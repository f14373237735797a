"""Allocates the memory of a plan, on the CPU or a GPU."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import cast

import numpy as np

from ..planner import Plan
from ..planner.kernel import QueueingKernel, StreamingKernel
from ..planner.reduction import Blocked
from ..planner.symmetry import is_symmetric
from ..storage.halves import load_conversions
from ..system import maps
from ..system.gpu_scope import gpu_scope
from ..system.trace import span
from ..system.workers import stack_bytes
from .column_states import ColumnStates
from .pages import open_pages
from .pipeline import PipelinedResident
from .reads import load_reader
from .resident import HostResident, Inputs, Operands, Resident
from .results import OutputResults, Results, WriteBehind
from .schedule import Work
from .statefile import StateFile
from .states import open_states, scratch_file

# Growth of the C heap during a run that the plan does not count: objects of Python and HDF5.
HEAP_BYTES = 8 << 20
# Inputs are read this far ahead, so that the disk stays busy during short steps.
READ_AHEAD_BYTES = 64 << 20
# Up to this many rows share one pass over the keys, so the kernel reads them itself. It then copies the state.
MAX_STREAMING_ROWS, MAX_STREAMING_STATE_BYTES = 48, 1 << 20


@span("load the kernel")
def make_ready(plan: Plan) -> None:
    """Load the CPU kernel, and check that the system grants the memory of the whole run. Call it before the run starts.

    Raises MemoryError. Without this check a later refusal could not be handled: LLVM ends the process, and Python waits
    forever for a thread that could not start. The memory is released at once, and no page of it is touched.

    On a GPU, load and test the kernels instead. Raises DeviceError.
    """
    problem, size = plan.problem, plan.chosen.residency
    if plan.device == "cpu":
        problem.reduction.load(problem, size, gpu=False)
        load_conversions()
        load_reader(plan)
        threads = 2 * size.threads + 3  # kernel and output; read-ahead, progress bar, commits
        maps.allocate(plan.memory_bytes + threads * stack_bytes() + HEAP_BYTES, np.uint8)
    else:
        from .cuda.arena import make_room

        first, *_ = plan.device.split(",")  # the others are of the same model
        with gpu_scope(int(first.removeprefix("cuda:"))):
            make_room(plan.memory_bytes)
            problem.reduction.load(problem, size, gpu=True)


def allocate(
    plan: Plan, inputs: Inputs, results: Results, saved: StateFile | None, first: Work | None, stack: ExitStack
) -> Resident:
    """Allocate exactly the buffers of the plan; ``stack`` releases them.

    ``saved`` is the state file of a job. ``first`` is the first work item: on a GPU, the copies of its blocks have been
    started when this function returns.
    """
    if plan.device != "cpu":
        from .cuda.resident import allocate_on_device

        return allocate_on_device(plan, inputs, results, saved, first, stack)

    def slots_of(name: str) -> list[np.ndarray]:
        buffer = plan.chosen.buffer(name)
        return [maps.allocate(buffer.shape[1:], buffer.dtype) for _ in range(buffer.shape[0])]

    problem = plan.problem
    kernel = stack.enter_context(closing(problem.reduction.host_kernel(problem, plan.chosen.residency, slots_of)))
    accumulator = results.accumulator if plan.states_in_result else None
    if saved is None and plan.chosen.states_on_disk:
        saved = stack.enter_context(closing(scratch_file(plan.budget.scratch, plan.chosen.buffer("state file"))))
    states = stack.enter_context(closing(open_states(plan, accumulator, saved)))
    state_bytes = plan.chosen.residency.query_heads * problem.query_tokens * problem.state.row_bytes
    has_few_rows = problem.query_tokens <= MAX_STREAMING_ROWS and state_bytes <= MAX_STREAMING_STATE_BYTES
    streams = has_few_rows and not problem.keys_in_place and isinstance(kernel, StreamingKernel)
    operands = Operands(open_pages(plan, inputs), problem, streams, is_symmetric(problem, plan.chosen.residency))
    # The page cache counts against a control group's limit, which may be little more than the budget.
    ahead_bytes = max(0, min(READ_AHEAD_BYTES, (plan.budget.memory_bytes - plan.memory_bytes) // 2))
    columns = None
    if problem.result.column_outputs:
        assert isinstance(results, OutputResults)
        columns = ColumnStates(plan, results.sink, stack)
    if plan.chosen.residency.writes_behind:
        if Blocked.of(problem.reduction).queues_parts:
            return PipelinedResident(cast("QueueingKernel", kernel), operands, states, results, ahead_bytes)
        results = stack.enter_context(closing(WriteBehind(results)))
    return HostResident(kernel, operands, states, results, ahead_bytes, columns)
