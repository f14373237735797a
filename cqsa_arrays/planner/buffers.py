"""The arrays that a run allocates, by name. Memory tables add up their sizes; the engine allocates exactly these."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import ml_dtypes  # noqa: F401 - registers the name "bfloat16" with NumPy
import numpy as np

from ..kernels.cpu.tiles import largest_scratch_bytes
from ..kernels.cuda.bounds import BOUND_SLOTS, diagonals_of
from ..kernels.cuda.parts import part_keys, value_slice
from ..kernels.cuda.score import layout_of
from ..kernels.selection import DEVICE_TILE_ROWS, TILE_KEYS
from ..scoring.masking.condition import is_computed
from ..scoring.state_layout import StateLayout
from .problem import KEYS, MASKS, QUERIES, Problem

# Arrays on the device begin at multiples of this many bytes.
DEVICE_ALIGNMENT = 512
# Size and number of the page-locked staging of memory through which data is copied between host and device. Where
# Python fills them, smaller ones would cost more in calls than in copying.
STAGING_BYTES = 4 << 20
STAGING_BUFFERS = 8
# Number of pieces of that size through which finished rows are copied off the device, each by its own thread.
OUTPUT_SLOTS = 4
# The place of a buffer, and of partial states between tasks: memory of the computing device, host memory of a run on a
# GPU, or a file.
MEMORY, HOST, DISK = "memory", "host", "disk"
# The memory table's names for chunks of inputs; a CPU holds one query chunk at a time.
_HOST_TERMS = {"q": "query chunk", "k": "key chunks", "v": "value chunks", "bias": "bias of the query chunk"}
_HOST_TERMS |= {name: f"{name} of the query chunk" for name in MASKS}
_DEVICE_TERMS = {**_HOST_TERMS, "q": "query chunks"}


@dataclass(frozen=True, slots=True)
class Buffer:
    """An array that a run allocates; the first axis of ``shape`` is the number of slots, or of token rows.

    ``term`` is the row of the memory table that includes it; ``place`` is "memory", "host" or "disk".
    """

    name: str
    term: str
    place: str
    shape: tuple[int, ...]
    dtype: str

    @property
    def slot_bytes(self) -> int:
        return math.prod(self.shape[1:]) * np.dtype(self.dtype).itemsize

    @property
    def size_bytes(self) -> int:
        return self.shape[0] * self.slot_bytes


@dataclass(frozen=True, slots=True)
class Residency:
    """Sizes of the blocks kept in memory at the same time; each slot holds one chunk.

    Heads are (batch, head) pairs: key chunks have ``key_heads`` of them, query chunks and states ``query_heads``.

    ``state`` is the layout of the state that a row needs between launches; None if each launch finishes its rows.
    """

    query_heads: int
    key_heads: int
    query_chunk: int
    key_chunk: int
    key_slots: int
    state_rows: int
    state: StateLayout | None
    cover_bytes: int
    threads: int
    query_slots: int = 1
    state_slots: int = 1
    lean_scratch: bool = False

    @property
    def rows_per_key_head(self) -> int:
        """Query rows that a launch has for each key head."""
        return self.query_chunk * (self.query_heads // self.key_heads)

    @property
    def state_row_bytes(self) -> int:
        """Bytes of the states of one token, for all heads together."""
        return 0 if self.state is None else self.query_heads * self.state.row_bytes


def needs_no_state(problem: Problem, key_parts: int) -> bool:
    """Whether a single GPU launch computes and finishes its rows, so that their state stays in registers.

    Never for output files: a job that is saved in the middle of a chunk needs the state of its rows. Each layer of the
    mask is a launch, and so is each computed tile.
    """
    mask = problem.attention.mask
    return problem.result.row_scalars == 0 and key_parts == 1 and len(mask.layers) == 1 and not is_computed(mask)


def cpu_buffers(problem: Problem, residency: Residency) -> tuple[Buffer, ...]:
    """Return the buffers of a run on the CPU."""
    r, dtype = residency, problem.compute_dtype
    scratch_bytes = largest_scratch_bytes(dtype, r.query_chunk, problem.head_dim, problem.value_dim, r.lean_scratch)
    return (
        *_chunks(problem, r, _HOST_TERMS, dtype),
        *_state_rows("states", "states", MEMORY, r, r.state_rows),
        Buffer("scratch", "kernel scratch", MEMORY, (r.threads, scratch_bytes // problem.compute_itemsize), dtype),
    )


def device_buffers(problem: Problem, residency: Residency) -> tuple[Buffer, ...]:
    """Return the device buffers of a run on a GPU. Inputs and results that are device arrays belong to the caller."""
    r = residency
    launched = _bounds(problem, r), _mask_tiles(problem, r), _numbers(problem, r), _partial(problem, r)
    return *_chunks(problem, r, _DEVICE_TERMS), *_state_slots(r), *launched, *_output(problem, r)


def host_buffers(problem: Problem, residency: Residency, states: str) -> tuple[Buffer, ...]:
    """Return the host buffers of a run on a GPU; ``states`` is the place where states wait."""
    r = residency
    streamed = not all(operand.in_place for operand in problem.operands)
    pieces = STAGING_BUFFERS if streamed else int(problem.result.place == "file")  # jobs save their states through one
    waiting_rows = {MEMORY: 0, HOST: problem.query_tokens, DISK: r.query_chunk}[states]  # a file needs one chunk
    return (
        Buffer("pieces", "page-locked staging", HOST, (pieces, _piece_bytes(problem)), "uint8"),
        *_host_output(problem, r),
        *_state_rows("waiting states", "page-locked states", HOST, r, waiting_rows),
    )


def _piece_bytes(problem: Problem) -> int:
    """Return the size of a page-locked piece, which holds at least one vector of each input: that of a bias is long."""
    streamed = (operand for operand in problem.operands if not operand.in_place)
    return max((STAGING_BYTES, *(aligned(operand.shape[3] * operand.itemsize) for operand in streamed)))


def disk_buffers(problem: Problem, residency: Residency, states: str) -> tuple[Buffer, ...]:
    """Return the file in which states wait. It has two slots for each, so that the last version is not overwritten."""
    if states != DISK:
        return ()
    shape = (2 * problem.query_tokens, residency.query_heads * problem.state.row_elements)
    return (Buffer("state file", "disk space", DISK, shape, problem.compute_dtype),)


def all_buffers(problem: Problem, residency: Residency, states: str, *, gpu: bool) -> tuple[Buffer, ...]:
    """Return the buffers of a run in all places."""
    if gpu:
        computing = device_buffers(problem, residency) + host_buffers(problem, residency, states)
    else:
        computing = cpu_buffers(problem, residency)
    return computing + disk_buffers(problem, residency, states)


def _chunks(problem: Problem, r: Residency, terms: Mapping[str, str], dtype: str | None = None) -> Iterator[Buffer]:
    """Yield the slots for chunks of each input, which are read as ``dtype`` or, if that is None, as stored."""
    for along, slots, heads, tokens in (
        (KEYS, r.key_slots, r.key_heads, r.key_chunk),
        (QUERIES, r.query_slots, r.query_heads, r.query_chunk),
    ):
        for name, operand in problem.along(along).items():
            batch, own_heads, own_tokens, dim = operand.shape  # of a bias, an axis of length 1 is that of all
            shape = min(heads, batch * own_heads), min(tokens, own_tokens), dim
            element = dtype if dtype and name not in MASKS else operand.dtype
            yield Buffer(name, terms[name], MEMORY, (0 if operand.in_place else slots, *shape), element)


def _state_rows(name: str, term: str, place: str, r: Residency, rows: int) -> Iterator[Buffer]:
    """Yield a buffer for the states of ``rows`` consecutive tokens."""
    if r.state is not None:
        yield Buffer(name, term, place, (rows, r.query_heads * r.state.row_elements), r.state.dtype)


def _state_slots(r: Residency) -> Iterator[Buffer]:
    """Yield a buffer of aligned slots, each for the states of a chunk."""
    if r.state is not None:
        elements = aligned(r.query_chunk * r.state_row_bytes) // np.dtype(r.state.dtype).itemsize
        yield Buffer("states", "states", MEMORY, (r.state_slots, elements), r.state.dtype)


def _bounds(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for the key bounds of each row of a launch, which masks need unless they are two diagonals."""
    rows = aligned(r.query_chunk * 2 * 8) // (2 * 8)
    mask = problem.attention.mask
    own = mask.by_batch or mask.by_head  # the mask of a single head may need bounds where the whole mask does not
    layers = sum(own or diagonals_of(layer) is None for layer in mask.layers)
    return Buffer("bounds", "bounds of the rows", MEMORY, (BOUND_SLOTS * layers, 2, rows), "int64")


def mask_tile_bytes(problem: Problem, r: Residency, rows: int) -> int:
    """Return the size of a computed tile of at most ``rows`` rows; 0 if the mask is not computed."""
    return min(r.query_chunk, rows) * min(r.key_chunk, TILE_KEYS) * is_computed(problem.attention.mask)


def _mask_tiles(problem: Problem, r: Residency) -> Buffer:
    size = mask_tile_bytes(problem, r, DEVICE_TILE_ROWS)
    return Buffer("mask tiles", "mask tiles", MEMORY, (BOUND_SLOTS if size else 0, 1, size), "bool")


def _numbers(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for what a launch reads to turn products into scores, such as slopes and tables."""
    size = layout_of(problem.attention, r.query_heads, problem.head_dim).ends[-1]
    return Buffer(
        "numbers", "numbers of the scores", MEMORY, (BOUND_SLOTS if size else 0, 1, size), problem.compute_dtype
    )


def keys_of_block(problem: Problem, r: Residency) -> int | None:
    """Return how many keys a thread block takes if few rows see many keys, or None if it takes all keys of a launch.

    Keys that are copied in are not divided, because copying takes longer.
    """
    return part_keys(r.key_heads, r.rows_per_key_head, problem.key_tokens) if problem.keys_in_place else None


def _partial(problem: Problem, r: Residency) -> Buffer:
    """Return the buffer for states that a second launch merges: of parts of the keys, or of slices of long values.

    There is one for each compute stream.
    """
    keys, size = keys_of_block(problem, r), 0
    sliced = r.state is not None and problem.value_dim > value_slice(problem.q.dtype, problem.head_dim)
    if keys is not None or sliced:
        parts, rows = -(-problem.key_tokens // (keys or problem.key_tokens)), r.query_heads * r.query_chunk
        size = parts * rows * (problem.value_dim + 2)
    return Buffer("partial states", "states of parts", MEMORY, (2 if size else 0, size), problem.compute_dtype)


@dataclass(frozen=True, slots=True)
class OutputSlot:
    """A slot for copying finished rows off the device: ``rows`` rows of one batch entry and all heads of a group.

    ``lse_itemsize`` is 0 if the log-sum-exp is not copied.
    """

    rows: int
    size_bytes: int
    lse_itemsize: int


def output_slot(problem: Problem, residency: Residency) -> OutputSlot:
    """Return an output slot of at most a chunk and at most a page-locked piece, unless a single row is larger."""
    heads = min(residency.query_heads, problem.query_heads)
    lse_itemsize = problem.compute_itemsize if problem.result.row_scalars else 0
    row_bytes = heads * (problem.value_dim * problem.result.itemsize + lse_itemsize)
    padding = 8 if lse_itemsize else 0  # to align the log-sum-exp
    rows = min(max(1, (STAGING_BYTES - padding) // row_bytes), residency.query_chunk)
    return OutputSlot(rows, aligned(rows * row_bytes + padding), lse_itemsize)


def _output(problem: Problem, r: Residency) -> Iterator[Buffer]:
    """Yield the device buffer for finished rows to be copied: whole chunks if launches finish rows, else pieces."""
    if not _needs_output_slots(problem):
        return
    if r.state is None:  # one slot for each query slot: one is written while others are copied out
        tile_bytes = aligned(r.query_heads * r.query_chunk * problem.value_dim * problem.result.itemsize)
        yield Buffer("output", "output tiles", MEMORY, (r.query_slots, tile_bytes), "uint8")
    else:
        piece_bytes = output_slot(problem, r).size_bytes
        yield Buffer("output", "output pieces", MEMORY, (OUTPUT_SLOTS, piece_bytes), "uint8")


def _host_output(problem: Problem, r: Residency) -> Iterator[Buffer]:
    """Yield the host buffer that receives finished rows: pieces as for the inputs, or larger if a single row is."""
    if _needs_output_slots(problem):
        piece_bytes = max(STAGING_BYTES, output_slot(problem, r).size_bytes)
        yield Buffer("locked output", "page-locked output", HOST, (OUTPUT_SLOTS, piece_bytes), "uint8")


def _needs_output_slots(problem: Problem) -> bool:
    """Whether finished rows are copied off the device through slots; statistics are copied as they are."""
    return not problem.result.on_device and problem.result.row_scalars < 2


def aligned(size_bytes: int) -> int:
    """Return ``size_bytes`` rounded up, so that the next array on the device is aligned."""
    return -(-size_bytes // DEVICE_ALIGNMENT) * DEVICE_ALIGNMENT
