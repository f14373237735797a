"""Allocates the memory of a plan, on the CPU or a GPU."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

import numpy as np

from ..kernels.cuda.failures import failures_on
from ..planner import Plan
from ..storage.base.halves import load_conversions
from ..storage.sources.inputs import Inputs
from ..system import maps
from ..system.errors import DeviceError
from ..system.gpu_capture import refuse_in_capture
from ..system.gpu_scope import gpu_scope
from ..system.lazy_loading import LazyModule
from ..system.trace import span
from ..system.workers import stack_bytes
from .host import HostResident
from .reads import load_reader
from .results import OutputResults
from .schedule import Work
from .statefile import StateFile
from .states import scratch_file

if TYPE_CHECKING:
    from .cuda import arena as cuda_arena
    from .cuda import resident as cuda_resident
else:
    cuda_arena = LazyModule(".cuda.arena", __package__)
    cuda_resident = LazyModule(".cuda.resident", __package__)

# Growth of the C heap during a run that the plan does not count: objects of Python and HDF5.
HEAP_BYTES = 8 << 20
# A GPU with less free memory may have no room for the kernels, their self-tests and a small plan.
MIN_FREE_GPU_BYTES = 512 << 20


def is_gpu_available(index: int) -> bool:
    """Whether GPU ``index`` can be opened, and has enough free memory to start a run."""
    try:
        with gpu_scope(index):
            return cuda_arena.obtainable_bytes() >= MIN_FREE_GPU_BYTES
    except DeviceError:  # no room for a context, or another process has the GPU to itself
        return False


@span("load the kernel")
def make_ready(plan: Plan) -> None:
    """Load the CPU kernel, and check that the system grants the memory of the whole run. Call it before the run starts.

    Raises MemoryError. Without this check a later refusal could not be handled: LLVM ends the process, and Python waits
    forever for a thread that could not start. The memory is released at once, and no page of it is touched.

    On a GPU, load and test the kernels instead. Raises DeviceError.
    """
    problem = plan.problem
    sizes = plan.chosen.residency
    if plan.device == "cpu":
        problem.reduction.load(problem, sizes, gpu=False)
        load_conversions()
        load_reader(plan)
        threads = 2 * sizes.threads + 3  # kernel and output; read-ahead, progress bar, commits
        maps.allocate(plan.memory_bytes + threads * stack_bytes() + HEAP_BYTES, np.uint8)
    else:
        first, *others = (int(name.removeprefix("cuda:")) for name in plan.device.split(","))
        # The others are of the same model, so they can differ only by what has failed on them.
        for index in (first, *filter(failures_on, others)):
            with gpu_scope(index):
                refuse_in_capture("computes block by block, and waits for the GPU")
                cuda_arena.make_room(plan.memory_bytes)
                problem.reduction.load(problem, sizes, gpu=True)


def allocate(
    plan: Plan, inputs: Inputs, results: OutputResults, file: StateFile | None, first: Work | None, stack: ExitStack
) -> HostResident | cuda_resident.DeviceResident:
    """Allocate exactly the buffers of the plan; ``stack`` releases them.

    ``file`` is the state file of a job. ``first`` is the first work item: on a GPU, the copies of its blocks have been
    started when this function returns.
    """
    if file is None and plan.chosen.states_on_disk and not plan.no_states:
        file = stack.enter_context(closing(scratch_file(plan.budget.scratch, plan.chosen.buffer("state file"))))
    if plan.device == "cpu":
        return HostResident(plan, inputs, results, file, stack)
    return cuda_resident.DeviceResident(plan, inputs, results.sink, file, first, stack, results.empty_rows)
