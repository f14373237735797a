"""Estimates of the bytes that a plan moves and of its run time: only good enough to choose between covers."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ..kernels.cpu.tiles import LEAST_KEYS, MOST_ITEMS, SYMMETRIC_TILE_TOKENS
from ..scoring.ranges import Range
from ..storage.inputs import PAIRS
from .groups import COLUMNS, ROWS, WHOLE
from .machine import Machine, Rates
from .problem import Problem
from .protocols import Compiled
from .sizes import DISK, HOST, Residency
from .symmetry import TIME_SHARE, is_symmetric

# On a CPU, fetching a key takes as long as computing it for this many rows.
KEY_FETCH_ROWS = 6
# The logarithm of a row, and the hidden pairs at the ends of its keys, take as long as merging this many bytes.
ROW_OVERHEAD_BYTES = 100
# The time of the Numba kernel beside that of the vector kernel in float64.
NUMBA_SLOWDOWN = 6
# With values, a panel of longer vectors leaves the second-level cache, and pairs take this much longer.
WIDE_ROW_BYTES, WIDE_SLOWDOWN = 16 << 10, 1.5


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes that a run moves between memory and files; 0 for arrays that are used in place."""

    input_read_bytes: int
    state_read_bytes: int
    state_written_bytes: int
    output_written_bytes: int


@dataclass(frozen=True, slots=True)
class AccessPattern:
    """How often a cover loads each token and moves each state, and the number and size of its kernel calls.

    The first call needs ``first_keys`` keys. ``same_rows``: most calls continue the rows of the previous call.
    ``keys_stay``: each call sees all keys of its rows; the first call that needs a key block loads it.
    ``rows_are_keys``: a query tile also serves as a key block, if their inputs are the same.
    """

    query_loads: float
    key_loads: float
    state_moves: float
    steps: int
    rows_per_step: int
    first_keys: int
    same_rows: bool = False
    keys_stay: bool = False
    rows_are_keys: bool = False


def traffic(problem: Problem, access: AccessPattern, query_heads: int) -> Traffic:
    """Return the bytes moved. ``access`` already leaves out blocks that the mask hides.

    A bias or mask that ``query_heads`` heads share is read for each group of as many heads.
    """
    query_bytes, key_bytes = map(problem.distinct_bytes, (ROWS, COLUMNS))
    if access.rows_are_keys:
        key_bytes = problem.distinct_bytes(ROWS, COLUMNS) - query_bytes
    for shared in (operand for name, operand in problem.along(ROWS).items() if name in PAIRS):
        own, groups = math.prod(shared.shape[:2]), problem.batch * problem.query_heads / query_heads
        query_bytes += int(shared.file_bytes * (max(1.0, groups * min(query_heads, own) / own) - 1))
    state_bytes = problem.batch * problem.query_heads * problem.query_tokens * problem.state.row_bytes
    moved_bytes = max(0.0, access.state_moves) * state_bytes
    if not problem.columns_in_result and access.first_keys < problem.key_tokens:
        columns = problem.batch * problem.key_heads * problem.key_tokens
        moved_bytes += access.key_loads * columns * problem.column_state.row_bytes
    return Traffic(
        input_read_bytes=int(access.query_loads * query_bytes + access.key_loads * key_bytes),
        state_read_bytes=int(moved_bytes),
        state_written_bytes=int(moved_bytes),
        output_written_bytes=problem.output_bytes if problem.result.place == "file" else 0,
    )


def estimate_s(
    problem: Problem, residency: Residency, access: AccessPattern, moved: Traffic, machine: Machine
) -> float:
    """Return the seconds of a run on the CPU: arithmetic overlaps with the disk; first loads, copies and calls add."""
    rates, cache_bytes, once = machine.rates, machine.cache_bytes, problem.distinct_bytes(ROWS, COLUMNS, WHOLE)
    # Inputs that fit the page cache are read from disk once.
    disk_read = min(once, moved.input_read_bytes) if once <= cache_bytes else moved.input_read_bytes
    disk_s = disk_read / rates.disk_read_bytes + moved.output_written_bytes / rates.disk_write_bytes
    state_bytes = moved.state_read_bytes + moved.state_written_bytes
    if state_bytes and 2 * once > cache_bytes:
        disk_s += moved.state_read_bytes / rates.disk_read_bytes + moved.state_written_bytes / rates.disk_write_bytes
    copies_s = (moved.input_read_bytes + state_bytes) / rates.cached_bytes
    items = residency.query_heads * max(1, -(-access.rows_per_step // Compiled.of(problem.reduction).item_rows))
    items *= max(1, min(problem.key_tokens // LEAST_KEYS, MOST_ITEMS // items))  # few rows divide the keys
    if symmetric := is_symmetric(problem, residency):
        items = residency.query_heads * -(-access.rows_per_step // SYMMETRIC_TILE_TOKENS)
    idle = -(-items // residency.threads) * residency.threads / items
    rows = access.steps * residency.query_heads * min(access.rows_per_step, problem.query_tokens)
    rows = min(rows, problem.batch * problem.query_heads * problem.query_tokens + problem.pairs // residency.key_chunk)
    compute_s = kernel_s(problem, rates, residency.threads, rows) * idle * (TIME_SHARE if symmetric else 1)
    compute_s += moved.output_written_bytes / rates.finished_bytes / residency.threads
    first_rows = residency.key_heads * residency.key_chunk * residency.key_slots * problem.compute_itemsize
    first_s = first_rows * problem.column_dim / rates.disk_read_bytes if once else 0.0
    return max(compute_s, disk_s) + copies_s + first_s + access.steps * rates.step_s + rates.run_s


def kernel_s(problem: Problem, rates: Rates, threads: int, merged_rows: int) -> float:
    """Return the seconds in the CPU kernel. ``merged_rows`` counts a row once for each step in which it sees a key."""
    pairs = problem.pairs * (1 + KEY_FETCH_ROWS / problem.query_tokens)
    merge_s = merged_rows * (problem.state.row_bytes + ROW_OVERHEAD_BYTES) / rates.merged_bytes / threads
    if Compiled.of(problem.reduction).uses_numba:
        return NUMBA_SLOWDOWN * pairs * rates.cpu_s("float64", problem.flops_per_pair, threads) + merge_s
    if Compiled.of(problem.reduction).cpu_kernels and problem.value_dim:
        is_wide = (problem.head_dim + problem.value_dim) * problem.compute_itemsize > WIDE_ROW_BYTES
        pairs *= WIDE_SLOWDOWN if is_wide else 1
    return pairs * rates.cpu_s(problem.compute_dtype, problem.flops_per_pair, threads) + merge_s


def estimate_device_s(
    problem: Problem, residency: Residency, access: AccessPattern, moved: Traffic, machine: Machine, states: str
) -> float:
    """Return the seconds of a run on a GPU, in which arithmetic, transfers and disk overlap.

    Copying the first blocks to the device and the last rows from it adds to that, and so do multiprocessors that idle
    in launches of few row blocks.
    """
    rates, from_disk = machine.rates, problem.on_disk_bytes / max(1, problem.file_bytes)
    once, moved_in = from_disk * problem.file_bytes, from_disk * moved.input_read_bytes
    disk_read = min(once, moved_in) if once <= machine.cache_bytes else moved_in
    disk_s = disk_read / rates.disk_read_bytes + moved.output_written_bytes / rates.disk_write_bytes
    state_s = {
        HOST: max(moved.state_read_bytes, moved.state_written_bytes) / rates.transfer_bytes,  # both ways at once
        DISK: moved.state_read_bytes / rates.disk_read_bytes + moved.state_written_bytes / rates.disk_write_bytes,
    }.get(states, 0.0)
    output_bytes = 0 if problem.result.on_device else problem.output_bytes
    link_s = (moved.input_read_bytes + output_bytes) / rates.transfer_bytes
    rows = residency.query_heads * min(access.rows_per_step, problem.query_tokens)
    pair_s = rates.device_s(problem.rows.dtype, problem.flops_per_pair)
    compute_s = problem.pairs * pair_s * (1 + _idle_share(rows, access, rates))
    compute_s += access.steps * rows * rates.row_launch_s
    groups = problem.batch * problem.key_heads / residency.key_heads
    tiles = groups * -(-problem.query_tokens // residency.query_chunk)
    host_s = access.steps * rates.launch_s + tiles * rates.tile_s
    copied_s = moved.input_read_bytes / rates.copied_bytes
    first_bytes = sum(
        operand.file_bytes / (problem.batch * operand.shape[1] * operand.shape[2]) * heads * first_tokens
        * problem.tokens_per_row[name]
        for along, heads, first_tokens in (
            (ROWS, residency.query_heads, residency.query_chunk),
            (COLUMNS, residency.key_heads, access.first_keys),
        )
        for name, operand in problem.along(along).items()
    )  # fmt: skip
    last_bytes = output_bytes / (problem.batch * problem.query_heads * problem.query_tokens)
    last_bytes *= residency.query_heads * residency.state_rows
    input_byte_s = (1 - from_disk) / rates.copied_bytes + from_disk / rates.disk_read_bytes
    output_byte_s = 1 / rates.copied_bytes + (problem.result.place == "file") / rates.disk_write_bytes
    read_s = once / groups / rates.disk_read_bytes
    if access.keys_stay and access.first_keys < problem.key_tokens:  # keys are needed in the order in which they arrive
        even = evenness(problem)
        compute_s = _compute_and_launch_s(compute_s, host_s, even)
        wait_s = _disk_wait_s(read_s, compute_s / groups, even)
    else:  # nearly all keys are needed in about the first third of a group's time
        wait_s = max(0.0, read_s - compute_s / groups / 3)
    ends_s = first_bytes * input_byte_s + last_bytes * output_byte_s + wait_s
    return max(compute_s, disk_s, link_s + state_s, host_s, copied_s) + ends_s


def evenness(problem: Problem) -> float:
    """Return 1 if the first rows see as many keys as the last, 0 if they see almost none, as under a causal mask.

    The model is that the work of a row grows linearly from ``even`` to ``2 - even`` times the average.
    """
    queries, keys = problem.query_tokens, Range(0, problem.key_tokens)
    whole = max(1, problem.attention.work(Range(0, queries), keys))
    return min(1.0, max(0.0, 4 * problem.attention.work(Range(0, queries // 2), keys) / whole - 1))


def _compute_and_launch_s(compute_s: float, host_s: float, even: float) -> float:
    """Return the compute time with waits: after a small launch the device waits until the host issues the next."""
    if host_s <= even * compute_s:
        return compute_s
    if host_s >= (2 - even) * compute_s:
        return host_s
    waiting = (host_s / compute_s - even) / (2 - 2 * even)  # share of the launches
    return compute_s * (1 + (1 - even) * waiting**2)


def _disk_wait_s(read_s: float, compute_s: float, even: float) -> float:
    """Return how long the first group waits for the disk; later groups are read ahead.

    A fraction x of the keys makes the fraction ``even * x + (1 - even) * x**2`` of the work possible. The wait is the
    largest delay of the disk over all x.
    """
    if read_s <= even * compute_s:
        return 0.0
    x = 1.0 if read_s >= (2 - even) * compute_s else (read_s / compute_s - even) / (2 - 2 * even)
    return read_s * x - compute_s * (even * x + (1 - even) * x**2)


def _idle_share(rows: int, access: AccessPattern, rates: Rates) -> float:
    """Return the idle time of multiprocessors relative to the arithmetic: launches of few rows do not fill them.

    Launches that continue the same rows run one after the other, and the last wave of each is partly empty. Others
    overlap and fill each other's last wave.
    """
    waves = rows / rates.device_wave_rows
    alone = math.ceil(waves) / waves - 1
    return alone if access.same_rows else max(0.1 * alone, 0.5 / waves - 1)
