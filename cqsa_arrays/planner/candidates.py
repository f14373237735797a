"""The candidate plans of a problem: a cover, its chunks, the heads computed together and the place of states.

A ``group`` is a pair: the batch entries and the query heads of each that go through the cover together.
``query_parts`` and ``key_parts`` count chunks; ``part_rows`` and its relatives describe the parts of a step.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import ceil, prod
from typing import NamedTuple

from ..cover import Cover, CqsCover, RectangularCover, set_size
from ..kernels.cuda.call import MAX_PIECES
from ..scoring.ranges import Cut, Range
from ..scoring.state_layout import StateLayout
from ..system.arithmetic import ceil_div, round_up
from ..system.pickles import defaults_for_new_fields
from .buffers import all_buffers
from .cost import AccessPattern, Traffic, estimate_device_s, estimate_s, traffic
from .machine import TILE_TOKENS, Machine, Rates
from .memory_table import MemoryTerm, host_terms, terms_of, total_bytes
from .problem import Problem
from .protocols import Blocked, OnGpu
from .sizes import CHUNK_TABLE_BYTES, DISK, MEMORY, Buffer, Residency
from .streaming import kept_blocks, key_passes, sliding_slots, visible_blocks, writes_behind

# State slots on a GPU that keeps its other states elsewhere: one is copied in, one is updated, one is copied out.
STREAMED_STATE_SLOTS = 3
# Slots of a GPU that streams key blocks past query tiles, unless the whole run has fewer blocks or tiles.
STREAMED_KEY_SLOTS = 3
STREAMED_QUERY_SLOTS = 2
# In one pass over the keys, a tile loads one new block. This leaves room for the rounding of a mean.
MAX_NEW_BLOCKS = 1.01
# A GPU with resident keys has this many slots for query tiles, one for each queued launch. It has at most as many
# extra slots for the key blocks of the next heads.
TILES_IN_FLIGHT = 4
# A step runs in parts of about this many seconds. A run may be saved or stopped between parts, on a GPU after the few
# parts that are already launched.
HOST_PART_S = 0.9
DEVICE_PART_S = 0.3
# A launch has a part of ``DEVICE_PART_S`` and perhaps one more wave, which is partly empty; see ``planner.launches``.
MAX_WAVE_S = 0.2
# Parts are multiples of this many rows. Smaller ones would waste registers of a CPU, or leave multiprocessors of a GPU
# idle. On a GPU they are whole row blocks of every kernel, which rescales 32 rows together.
HOST_PART_ROWS = 48
DEVICE_PART_ROWS = 384
# If a reduction has its own tiles, its parts on a GPU are multiples of this many tiles.
DEVICE_PART_TILES = 16
# Query tiles of the first and the last group on a GPU. Three tiles take longer: their launches are issued too late and
# do not fill the device.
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
    run that is slower than planned makes parts shorter, in multiples of ``part_unit`` rows. ``keys_stay``: a key
    block is resident until no tile needs it. The first and the last group are cut into ``edge_tiles`` query tiles.

    A step has at most ``step_keys`` keys. ``pair_s`` is the estimated time of a pair on the GPU in use, or 0.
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
    def divides_copied_keys(self) -> bool:
        """Whether thread blocks divide keys that are uploaded, which changes the bits."""
        return self.residency.divides_copied_keys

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
    batches, heads = group
    return batches * ceil_div(heads, problem.heads_per_key) * problem.heads_per_row


def _is_one_launch(problem: Problem, keys: int) -> bool:
    """Whether a GPU finishes the rows of a step in one launch, if that step has all their ``keys``."""
    return problem.is_short_step(keys) and OnGpu.of(problem.reduction).finishes_in_one_launch(problem)


class _Slots(NamedTuple):
    """Numbers of slots for chunks."""

    keys: int
    queries: int
    states: int


def _cqs_device_slots(problem: Problem, group_heads: int, states: str, chunks: int) -> _Slots:
    """Return the slots with which a GPU copies the next chunks of CQS Divide while it computes."""
    all_heads = problem.batch * problem.query_heads
    has_over_two_groups = all_heads > 2 * group_heads
    if chunks <= 2 and has_over_two_groups:
        # Groups of one or two launches are short: two are computed at a time while the next is copied in.
        return _Slots(keys=chunks + 2, queries=chunks + 2, states=chunks + 2)

    has_several_groups = group_heads < all_heads
    key_slots = query_slots = 1
    if chunks > 1 or has_several_groups:
        # A task has ``set_size`` chunks. Those of the next task are copied meanwhile; the two have one in common.
        key_slots = max(2, 2 * set_size(chunks) - 1)
        query_slots = 2
    if not has_several_groups:
        key_slots = min(key_slots, chunks)

    if states != MEMORY:
        state_slots = min(STREAMED_STATE_SLOTS, chunks)
    elif has_several_groups:  # the rows of one group are copied out while the next group starts
        state_slots = chunks + 1
    else:
        state_slots = chunks
    return _Slots(keys=key_slots, queries=query_slots, states=state_slots)


def cqs_residency(problem: Problem, machine: Machine, group: tuple[int, int], states: str, chunks: int) -> Residency:
    """Return the block sizes for ``chunks`` chunks: a quorum's key chunks are resident, query chunks are streamed."""
    queries = Cut(problem.query_tokens, chunks, machine.tile_tokens)
    keys = Cut(problem.key_tokens, chunks, machine.tile_tokens)
    group_heads = prod(group)
    state: StateLayout | None = problem.state_beside_result if states == MEMORY else problem.state
    state_rows = problem.query_tokens
    if machine.gpu:
        slots = _cqs_device_slots(problem, group_heads, states, chunks)
        if chunks == 1 and _is_one_launch(problem, problem.key_tokens):
            state = None  # the kernel writes finished rows directly
    else:
        slots = _Slots(keys=set_size(chunks), queries=1, states=chunks)
        if states == DISK:
            state_rows = queries.longest  # one chunk at a time is in memory
    return Residency(
        query_heads=group_heads,
        key_heads=_key_heads(problem, group),
        query_chunk=queries.longest,
        key_chunk=keys.longest,
        key_slots=slots.keys,
        state_rows=state_rows,
        state=state,
        cover_bytes=chunks * CHUNK_TABLE_BYTES,
        threads=machine.threads,
        query_slots=slots.queries,
        state_slots=slots.states,
        lean_scratch=machine.lean_scratch,
        whole_keys=machine.whole_keys,
        divides_copied_keys=machine.divides_copied_keys,
        cqs_chunks=chunks,
    )


def cqs_candidate(problem: Problem, machine: Machine, group: tuple[int, int], states: str, chunks: int) -> Candidate:
    """Return the candidate for CQS Divide with ``chunks`` chunks."""
    residency = cqs_residency(problem, machine, group, states, chunks)
    # On average a task has as many live chunk pairs as a chunk sees chunks; under a narrow mask that is less than the
    # quorum size.
    visible_chunks = ceil(visible_blocks(problem, machine, chunks, chunks))
    loads = float(max(1, min(set_size(chunks), visible_chunks)))
    groups = problem.batch * problem.query_heads / residency.query_heads
    calls_per_chunk = max(loads, visible_chunks) if problem.launches_each_key_block else loads
    access = AccessPattern(
        query_loads=loads,
        key_loads=loads,
        state_moves=0.0 if states == MEMORY else loads,
        steps=ceil(groups * chunks * calls_per_chunk),
        rows_per_step=residency.query_chunk,
        first_keys=residency.key_chunk,
        rows_are_keys=machine.gpu and residency.is_square and loads == set_size(chunks),
    )
    return _build_candidate("cqs", problem, machine, group, (chunks, chunks), states, residency, access)


def rectangular_residency(
    problem: Problem,
    machine: Machine,
    group: tuple[int, int],
    key_block: int,
    query_parts: int,
    *,
    keys_stay: bool = False,
) -> Residency:
    """Return the block sizes for a query tile with its states and a key block; a GPU has more slots of each.

    ``key_block`` is the length of a key block in tokens. With ``keys_stay``, all key blocks of a group are resident,
    or those that a window in a grid has not yet passed.
    """
    key_parts = ceil_div(problem.key_tokens, key_block)
    queries = Cut(problem.query_tokens, query_parts, machine.tile_tokens)
    keys = Cut(problem.key_tokens, key_parts, machine.tile_tokens)
    group_heads = prod(group)
    groups = problem.batch * problem.query_heads / group_heads

    sliding = sliding_slots(problem, queries, keys) if keys_stay else None
    if not machine.gpu:
        key_slots = sliding or (key_parts if keys_stay else 1)
        query_slots = 1
    elif sliding:  # one more block is copied in during compute
        key_slots = min(sliding + 1, ceil(key_parts * groups))
        query_slots = min(STREAMED_QUERY_SLOTS, int(query_parts * groups))
    elif keys_stay:
        next_group_slots = min(key_parts, TILES_IN_FLIGHT) if groups > 1 else 0
        key_slots = key_parts + next_group_slots
        query_slots = min(TILES_IN_FLIGHT, int(query_parts * groups))
    else:  # during compute, the next blocks are copied in and finished rows are copied out
        key_slots = min(STREAMED_KEY_SLOTS, int(key_parts * groups))
        query_slots = min(STREAMED_QUERY_SLOTS, int(query_parts * groups))
    has_spare_state = writes_behind(problem, machine, group_heads, query_parts, slides=sliding is not None)
    if has_spare_state and Blocked.of(problem.reduction).queues_parts:
        query_slots = 2  # a layer on the CPU reads the next tile while it computes one

    state: StateLayout | None = problem.state
    joins_blocks = keys_stay and (sliding or 0) <= MAX_PIECES and not problem.launches_each_key_block
    launch_has_all_keys = key_parts == 1 or joins_blocks
    if machine.gpu and launch_has_all_keys and _is_one_launch(problem, keys.longest * key_slots):
        state = None  # the kernel writes finished rows directly
    return Residency(
        query_heads=group_heads,
        key_heads=_key_heads(problem, group),
        query_chunk=queries.longest,
        key_chunk=keys.longest,
        key_slots=key_slots,
        state_rows=queries.longest,
        state=state,
        cover_bytes=0,
        threads=machine.threads,
        query_slots=query_slots,
        state_slots=query_slots,
        lean_scratch=machine.lean_scratch,
        whole_keys=machine.whole_keys,
        divides_copied_keys=machine.divides_copied_keys,
        writes_behind=has_spare_state,
        slides=sliding is not None,
    )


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
    key_parts = ceil_div(problem.key_tokens, key_block)
    residency = rectangular_residency(problem, machine, group, key_block, query_parts, keys_stay=keys_stay)
    groups = problem.batch * problem.query_heads / residency.query_heads
    key_loads = 1.0  # how often each key is read
    kept_loads = 0.0
    is_one_pass = machine.gpu or residency.writes_behind or residency.slides  # of an input of both rows and keys
    steps_per_tile = 1.0
    first_keys = residency.key_chunk
    if keys_stay:  # the first step needs the keys that the first tile sees, rounded up to whole blocks
        runs = problem.attention.mask.runs(Range(0, residency.query_chunk))
        visible_keys = sum(len(run & Range(0, problem.key_tokens)) for run in runs)
        first_keys = round_up(max(visible_keys, 1), residency.key_chunk)
        if problem.launches_each_key_block:
            steps_per_tile = max(1.0, visible_blocks(problem, machine, query_parts, key_parts))
    elif key_parts > 1:
        steps_per_tile = max(1.0, visible_blocks(problem, machine, query_parts, key_parts))
        if machine.gpu:  # each step copies a whole block, unless the tile before has left it in its slot
            all_loads = query_parts * steps_per_tile / key_parts
            kept = partial(kept_blocks, problem, machine, query_parts, key_parts)
            kept_loads = min(query_parts * kept(residency.key_slots) / key_parts, max(0.0, all_loads - 1))
            key_loads = all_loads - kept_loads
            if residency.is_square and problem.has_rows_as_columns and key_loads > 1:  # it has the slots of both
                is_one_pass = steps_per_tile - kept(residency.key_slots + residency.query_slots) <= MAX_NEW_BLOCKS
                if is_one_pass:
                    kept_loads = all_loads - 1
        else:  # a CPU reads only the visible keys of a block
            key_loads = key_passes(problem, machine, query_parts, key_parts)
    access = AccessPattern(
        query_loads=1.0,
        key_loads=key_loads,
        kept_loads=kept_loads,
        state_moves=0.0,
        steps=ceil(groups * query_parts * steps_per_tile),
        rows_per_step=residency.query_chunk,
        first_keys=first_keys,
        same_rows=key_parts > 1 and not keys_stay,
        keys_stay=keys_stay,
        rows_are_keys=is_one_pass and residency.is_square,
    )
    return _build_candidate("rectangular", problem, machine, group, (query_parts, key_parts), MEMORY, residency, access)


def _build_candidate(
    cover: str,
    problem: Problem,
    machine: Machine,
    group: tuple[int, int],
    parts: tuple[int, int],
    states: str,
    residency: Residency,
    access: AccessPattern,
) -> Candidate:
    """Return the candidate for these choices, with its buffers, memory table, traffic and estimated time.

    ``parts`` are the numbers of query chunks and of key chunks.
    """
    query_parts, key_parts = parts
    batches, heads = group
    buffers = all_buffers(problem, residency, states, gpu=machine.gpu)
    moved = traffic(problem, access, residency.query_heads)

    if cover == "cqs":
        key_chunks_per_step = set_size(query_parts)
    elif access.keys_stay:
        key_chunks_per_step = min(key_parts, residency.key_slots)
    else:
        key_chunks_per_step = 1
    step_keys = min(residency.key_chunk * key_chunks_per_step, problem.key_tokens)
    part_rows, part_s, part_unit = _part_size(problem, machine, residency, step_keys)

    if machine.gpu:
        seconds = estimate_device_s(problem, residency, access, moved, machine, states)
    else:
        seconds = estimate_s(problem, residency, access, moved, machine)
    return Candidate(
        cover=cover,
        query_parts=query_parts,
        key_parts=key_parts,
        batches=batches,
        heads=heads,
        states=states,
        residency=residency,
        buffers=buffers,
        terms=terms_of(problem, residency, buffers, gpu=machine.gpu),
        traffic=moved,
        scratch_bytes=sum(buffer.size_bytes for buffer in buffers if buffer.place == DISK),
        estimated_s=seconds,
        tile_tokens=machine.tile_tokens,
        host_terms=host_terms(problem, residency, buffers) if machine.gpu else (),
        part_rows=part_rows,
        part_s=part_s,
        part_unit=part_unit,
        keys_stay=access.keys_stay,
        edge_tiles=edge_tiles(problem, residency, parts, machine.rates) if machine.gpu else 1,
        step_keys=step_keys,
    )


def edge_tiles(problem: Problem, residency: Residency, parts: tuple[int, int], rates: Rates) -> int:
    """Return the number of query tiles of the first and the last group on a GPU.

    The other groups have ``parts`` query and key chunks. With several tiles, compute starts when the first one has
    arrived, and at the end only few rows remain to be copied. That pays if each group is one launch that finishes its
    rows, and takes the GPU longer than it takes Python.
    """
    if problem.launches_each_key_block:  # the first group would have several blocks, and so need states
        return 1
    groups = problem.batch * problem.key_heads / residency.key_heads
    group_s = problem.pairs / groups * rates.device_s(problem.rows.dtype, problem.flops_per_pair)
    rows_are_copied = residency.state is None and not problem.result.on_device
    if rows_are_copied and parts == (1, 1) and groups > 2 and group_s > rates.tile_s:
        return EDGE_TILES
    return 1


def mean_visible_keys(problem: Problem) -> float:
    """Return how many keys a row sees on average."""
    return problem.pairs / (problem.batch * problem.query_heads * problem.query_tokens)


def _part_size(problem: Problem, machine: Machine, residency: Residency, keys: int) -> tuple[int, float, int]:
    """Return ``part_rows``, ``part_s`` and ``part_unit`` of a candidate whose steps have ``keys`` keys.

    For a GPU they follow from the fixed rates. ``gpu_rates.estimated_on`` replaces them once a plan is chosen.
    """
    if Blocked.of(problem.reduction).block_rows(problem, gpu=machine.gpu):  # each row has one column
        keys = 1
    if machine.gpu:
        pair_s = machine.rates.device_s(problem.rows.dtype, problem.flops_per_pair)
        target_s = DEVICE_PART_S
    else:
        pair_s = machine.rates.cpu_s(problem.compute_dtype, problem.flops_per_pair, machine.threads)
        target_s = HOST_PART_S
        # Under a causal mask, the last rows see twice the mean.
        keys = min(keys, 2 * int(mean_visible_keys(problem)) + TILE_TOKENS)
    unit = _part_unit(problem, machine, residency)
    row_s = residency.query_heads * keys * pair_s
    units = max(1, int(target_s / row_s) // unit)
    rows = min(units * unit, residency.query_chunk)
    return rows, rows * row_s, unit


def _part_unit(problem: Problem, machine: Machine, residency: Residency) -> int:
    """Return the rows of the smallest part that keeps the device busy. Parts are multiples of it."""
    blocked = Blocked.of(problem.reduction)
    if blocked.tile_rows:
        tiles = DEVICE_PART_TILES if machine.gpu else ceil_div(machine.threads, residency.key_heads)
        return tiles * blocked.tile_rows
    block_rows = blocked.block_rows(problem, gpu=machine.gpu)
    if block_rows:
        blocks = 1 if machine.gpu else machine.threads
        return blocks * residency.block_tokens(block_rows)
    if machine.gpu:
        return ceil_div(machine.rates.device_wave_rows, residency.query_heads * DEVICE_PART_ROWS) * DEVICE_PART_ROWS
    return ceil_div(machine.threads, residency.query_heads) * HOST_PART_ROWS
