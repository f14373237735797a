"""The device buffers that the CUDA kernels of attention need besides inputs and states."""

from __future__ import annotations

from ...kernels.cuda.bounds import BOUND_SLOTS
from ...kernels.cuda.parts import VALUE_SLICE
from ...kernels.cuda.score import layout_of
from ...planner import Problem
from ...planner.buffers import (
    attention_bounds,
    attention_tiling,
    keys_at_once,
    keys_of_block,
    mask_buffers,
    scores_of_launch,
)
from ...planner.protocols import OnGpu
from ...planner.sizes import MEMORY, Buffer, Residency
from ...system.arithmetic import ceil_div


def device_workspace(problem: Problem, sizes: Residency) -> tuple[Buffer, ...]:
    """Return all buffers. Those with two slots have one for each compute stream."""
    dtype = problem.compute_dtype
    numbers = layout_of(problem.attention, sizes.query_heads, problem.head_dim).size(BOUND_SLOTS)  # see ``ScoreMemory``
    numbers_buffer = Buffer("numbers", "numbers of the scores", MEMORY, (1 if numbers else 0, numbers), dtype)
    if OnGpu.of(problem.reduction).walked_window(problem):
        return (numbers_buffer,)
    scores = scores_of_launch(problem, sizes)  # the slices of long values share them
    return (
        *mask_buffers(attention_bounds(problem, sizes), attention_tiling(problem, sizes)),
        numbers_buffer,
        partial_buffer(problem, sizes),
        Buffer("kept scores", "kept scores", MEMORY, (2 if scores else 0, scores), dtype),
    )


def partial_buffer(problem: Problem, sizes: Residency) -> Buffer:
    """Return the buffer for states that a second launch merges: of parts of the keys, or of slices of long values."""
    part_keys = keys_of_block(problem, sizes)
    is_sliced = sizes.state is not None and problem.value_dim > VALUE_SLICE
    size = 0
    if part_keys is not None or is_sliced:
        parts = ceil_div(keys_at_once(problem, sizes), part_keys or problem.key_tokens)
        rows = sizes.query_heads * sizes.query_chunk
        size = parts * rows * (problem.value_dim + 2)
    return Buffer("partial states", "states of parts", MEMORY, (2 if size else 0, size), problem.compute_dtype)
