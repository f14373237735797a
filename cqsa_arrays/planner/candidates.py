"""The candidate plans of a problem: a cover, its chunks, the heads computed together and the place of states."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from ..cover import Cover, CqsCover, RectangularCover, set_size
from ..scoring.ranges import Cut, Range
from ..scoring.state_layout import StateLayout
from ..system.pickles import defaults_for_new_fields
from .buffers import all_buffers
from .cost import AccessPattern, Traffic, estimate_device_s, estimate_s, traffic
from .machine import TILE_TOKENS, Machine, Rates
from .memory_table import MemoryTerm, host_terms, terms_of, total_bytes
from .problem import Problem
from .protocols import Blocked, OnGpu
from .sizes import CHUNK_TABLE_BYTES, DISK, MEMORY, Buffer, Residency
from .streaming import SAMPLED_TILES, key_passes, sampled_tiles, writes_behind

# State slots on a GPU whose other states wait elsewhere: one is copied in, one is updated, one is copied out.
STREAMED_STATE_SLOTS = 3
# With resident keys on a GPU: slots for query tiles, as many as launches are queued, and for key blocks of the next
# heads.
TILES_IN_FLIGHT = 4
# A step runs in parts of about this many seconds. A run may be saved or stopped between parts, on a GPU after the few
# parts that are already launched.
HOST_PART_S, DEVICE_PART_S = 0.9, 0.3
# Parts are multiples of this many rows. Smaller ones would waste registers of a CPU, or leave multiprocessors of a GPU
# idle. On a GPU they are whole row blocks of every kernel, which rescales 32 rows together.
HOST_PART_ROWS, DEVICE_PART_ROWS = 48, 384
# Likewise on a GPU for a reduction that has tiles of its own.
DEVICE_PART_TILES = 16
# Three tiles take longer: their launches are issued too late and do not fill the device.
EDGE_TILES = 2


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Candidate:
    """One way to run a problem, with its cost in time and memory.

    Queries are cut into ``query_parts`` chunks, keys into ``key_parts``. A group of ``batches`` x ``heads`` query
    heads goes through the cover together, with the key heads that they use; groups run one after the other. ``states``
    is the place of partial states between tasks: "memory" (of the computing device), "host" (of a GPU) or "disk".

    The engine allocates ``buffers``. ``terms`` list them and all other memory that counts against the budget of the
    computing device; ``host_terms`` do so for the host of a GPU.

    A step runs in parts of at most ``part_rows`` query rows, each of which should take at most ``part_s`` seconds. A
    run that is slower than planned makes parts shorter, in multiples of ``part_unit`` rows. ``keys_stay``: all key
    blocks of a group are resident together. The first and the last group are cut into ``edge_tiles`` query tiles.

    A step has at most ``step_keys`` keys. ``pair_s`` is the estimated time of a pair on the GPU at hand, or 0.
    """

    cover: str
    query_parts: int
    key_parts: int
    batches: int
    heads: int
    states: str
    residency: Residency
    buffers: tuple[Buffer, ...]
    terms: tuple[MemoryTerm, ...]
    traffic: Traffic
    scratch_bytes: int
    estimated_s: float
    tile_tokens: int = TILE_TOKENS
    host_terms: tuple[MemoryTerm, ...] = ()
    part_rows: int = 1 << 62
    part_s: float = 0.0
    part_unit: int = 1
    keys_stay: bool = False
    edge_tiles: int = 1
    step_keys: int = 0
    pair_s: float = 0.0

    @property
    def memory_bytes(self) -> int:
        return total_bytes(self.terms)

    @property
    def host_bytes(self) -> int:
        """Upper bound on the host memory of a run on a GPU."""
        return total_bytes(self.host_terms)

    def buffer(self, name: str) -> Buffer:
        """Return the buffer called ``name``."""
        return {buffer.name: buffer for buffer in self.buffers}[name]

    @property
    def states_on_disk(self) -> bool:
        return self.states == DISK

    def build_cover(self, problem: Problem) -> Cover:
        """Return the cover of one group of heads."""
        queries = Cut(problem.query_tokens, self.query_parts, self.tile_tokens)
        keys = Cut(problem.key_tokens, self.key_parts, self.tile_tokens)
        if self.cover == "cqs":
            return CqsCover(queries, keys, problem.attention.mask)
        return RectangularCover(queries, keys, problem.attention.mask, self.keys_stay)


def _key_heads(problem: Problem, group: tuple[int, int]) -> int:
    """Return the number of key heads that the query heads of a group use."""
    return group[0] * -(-group[1] // problem.heads_per_key) * problem.heads_per_row


def _visible_blocks(problem: Problem, machine: Machine, query_parts: int, key_parts: int) -> float:
    """Return how many key blocks a query tile sees, as the mean over at most ``SAMPLED_TILES`` tiles."""
    queries, keys = (
        Cut(tokens, parts, machine.tile_tokens)
        for tokens, parts in ((problem.query_tokens, query_parts), (problem.key_tokens, key_parts))
    )
    samples, seen = min(query_parts, SAMPLED_TILES), 0
    for rows in sampled_tiles(queries):
        for run in problem.attention.mask.runs(rows) if len(rows) else ():
            start, stop = max(run.start, 0), min(run.stop, keys.tokens)
            seen += keys.index_of(stop - 1) - keys.index_of(start) + 1 if start < stop else 0
    return seen / samples


def cqs_residency(problem: Problem, machine: Machine, group: tuple[int, int], states: str, chunks: int) -> Residency:
    """Return the block sizes for ``chunks`` chunks: a quorum's key chunks are resident, query chunks are streamed."""
    size = set_size(chunks)
    queries, keys = (Cut(n, chunks, machine.tile_tokens) for n in (problem.query_tokens, problem.key_tokens))
    in_memory, on_disk = states == MEMORY, states == DISK and not machine.gpu
    state: StateLayout | None = problem.state_beside_result if in_memory else problem.state
    several = group[0] * group[1] < problem.batch * problem.query_heads
    key_slots, query_slots, state_slots = size, 1, chunks
    if machine.gpu:
        if chunks > 1 or several:
            # The chunks of the next task are copied during the current one; two tasks have one chunk in common.
            key_slots, query_slots = max(2, 2 * size - 1), 2
            key_slots = key_slots if several else min(key_slots, chunks)
        # The rows of a group of heads are copied out while the next group starts.
        state_slots = chunks + several if in_memory else min(STREAMED_STATE_SLOTS, chunks)
        if chunks <= 2 and problem.batch * problem.query_heads > 2 * group[0] * group[1]:
            # Groups of one or two launches are short: two are computed at a time while the next is copied in.
            key_slots = query_slots = state_slots = chunks + 2
        state = None if chunks == 1 and OnGpu.of(problem.reduction).finishes_in_one_launch(problem) else state
    return Residency(
        group[0] * group[1], _key_heads(problem, group), queries.longest, keys.longest, key_slots,
        queries.longest if on_disk else problem.query_tokens, state, chunks * CHUNK_TABLE_BYTES, machine.threads,
        query_slots, state_slots, machine.lean_scratch, cqs_chunks=chunks,
    )  # fmt: skip


def cqs_candidate(problem: Problem, machine: Machine, group: tuple[int, int], states: str, chunks: int) -> Candidate:
    """Return the candidate for CQS Divide with ``chunks`` chunks."""
    heads, size = group[0] * group[1], set_size(chunks)
    residency = cqs_residency(problem, machine, group, states, chunks)
    # On average a task has as many live chunk pairs as a chunk sees chunks; under a narrow mask that is less than the
    # quorum size.
    loads = float(max(1, min(size, ceil(_visible_blocks(problem, machine, chunks, chunks)))))
    moves = 0.0 if states == MEMORY else loads
    groups = problem.batch * problem.query_heads / heads
    steps = ceil(groups * chunks * loads)
    access = AccessPattern(loads, loads, moves, steps, residency.query_chunk, residency.key_chunk)
    return _estimated("cqs", problem, machine, group, (chunks, chunks), states, residency, access)


def rectangular_residency(
    problem: Problem,
    machine: Machine,
    group: tuple[int, int],
    key_block: int,
    query_parts: int,
    *,
    keys_stay: bool = False,
) -> Residency:
    """Return the block sizes for a query tile with its states and a key block; a GPU has more slots of each."""
    key_parts = -(-problem.key_tokens // key_block)
    queries = Cut(problem.query_tokens, query_parts, machine.tile_tokens)
    keys = Cut(problem.key_tokens, key_parts, machine.tile_tokens)
    state: StateLayout | None = problem.state
    groups = problem.batch * problem.query_heads / (group[0] * group[1])
    key_slots = query_slots = 1
    if machine.gpu:
        # During compute, the next blocks are copied in and finished rows are copied out.
        key_slots, query_slots = min(3, int(key_parts * groups)), min(2, int(query_parts * groups))
        if (keys_stay or key_parts == 1) and OnGpu.of(problem.reduction).finishes_in_one_launch(problem):
            state = None
    if keys_stay:
        key_slots = key_parts + (min(key_parts, TILES_IN_FLIGHT) if machine.gpu and groups > 1 else 0)
        query_slots = min(TILES_IN_FLIGHT, int(query_parts * groups)) if machine.gpu else 1
    has_spare_state = writes_behind(problem, machine, group[0] * group[1], query_parts)
    if has_spare_state and Blocked.of(problem.reduction).queues_parts:
        query_slots = 2
    return Residency(
        group[0] * group[1], _key_heads(problem, group), queries.longest, keys.longest, key_slots, queries.longest,
        state, 0, machine.threads, query_slots, query_slots, machine.lean_scratch, has_spare_state,
    )  # fmt: skip


def rectangular_candidate(
    problem: Problem,
    machine: Machine,
    group: tuple[int, int],
    key_block: int,
    query_parts: int,
    *,
    keys_stay: bool = False,
) -> Candidate:
    """Return the candidate that streams blocks of ``key_block`` keys past each of ``query_parts`` query tiles.

    With ``keys_stay`` the key blocks of a group stay resident, and a tile uses all of them in one step.
    """
    parts = (query_parts, -(-problem.key_tokens // key_block))
    residency = rectangular_residency(problem, machine, group, key_block, query_parts, keys_stay=keys_stay)
    groups = problem.batch * problem.query_heads / residency.query_heads
    passes, blocks, first = 1.0, 1.0, residency.key_chunk
    if keys_stay:
        runs = problem.attention.mask.runs(Range(0, residency.query_chunk))
        seen = sum(len(run & Range(0, problem.key_tokens)) for run in runs)
        first = -(-max(seen, 1) // first) * first
    elif parts[1] > 1:
        blocks = max(1.0, _visible_blocks(problem, machine, *parts))
        passes = query_parts * blocks / parts[1] if machine.gpu else key_passes(problem, machine, *parts)
    same_rows = parts[1] > 1 and not keys_stay
    steps = ceil(groups * query_parts * blocks)
    access = AccessPattern(
        1.0, passes, 0.0, steps, residency.query_chunk, first, same_rows=same_rows, keys_stay=keys_stay,
        rows_are_keys=residency.writes_behind and residency.is_square,
    )  # fmt: skip
    return _estimated("rectangular", problem, machine, group, parts, MEMORY, residency, access)


def _estimated(
    cover: str,
    problem: Problem,
    machine: Machine,
    group: tuple[int, int],
    parts: tuple[int, int],
    states: str,
    residency: Residency,
    access: AccessPattern,
) -> Candidate:
    buffers = all_buffers(problem, residency, states, gpu=machine.gpu)
    scratch_bytes = sum(buffer.size_bytes for buffer in buffers if buffer.place == DISK)
    terms = terms_of(problem, residency, buffers, gpu=machine.gpu)
    moved = traffic(problem, access, residency.query_heads)
    chunks_at_once = set_size(parts[0]) if cover == "cqs" else parts[1] if access.keys_stay else 1
    keys_at_once = min(residency.key_chunk * chunks_at_once, problem.key_tokens)
    part_rows, part_s, part_unit = _part_size(problem, machine, residency, keys_at_once)
    if machine.gpu:
        seconds = estimate_device_s(problem, residency, access, moved, machine, states)
        of_host, tiles = host_terms(problem, residency, buffers), edge_tiles(problem, residency, parts, machine.rates)
    else:
        seconds, of_host, tiles = estimate_s(problem, residency, access, moved, machine), (), 1
    return Candidate(
        cover, *parts, *group, states, residency, buffers, terms, moved, scratch_bytes, seconds, machine.tile_tokens,
        of_host, part_rows, part_s, part_unit, access.keys_stay, tiles, keys_at_once,
    )  # fmt: skip


def edge_tiles(problem: Problem, residency: Residency, parts: tuple[int, int], rates: Rates) -> int:
    """Return the query tiles of the first and the last group on a GPU, if others have ``parts`` query and key chunks.

    With several, compute starts when the first tile has arrived, and at the end only few rows remain to be copied.
    That pays if each group is one launch that finishes its rows, and takes the GPU longer than it takes Python.
    """
    groups = problem.batch * problem.key_heads / residency.key_heads
    group_s = problem.pairs / groups * rates.device_s(problem.rows.dtype, problem.flops_per_pair)
    rows_are_copied = residency.state is None and not problem.result.on_device
    return EDGE_TILES if rows_are_copied and parts == (1, 1) and groups > 2 and group_s > rates.tile_s else 1


def mean_visible_keys(problem: Problem) -> float:
    """Return how many keys a row sees on average."""
    return problem.pairs / (problem.batch * problem.query_heads * problem.query_tokens)


def _part_size(problem: Problem, machine: Machine, residency: Residency, keys: int) -> tuple[int, float, int]:
    """Return the query rows of a part of a step against ``keys`` keys, its seconds, and the unit of its rows.

    For a GPU they are those of the fixed rates. ``gpu_rates.estimated_on`` replaces them once a plan is chosen.
    """
    rates, per_pair, heads = machine.rates, problem.flops_per_pair, residency.query_heads
    if machine.gpu:
        pair_s, most_s = rates.device_s(problem.rows.dtype, per_pair), DEVICE_PART_S
        unit = -(-rates.device_wave_rows // (heads * DEVICE_PART_ROWS)) * DEVICE_PART_ROWS
    else:
        pair_s, most_s = rates.cpu_s(problem.compute_dtype, per_pair, machine.threads), HOST_PART_S
        unit = -(-machine.threads // heads) * HOST_PART_ROWS
    if block_rows := Blocked.of(problem.reduction).block_rows(problem, gpu=machine.gpu):
        unit = residency.block_tokens(block_rows) * (1 if machine.gpu else machine.threads)
        keys = 1
    if not machine.gpu:  # under a causal mask, the last rows see twice the mean
        keys = min(keys, 2 * int(mean_visible_keys(problem)) + TILE_TOKENS)
    if tile := Blocked.of(problem.reduction).tile_rows:
        unit = tile * (DEVICE_PART_TILES if machine.gpu else -(-machine.threads // residency.key_heads))
    row_s = heads * keys * pair_s
    rows = min(max(unit, int(most_s / row_s) // unit * unit), residency.query_chunk)
    return rows, rows * row_s, unit
