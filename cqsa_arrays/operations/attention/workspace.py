"""The device buffers that the CUDA kernels of attention need besides inputs and states."""

from __future__ import annotations

from ...kernels.cuda.bounds import BOUND_SLOTS, diagonals_of
from ...kernels.cuda.parts import value_slice
from ...kernels.cuda.score import layout_of
from ...kernels.selection import DEVICE_TILE_ROWS
from ...planner import Problem
from ...planner.buffers import keys_of_block, mask_tile_bytes, scores_of_launch
from ...planner.sizes import MEMORY, Buffer, Residency, aligned


def bounds_buffer(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for the key bounds of each row of a launch, which masks need unless they are two diagonals."""
    rows = aligned(r.query_chunk * 2 * 8) // (2 * 8)
    mask = problem.attention.mask
    own = mask.by_batch or mask.by_head  # the mask of a single head may need bounds where the whole mask does not
    layers = sum(own or diagonals_of(layer) is None for layer in mask.layers)
    return Buffer("bounds", "bounds of the rows", MEMORY, (BOUND_SLOTS * layers, 2, rows), "int64")


def mask_tiles_buffer(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for one tile of a computed mask. A kernel waits for its last launch before it returns."""
    size = mask_tile_bytes(problem, r, DEVICE_TILE_ROWS)
    return Buffer("mask tiles", "mask tiles", MEMORY, (1 if size else 0, 1, size), "bool")


def numbers_buffer(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for what a launch reads to turn products into scores, such as slopes and tables."""
    size = layout_of(problem.attention, r.query_heads, problem.head_dim).ends[-1]
    return Buffer(
        "numbers", "numbers of the scores", MEMORY, (BOUND_SLOTS if size else 0, 1, size), problem.compute_dtype
    )


def partial_buffer(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for states that a second launch merges: of parts of the keys, or of slices of long values.

    There is one for each compute stream.
    """
    keys, size = keys_of_block(problem, r), 0
    sliced = r.state is not None and problem.value_dim > value_slice(problem.q.dtype, problem.head_dim)
    if keys is not None or sliced:
        parts, rows = -(-problem.key_tokens // (keys or problem.key_tokens)), r.query_heads * r.query_chunk
        size = parts * rows * (problem.value_dim + 2)
    return Buffer("partial states", "states of parts", MEMORY, (2 if size else 0, size), problem.compute_dtype)


def scores_buffer(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for the scores that slices of long values share. There is one for each compute stream."""
    size = scores_of_launch(problem, r)
    return Buffer("kept scores", "kept scores", MEMORY, (2 if size else 0, size), problem.compute_dtype)


def device_workspace(problem: Problem, sizes: Residency) -> tuple[Buffer, ...]:
    """Return all of these buffers."""
    makers = bounds_buffer, mask_tiles_buffer, numbers_buffer, partial_buffer, scores_buffer
    return tuple(make(problem, sizes) for make in makers)
