"""The arrays that a run allocates, by name. Memory tables add up their sizes; the engine allocates exactly these."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np

from ..kernels.cuda.bounds import BOUND_SLOTS, bounded_layers, slot_shape
from ..kernels.cuda.mask_tiling import MaskTiling, PairExtent, can_tile, lean_tiling, mask_grid, mask_tiling
from ..kernels.cuda.parts import kept_scores, part_keys
from ..kernels.selection import HOST_TILE_ROWS, tile_entries, tile_keys
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import is_computed
from ..system.arithmetic import ceil_div
from .groups import COLUMNS, ROWS, WHOLE
from .operands import MASKS, Operand
from .problem import Problem
from .protocols import OnGpu, Reshaping, StateOutputs
from .sizes import DISK, HOST, MEMORY, Buffer, Residency, aligned

# Size and number of the page-locked buffers through which data is copied between host and device. If Python fills
# them, smaller ones would cost more in calls than in copying.
STAGING_BYTES = 4 << 20
STAGING_BUFFERS = 8
# A large job gets this size instead, if its budgets have room: threads then wait less for the interpreter.
LARGE_STAGING_BYTES = 16 << 20
# Number of buffers of that size through which finished rows are copied off the device, each by its own thread.
OUTPUT_SLOTS = 4
# The memory table's names for chunks of inputs; for attention, a CPU holds one query chunk at a time.
_HOST_TERMS = {"q": "query chunk", "k": "key chunks", "v": "value chunks", "bias": "bias of the query chunk"}
_HOST_TERMS |= {name: f"{name} of the query chunk" for name in MASKS}
_DEVICE_TERMS = {**_HOST_TERMS, "q": "query chunks"}


def all_buffers(problem: Problem, sizes: Residency, states: str, *, gpu: bool) -> tuple[Buffer, ...]:
    """Return all buffers of a run. ``states`` says where states are kept between tasks."""
    if gpu:
        buffers = [*device_buffers(problem, sizes), *_host_buffers(problem, sizes, states)]
    else:
        buffers = list(cpu_buffers(problem, sizes))
    if states == DISK:  # two slots for each chunk, so that the last version is not overwritten
        shape = (2 * problem.query_tokens, sizes.query_heads * problem.state.row_elements)
        buffers.append(Buffer("state file", "disk space", DISK, shape, problem.compute_dtype))
    return tuple(buffers)


def cpu_buffers(problem: Problem, sizes: Residency) -> Iterator[Buffer]:
    """Yield the buffers of a run on the CPU."""
    yield from _chunks(problem, sizes, _HOST_TERMS, problem.compute_dtype)
    state_copies = 2 if sizes.writes_behind else 1
    yield from _state_rows("states", "states", MEMORY, sizes, sizes.state_rows * state_copies)
    yield from problem.reduction.workspace(problem, sizes, gpu=False)
    if problem.result.column_outputs:
        yield from _column_buffers(problem, sizes)


def _column_buffers(problem: Problem, sizes: Residency) -> Iterator[Buffer]:
    """Yield the slots for the sums of columns, and a file for the sums that have no slot."""
    layout = problem.column_state
    slots = 0 if problem.columns_in_result else sizes.key_slots
    elements = sizes.key_heads * layout.row_elements
    names = " and ".join(field.name for field in layout.fields)
    yield Buffer("column states", f"chunks of {names}", MEMORY, (slots, sizes.key_chunk, elements), layout.dtype)
    file_tokens = problem.key_tokens if slots and sizes.key_chunk < problem.key_tokens else 0
    yield Buffer("column file", "disk space", DISK, (2 * file_tokens, elements), layout.dtype)


def device_buffers(problem: Problem, sizes: Residency) -> Iterator[Buffer]:
    """Yield the device buffers of a run on a GPU. Inputs and results that are device arrays belong to the caller."""
    # Of the inputs that have the same elements and the same axis, only the first needs slots.
    repeated = {name for names in problem.shared_inputs(across_axes=False) for name in names[1:]}
    for buffer in _chunks(problem, sizes, _DEVICE_TERMS):
        if buffer.name in repeated:
            buffer = replace(buffer, shape=(0, *buffer.shape[1:]))
        yield buffer
    if sizes.box_bytes:
        yield Buffer("box", "box of cells", MEMORY, (1, sizes.box_bytes), "uint8")
    if sizes.state is not None:  # a chunk takes a slot even if the result holds all of its state
        elements = aligned(max(1, sizes.query_chunk * sizes.state_row_bytes)) // np.dtype(sizes.state.dtype).itemsize
        yield Buffer("states", "states", MEMORY, (sizes.state_slots, elements), sizes.state.dtype)
    yield from problem.reduction.workspace(problem, sizes, gpu=True)
    if not needs_output_slots(problem):
        return
    if sizes.state is None:  # one tile for each query slot: one is written while others are copied out
        tile_bytes = aligned(sizes.query_heads * sizes.query_chunk * problem.result.row_bytes)
        yield Buffer("output", "output tiles", MEMORY, (sizes.query_slots, tile_bytes), "uint8")
    else:
        _, slot_bytes = output_slot(problem, sizes)
        yield Buffer("output", "output pieces", MEMORY, (OUTPUT_SLOTS, slot_bytes), "uint8")


def _host_buffers(problem: Problem, sizes: Residency, states: str) -> Iterator[Buffer]:
    """Yield the host's buffers of a run on a GPU: for copies of inputs, for finished rows, and for states."""
    copied_inputs = [operand for operand in problem.operands if not operand.in_place]
    if copied_inputs:
        staging_buffers = STAGING_BUFFERS
    elif problem.result.place == "file":  # a job saves its states through one buffer
        staging_buffers = 1
    else:
        staging_buffers = 0
    # A staging buffer holds at least one vector, and the vectors of a bias are long.
    staging_bytes = _staging_bytes(sizes)
    for operand in copied_inputs:
        vector_bytes = aligned(operand.shape[3] * operand.itemsize)
        if problem.serves_all_tiles(operand) and vector_bytes > 2 * STAGING_BYTES:
            # Pageable memory suffices for a single upload, and takes less than enlarging every staging buffer.
            yield Buffer("key vector", "mask or bias of the keys", HOST, (1, vector_bytes), "uint8")
        else:
            staging_bytes = max(staging_bytes, vector_bytes)
    yield Buffer("pieces", "page-locked staging", HOST, (staging_buffers, staging_bytes), "uint8")

    if needs_output_slots(problem):
        _, slot_bytes = output_slot(problem, sizes)
        shape = (OUTPUT_SLOTS, max(STAGING_BYTES, slot_bytes))
        yield Buffer("locked output", "page-locked output", HOST, shape, "uint8")

    # Between tasks, states wait on the GPU, or all on the host, or in a file, which they reach one chunk at a time.
    waiting_rows = {MEMORY: 0, HOST: problem.query_tokens, DISK: sizes.query_chunk}[states]
    yield from _state_rows("waiting states", "page-locked states", HOST, sizes, waiting_rows)


def _staging_bytes(sizes: Residency) -> int:
    return LARGE_STAGING_BYTES if sizes.large_staging else STAGING_BYTES


def _chunks(problem: Problem, sizes: Residency, terms: Mapping[str, str], dtype: str | None = None) -> Iterator[Buffer]:
    """Yield the slots for chunks of each input, which are read as ``dtype`` or, if that is None, as stored.

    ``terms`` names the row of the memory table for an input. Inputs that are used in place get no slots.
    """
    heads_along: dict[str | None, int] = {COLUMNS: sizes.key_heads, ROWS: sizes.query_heads}
    for along, slots, tokens in (
        (COLUMNS, sizes.key_slots, sizes.key_chunk),
        (ROWS, sizes.query_slots, sizes.query_chunk),
    ):
        for name, operand in problem.along(along).items():
            # In a bias, an axis of length 1 is broadcast.
            input_batch, input_heads, input_tokens, dim = operand.shape
            heads = heads_along[problem.reduction.axis_of(name)]
            slot_heads = heads
            if Reshaping.of(problem.reduction).mixed_heads:  # a block has all heads of its batch entries
                slot_heads = heads // problem.query_heads * input_heads
            slot_heads = _distinct_heads(min(slot_heads, input_batch * input_heads), operand)
            slot_tokens = min(math.ceil(tokens * problem.tokens_per_row[name]), input_tokens)
            term = f"chunks of {name}" if name in problem.paged_names else terms.get(name, f"chunks of {name}")
            # Masks stay boolean.
            slot_dtype = dtype if dtype and name not in MASKS else operand.dtype
            slot_count = 0 if operand.in_place else slots
            if problem.serves_all_tiles(operand):
                slot_count = min(slot_count, 1)
            yield Buffer(name, term, MEMORY, (slot_count, slot_heads, slot_tokens, dim), slot_dtype)
    for name, operand in problem.along(WHOLE).items():  # such as weights, which are resident in full
        shape = math.prod(operand.shape[:2]), *operand.shape[2:]
        yield Buffer(name, name, MEMORY, (0 if operand.in_place else 1, *shape), dtype or operand.dtype)


def _distinct_heads(heads: int, operand: Operand) -> int:
    """Return how many heads a block of ``operand`` holds at most, for groups of this many ``heads``."""
    repeats = operand.head_repeats
    if heads % repeats == 0 or repeats % heads == 0:
        return ceil_div(heads, repeats)
    # A group of one batch entry may begin at the last repetition of a head.
    return min(1 + ceil_div(heads - 1, repeats), operand.shape[1] // repeats)


def _state_rows(name: str, term: str, place: str, sizes: Residency, rows: int) -> Iterator[Buffer]:
    """Yield a buffer for the states of ``rows`` consecutive tokens."""
    if sizes.state is not None:
        yield Buffer(name, term, place, (rows, sizes.query_heads * sizes.state.row_elements), sizes.state.dtype)


def mask_tile_bytes(problem: Problem, sizes: Residency) -> int:
    """Return the size of a computed tile on the CPU; 0 if the mask is not computed."""
    if not is_computed(problem.attention.mask):
        return 0
    entry_bytes = min(sizes.query_chunk, HOST_TILE_ROWS) * min(sizes.key_chunk, tile_keys(sizes.query_chunk))
    return entries_of_tile(problem, sizes) * entry_bytes


def max_tile_entries(problem: Problem) -> int:
    """Return for how many batch entries a computed tile on the CPU may have booleans."""
    return tile_entries(problem.definition.mask, problem.query_tokens, problem.key_tokens)


def entries_of_tile(problem: Problem, sizes: Residency) -> int:
    """Return for how many batch entries a computed tile of these ``sizes`` has booleans."""
    return min(max_tile_entries(problem), max(1, sizes.query_heads // problem.query_heads))


def device_tiling(problem: Problem, sizes: Residency, mask: Mask, bounds_bytes: int) -> MaskTiling | None:
    """Return the tiles into which a GPU fills the ``mask`` of rows over columns; None if its kernel reads it directly.

    Tiles bring their own bounds, so a lean scratch also gets the ``bounds_bytes`` that the mask's layers would take.
    """
    if sizes.lean_scratch:
        lean_launch = PairExtent(1, 1, sizes.query_chunk, sizes.key_chunk)
        return lean_tiling(mask, lean_launch, bounds_bytes) if is_computed(mask) else None
    if not can_tile(mask):
        return None
    # If keys own the rows, the plan swaps the names of the heads, and the arrays are transposed.
    entry_heads = max(problem.query_heads, problem.key_heads)
    heads = max(sizes.query_heads, sizes.key_heads)
    arrays = [PairExtent(*operand.shape) for operand in problem.masks]
    if problem.axes["q"] == COLUMNS:
        arrays = [array._replace(rows=array.keys, keys=array.rows) for array in arrays]
    if is_computed(mask) and mask_grid(mask, arrays, problem.batch, entry_heads) != (1, 1):
        heads = 1  # a launch has only one such mask
    # The blocks of a step may lie far apart.
    keys = sizes.key_chunk if sizes.key_slots == 1 else problem.key_tokens
    launch = PairExtent(max(1, heads // entry_heads), min(heads, entry_heads), sizes.query_chunk, keys)
    whole = PairExtent(problem.batch, entry_heads, problem.query_tokens, problem.key_tokens)
    return mask_tiling(mask, arrays, whole, launch)


def attention_bounds(problem: Problem, sizes: Residency) -> Buffer:
    """Return the slots for the bounds of each layer of the mask, for the CUDA kernels of attention."""
    mask = problem.attention.mask
    row_bytes = 2 * 8  # a lower and an upper bound
    padded_rows = aligned(sizes.query_chunk * row_bytes) // row_bytes
    shape = BOUND_SLOTS * bounded_layers(mask), *slot_shape(mask, sizes.query_heads, problem.query_heads, padded_rows)
    return Buffer("bounds", "bounds of the rows", MEMORY, shape, "int64")


def attention_tiling(problem: Problem, sizes: Residency) -> MaskTiling | None:
    """Return the ``device_tiling`` of attention."""
    return device_tiling(problem, sizes, problem.attention.mask, attention_bounds(problem, sizes).size_bytes)


def mask_buffers(bounds: Buffer, tiling: MaskTiling | None) -> tuple[Buffer, Buffer]:
    """Return the buffers "bounds" and "mask tiles". A mask needs only one of them, and the other has no slots."""
    if tiling is None:
        return bounds, Buffer("mask tiles", "mask tiles", MEMORY, (0, 0), "bool")
    no_bounds = replace(bounds, shape=(0, 1, 0))
    return no_bounds, Buffer("mask tiles", "mask tiles", MEMORY, (1, tiling.size_bytes), "bool")


def max_launch_keys(problem: Problem, sizes: Residency) -> int | None:
    """Return the limit on the keys of a launch, if any. Without states, a step cannot be cut into launches."""
    return None if sizes.state is None else problem.max_launch_keys


def keys_at_once(problem: Problem, sizes: Residency) -> int:
    """Return the most keys that a launch can have."""
    resident_keys = min(problem.key_tokens, sizes.key_chunk * sizes.key_slots)
    return min(resident_keys, max_launch_keys(problem, sizes) or resident_keys)


def keys_of_block(problem: Problem, sizes: Residency) -> int | None:
    """Return how many keys a thread block takes if few rows see many keys, or None if it takes all keys of a launch.

    Keys that are copied in compete with the states of the parts for the budget, so the plan decides about them.
    """
    if sizes.whole_keys or not (problem.unpaged_keys_in_place or sizes.divides_copied_keys):
        return None
    # Dividing the keys changes the bits. A job does not record whether its scratch is lean, so it always divides them.
    if sizes.lean_scratch and problem.result.place != "file":
        return None
    if OnGpu.of(problem.reduction).walked_window(problem):
        return None
    return part_keys(sizes.key_heads, sizes.rows_per_key_head, keys_at_once(problem, sizes))


def scores_of_launch(problem: Problem, sizes: Residency) -> int:
    """Return how many scores a launch of attention keeps from one slice of long values to the next."""
    shape = sizes.query_heads, sizes.query_chunk, keys_at_once(problem, sizes)
    return 0 if sizes.lean_scratch else kept_scores(problem.q.dtype, problem.head_dim, problem.value_dim, *shape)


def output_slot(problem: Problem, residency: Residency) -> tuple[int, int]:
    """Return the number of rows and the size in bytes of a slot for finished rows.

    A row here has all heads that the group has of one batch entry. A slot holds at most one query chunk of the group,
    and at most a staging buffer unless a single row is larger.
    """
    heads = min(residency.query_heads, problem.query_heads)
    entries = 1 if residency.lean_scratch else residency.query_heads // heads
    row_bytes = heads * problem.result.row_bytes
    padding = 8 * (len(problem.result.outputs) - 1)  # to align each output
    rows = min(max(1, (_staging_bytes(residency) - padding) // row_bytes), entries * residency.query_chunk)
    return rows, aligned(rows * row_bytes + padding)


def needs_output_slots(problem: Problem) -> bool:
    """Whether finished rows are copied off the device through slots, and not from their states."""
    outputs = StateOutputs.of(problem.reduction)
    result = problem.result
    if result.on_device or outputs.returns_state:
        return False
    if not outputs.finishes_in_field or result.place != "new array":
        return True
    return result.outputs[0].dtype != problem.compute_dtype
