"""The arrays that a run allocates, by name. Memory tables add up their sizes; the engine allocates exactly these."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import numpy as np

from ..kernels.cuda.parts import kept_scores, part_keys
from ..kernels.selection import DEVICE_TILE_ROWS, TILE_KEYS, tile_keys
from ..scoring.masking.condition import is_computed
from .groups import COLUMNS, ROWS, WHOLE
from .operands import MASKS
from .problem import Problem
from .protocols import Reshaping, StateOutputs
from .sizes import DISK, HOST, MEMORY, Buffer, Residency, aligned

# Size and number of the page-locked staging of memory through which data is copied between host and device. Where
# Python fills them, smaller ones would cost more in calls than in copying.
STAGING_BYTES = 4 << 20
STAGING_BUFFERS = 8
# Number of pieces of that size through which finished rows are copied off the device, each by its own thread.
OUTPUT_SLOTS = 4
# The memory table's names for chunks of inputs; for attention, a CPU holds one query chunk at a time.
_HOST_TERMS = {"q": "query chunk", "k": "key chunks", "v": "value chunks", "bias": "bias of the query chunk"}
_HOST_TERMS |= {name: f"{name} of the query chunk" for name in MASKS}
_DEVICE_TERMS = {**_HOST_TERMS, "q": "query chunks"}


def all_buffers(problem: Problem, r: Residency, states: str, *, gpu: bool) -> tuple[Buffer, ...]:
    """Return the buffers of a run in all places; ``states`` is the place where states wait."""
    buffers = [*device_buffers(problem, r), *_host_buffers(problem, r, states)] if gpu else [*cpu_buffers(problem, r)]
    if states == DISK:  # two slots for each, so that the last version is not overwritten
        shape = (2 * problem.query_tokens, r.query_heads * problem.state.row_elements)
        buffers.append(Buffer("state file", "disk space", DISK, shape, problem.compute_dtype))
    return tuple(buffers)


def cpu_buffers(problem: Problem, r: Residency) -> Iterator[Buffer]:
    """Yield the buffers of a run on the CPU."""
    yield from _chunks(problem, r, _HOST_TERMS, problem.compute_dtype)
    yield from _state_rows("states", "states", MEMORY, r, r.state_rows * (1 + r.writes_behind))
    yield from problem.reduction.workspace(problem, r, gpu=False)
    if problem.result.column_outputs:  # slots for the sums of columns, and a file for those that have no slot
        slots, layout = 0 if problem.columns_in_result else r.key_slots, problem.column_state
        elements, names = r.key_heads * layout.row_elements, " and ".join(field.name for field in layout.fields)
        yield Buffer("column states", f"chunks of {names}", MEMORY, (slots, r.key_chunk, elements), layout.dtype)
        tokens = problem.key_tokens if slots and r.key_chunk < problem.key_tokens else 0
        yield Buffer("column file", "disk space", DISK, (2 * tokens, elements), layout.dtype)


def device_buffers(problem: Problem, r: Residency) -> Iterator[Buffer]:
    """Yield the device buffers of a run on a GPU. Inputs and results that are device arrays belong to the caller."""
    yield from _chunks(problem, r, _DEVICE_TERMS)
    if r.state is not None:  # a chunk takes a slot even if the result holds all of its state
        elements = aligned(max(1, r.query_chunk * r.state_row_bytes)) // np.dtype(r.state.dtype).itemsize
        yield Buffer("states", "states", MEMORY, (r.state_slots, elements), r.state.dtype)
    yield from problem.reduction.workspace(problem, r, gpu=True)
    if not needs_output_slots(problem):
        return
    if r.state is None:  # one tile for each query slot: one is written while others are copied out
        tile_bytes = aligned(r.query_heads * r.query_chunk * problem.result.row_bytes)
        yield Buffer("output", "output tiles", MEMORY, (r.query_slots, tile_bytes), "uint8")
    else:
        yield Buffer("output", "output pieces", MEMORY, (OUTPUT_SLOTS, output_slot(problem, r)[1]), "uint8")


def _host_buffers(problem: Problem, r: Residency, states: str) -> Iterator[Buffer]:
    """Yield the page-locked buffers of a run on a GPU. A piece holds at least one vector: that of a bias is long."""
    vectors = [aligned(operand.shape[3] * operand.itemsize) for operand in problem.operands if not operand.in_place]
    pieces = STAGING_BUFFERS if vectors else int(problem.result.place == "file")  # jobs save their states through one
    yield Buffer("pieces", "page-locked staging", HOST, (pieces, max([STAGING_BYTES, *vectors])), "uint8")
    if needs_output_slots(problem):
        piece_bytes = max(STAGING_BYTES, output_slot(problem, r)[1])
        yield Buffer("locked output", "page-locked output", HOST, (OUTPUT_SLOTS, piece_bytes), "uint8")
    waiting_rows = {MEMORY: 0, HOST: problem.query_tokens, DISK: r.query_chunk}[states]  # a file needs one chunk
    yield from _state_rows("waiting states", "page-locked states", HOST, r, waiting_rows)


def _chunks(problem: Problem, r: Residency, terms: Mapping[str, str], dtype: str | None = None) -> Iterator[Buffer]:
    """Yield the slots for chunks of each input, which are read as ``dtype`` or, if that is None, as stored."""
    for along, slots, heads, tokens in (
        (COLUMNS, r.key_slots, r.key_heads, r.key_chunk),
        (ROWS, r.query_slots, r.query_heads, r.query_chunk),
    ):
        for name, operand in problem.along(along).items():
            batch, own_heads, own_tokens, dim = operand.shape  # of a bias, an axis of length 1 is that of all
            held = heads // problem.query_heads * own_heads if Reshaping.of(problem.reduction).mixed_heads else heads
            shape = min(held, batch * own_heads), min(math.ceil(tokens * problem.tokens_per_row[name]), own_tokens), dim
            term = terms.get(name, f"chunks of {name}")
            element = dtype if dtype and name not in MASKS else operand.dtype
            yield Buffer(name, term, MEMORY, (0 if operand.in_place else slots, *shape), element)
    for name, operand in problem.along(WHOLE).items():
        shape = math.prod(operand.shape[:2]), *operand.shape[2:]
        yield Buffer(name, name, MEMORY, (0 if operand.in_place else 1, *shape), dtype or operand.dtype)


def _state_rows(name: str, term: str, place: str, r: Residency, rows: int) -> Iterator[Buffer]:
    """Yield a buffer for the states of ``rows`` consecutive tokens."""
    if r.state is not None:
        yield Buffer(name, term, place, (rows, r.query_heads * r.state.row_elements), r.state.dtype)


def mask_tile_bytes(problem: Problem, r: Residency, rows: int) -> int:
    """Return the size of a computed tile of at most ``rows`` rows; 0 if the mask is not computed."""
    keys = TILE_KEYS if rows == DEVICE_TILE_ROWS else tile_keys(r.query_chunk)
    return min(r.query_chunk, rows) * min(r.key_chunk, keys) * is_computed(problem.attention.mask)


def keys_at_once(problem: Problem, r: Residency) -> int:
    """Return the most keys that a launch can have."""
    return min(problem.key_tokens, r.key_chunk * r.key_slots)


def keys_of_block(problem: Problem, r: Residency) -> int | None:
    """Return how many keys a thread block takes if few rows see many keys, or None if it takes all keys of a launch.

    Keys that are copied in are not divided, because copying takes longer.
    """
    # Parts change the bits, and a job does not record whether its scratch is lean.
    divides = problem.keys_in_place and (not r.lean_scratch or problem.result.place == "file")
    return part_keys(r.key_heads, r.rows_per_key_head, keys_at_once(problem, r)) if divides else None


def scores_of_launch(problem: Problem, r: Residency) -> int:
    """Return how many scores a launch of attention keeps from one slice of long values to the next."""
    shape = r.query_heads, r.query_chunk, keys_at_once(problem, r)
    return 0 if r.lean_scratch else kept_scores(problem.q.dtype, problem.head_dim, problem.value_dim, *shape)


def output_slot(problem: Problem, residency: Residency) -> tuple[int, int]:
    """Return the rows, each with all heads of a batch entry in a group, and the bytes of a slot for finished rows.

    It has at most the chunks of a group and at most a page-locked piece, unless a single row is larger.
    """
    heads = min(residency.query_heads, problem.query_heads)
    entries = 1 if residency.lean_scratch else residency.query_heads // heads
    row_bytes = heads * problem.result.row_bytes
    padding = 8 * (len(problem.result.outputs) - 1)  # to align each output
    rows = min(max(1, (STAGING_BYTES - padding) // row_bytes), entries * residency.query_chunk)
    return rows, aligned(rows * row_bytes + padding)


def needs_output_slots(problem: Problem) -> bool:
    """Whether finished rows are copied off the device through slots, and not from their states."""
    outputs, result = StateOutputs.of(problem.reduction), problem.result
    from_state = outputs.returns_state or (outputs.finishes_in_field and result.place == "new array")
    return not (result.on_device or from_state)
