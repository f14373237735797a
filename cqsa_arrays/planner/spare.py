"""Spend memory that the chosen plan leaves unused on buffers that only save time.

They change no cut and no bit, so they are no part of a plan's identity. Each resume of a job gets them again, or not.
"""

from __future__ import annotations

from dataclasses import replace

from .buffers import LARGE_STAGING_BYTES, all_buffers
from .candidates import Candidate
from .choose import fits_budget
from .groups import WHOLE
from .machine import Machine
from .memory_table import for_devices, host_terms, patch_thread_bytes, terms_of, total_bytes
from .patch_boxes import MAX_BOX_BYTES, box_bytes, box_cells
from .plan import Budget
from .problem import Problem
from .sizes import DEVICE_ALIGNMENT, Residency

# A job that reads or writes this much repays the page-locking of large staging buffers, which takes about 60 ms.
LARGE_JOB_BYTES = 8 << 30
# A step must fill this many of them. Fewer would leave threads idle.
MIN_LARGE_PIECES = 3
# More threads that make patches would mostly wait for the GIL.
MAX_PATCH_THREADS = 8
# A smaller block of patches takes less time to make than to hand to other threads.
MIN_THREADED_BLOCK_BYTES = 4 << 20


def with_spare_memory(problem: Problem, chosen: Candidate, machine: Machine, budget: Budget) -> Candidate:
    """Return ``chosen`` with those optional buffers for which ``budget`` has room."""
    if not machine.gpu:
        return _with_patch_threads(problem, chosen, budget)
    chosen = _with_patch_boxes(problem, chosen, budget)
    return _with_large_staging(problem, chosen, budget)


def without_large_staging(problem: Problem, chosen: Candidate) -> Candidate:
    """Return ``chosen`` with the small staging buffers and output pieces, for a system that refuses the large ones."""
    return _resized(problem, chosen, replace(chosen.residency, large_staging=False))


def _with_patch_threads(problem: Problem, chosen: Candidate, budget: Budget) -> Candidate:
    """Add the threads that make patches for the CPU. All inputs share them."""
    blocks_bytes = [chosen.buffer(name).slot_bytes for name, operand in problem.inputs if operand.patches is not None]
    if not blocks_bytes or max(blocks_bytes) < MIN_THREADED_BLOCK_BYTES:
        return chosen
    affordable = (budget.memory_bytes - chosen.memory_bytes) // patch_thread_bytes(problem)
    threads = min(chosen.residency.threads, MAX_PATCH_THREADS, affordable)
    if threads < 2:
        return chosen
    sizes = replace(chosen.residency, patch_threads=threads)
    return replace(chosen, residency=sizes, terms=terms_of(problem, sizes, chosen.buffers, gpu=False))


def _with_patch_boxes(problem: Problem, chosen: Candidate, budget: Budget) -> Candidate:
    """Add the buffer for a box of cells, from which the GPU makes patches. All inputs share it."""
    spare_bytes = _spare_device_bytes(chosen, budget)
    max_bytes = min(MAX_BOX_BYTES, spare_bytes - spare_bytes % DEVICE_ALIGNMENT)
    size_bytes = 0
    for name, operand in problem.inputs:
        if operand.patches is None:
            continue
        _, _, block_cells, _ = chosen.buffer(name).shape
        cells = box_cells(operand.patches, operand.itemsize, block_cells, max_bytes)
        if cells:
            size_bytes = max(size_bytes, box_bytes(operand.patches, operand.itemsize, cells))
    if not size_bytes:
        return chosen
    return _resized_if_it_fits(problem, chosen, replace(chosen.residency, box_bytes=size_bytes), budget)


def _with_large_staging(problem: Problem, chosen: Candidate, budget: Budget) -> Candidate:
    """Enlarge the staging buffers and output pieces of a job that copies much, and in long blocks."""
    sizes = chosen.residency
    output_bytes = 0 if problem.result.on_device else problem.output_bytes
    if max(chosen.traffic.input_read_bytes, output_bytes) < LARGE_JOB_BYTES:
        return chosen
    slots = [chosen.buffer(name) for name in problem.named if problem.axes[name] != WHOLE]
    upload_bytes = sum(buffer.slot_bytes for buffer in slots if buffer.size_bytes)
    download_bytes = sizes.query_heads * sizes.query_chunk * problem.result.row_bytes if output_bytes else 0
    if max(upload_bytes, download_bytes) < MIN_LARGE_PIECES * LARGE_STAGING_BYTES:
        return chosen
    if budget.host_bytes is not None:  # the bounds of rows and the caches of inputs also live on what is left
        used_bytes = total_bytes(for_devices(chosen.host_terms, budget.devices))
        budget = replace(budget, host_bytes=(used_bytes + budget.host_bytes) // 2)
    return _resized_if_it_fits(problem, chosen, replace(sizes, large_staging=True), budget)


def _resized_if_it_fits(problem: Problem, chosen: Candidate, sizes: Residency, budget: Budget) -> Candidate:
    """Return ``chosen`` with the buffers and memory tables of ``sizes``; unchanged if those exceed a budget."""
    resized = _resized(problem, chosen, sizes)
    if fits_budget(resized, budget) and _spare_device_bytes(resized, budget) >= 0:
        return resized
    return chosen


def _resized(problem: Problem, chosen: Candidate, sizes: Residency) -> Candidate:
    buffers = all_buffers(problem, sizes, chosen.states, gpu=True)
    return replace(
        chosen,
        residency=sizes,
        buffers=buffers,
        terms=terms_of(problem, sizes, buffers, gpu=True),
        host_terms=host_terms(problem, sizes, buffers),
    )


def _spare_device_bytes(candidate: Candidate, budget: Budget) -> int:
    """Return how much more memory the GPU may take. If it shares the RAM, the memory of the host counts too."""
    limit_bytes = budget.memory_bytes
    if budget.shared_bytes is not None:
        host_bytes = total_bytes(for_devices(candidate.host_terms, budget.devices))
        limit_bytes = min(limit_bytes, budget.shared_bytes - host_bytes)
    return limit_bytes - candidate.memory_bytes
