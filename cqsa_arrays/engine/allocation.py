"""Allocates the memory of a plan, on the CPU or a GPU."""

from __future__ import annotations

import importlib.util
import sys
from contextlib import ExitStack, closing

import numpy as np

from ..kernels.cpu.tiles import SMALL_FLOPS
from ..planner import Plan, Problem
from ..scoring.masking.condition import Condition
from ..system import maps
from ..system.forks import preload
from ..system.trace import span
from ..system.workers import stack_bytes
from .pages import Pages
from .resident import HostResident, Inputs, Operands, Resident
from .results import Results
from .schedule import Work
from .statefile import StateFile
from .states import open_states, scratch_file

# Growth of the C heap during a run that the plan does not count: objects of Python and HDF5.
HEAP_BYTES = 8 << 20
# Numba imports SciPy where it is installed. Its OpenBLAS never returns, or ends the process, if it is refused memory.
SCIPY_BYTES = 100 << 20


@span("load the kernel")
def make_ready(plan: Plan) -> None:
    """Load the CPU kernel, and check that the system grants the memory of the whole run. Call it before the run starts.

    Raises MemoryError. Without this check a later refusal could not be handled: LLVM ends the process, and Python waits
    forever for a thread that could not start. The memory is released at once, and no page of it is touched.

    On a GPU, load and test the kernels instead. Raises DeviceError.
    """
    if plan.device == "cpu":
        if "numba" not in sys.modules and importlib.util.find_spec("scipy") is not None:
            maps.allocate(SCIPY_BYTES, np.uint8)
        preload("cqsa_arrays.kernels.cpu.small")  # which imports the others
        from ..kernels.cpu.kernel import load
        from ..kernels.cpu.rows import load_rows

        problem, size, by_rows = plan.problem, plan.chosen.residency, _by_rows(plan.problem)
        (load_rows if by_rows else load)(problem.compute_dtype)
        if problem.flops <= SMALL_FLOPS:  # repeated calls then take no lock of LLVM
            from ..kernels.cpu.small import load_small

            load_small(problem.compute_dtype, by_rows)
        threads = 2 * size.threads + 3  # kernel and output; read-ahead, progress bar, commits
        maps.allocate(plan.memory_bytes + threads * stack_bytes() + HEAP_BYTES, np.uint8)
    else:
        from .cuda.self_test import check_ahead

        check_ahead(plan)


def _by_rows(problem: Problem) -> bool:
    """Whether single rows are computed, not panels of them."""
    from ..kernels.cpu.rows import suits

    attention, shape = problem.attention, (problem.query_tokens, problem.head_dim, problem.value_dim)
    is_plain = attention.score.is_product and attention.bias is None and problem.bias is None
    is_plain &= not isinstance(attention.mask, Condition)
    return is_plain and suits(problem.compute_dtype, *shape, problem.key_tokens)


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
    from ..kernels.cpu.kernel import CpuKernel

    problem, size, scratch = plan.problem, plan.chosen.residency, plan.chosen.buffer("scratch")
    kernel = CpuKernel(
        problem.compute_dtype, rows=size.query_chunk, head_dim=problem.head_dim, value_dim=problem.value_dim,
        scratch=[maps.allocate(scratch.shape[1:], scratch.dtype) for _ in range(scratch.shape[0])],
        enough_items=-(-2 * size.threads // size.query_heads), key_tokens=problem.key_tokens,
        by_rows=_by_rows(problem),
    )  # fmt: skip
    stack.enter_context(closing(kernel))
    accumulator = results.accumulator if plan.states_in_result else None
    if saved is None and plan.chosen.states_on_disk:
        saved = stack.enter_context(closing(scratch_file(plan.budget.scratch, plan.chosen.buffer("state file"))))
    states = stack.enter_context(closing(open_states(plan, accumulator, saved)))
    operands = Operands({name: Pages(source, plan.chosen.buffer(name)) for name, source in inputs.named.items()})
    return HostResident(kernel, operands, states, results, problem)
