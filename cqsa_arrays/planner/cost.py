"""Estimates of the bytes that a plan moves and of its run time: only good enough to choose between covers.

Fields of ``Rates`` that end in ``_bytes`` are bytes per second. An input's ``file_bytes`` are the bytes to read, even
from an array in memory.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from ..kernels.cpu.tiles import MAX_ITEMS, PROBLEM_KEYS_PER_SEGMENT, SYMMETRIC_TILE_TOKENS
from ..scoring.ranges import Range
from ..storage.sources.inputs import PAIRS
from ..system.arithmetic import ceil_div
from ..system.pickles import defaults_for_new_fields
from .groups import COLUMNS, ROWS, WHOLE
from .machine import Machine, Rates
from .problem import Problem
from .protocols import Compiled
from .sizes import DISK, HOST, Residency
from .symmetry import TIME_SHARE, is_symmetric
from .window_cost import STEP_SLOWDOWN, diagonal_flops, grid_slowdown

# On a CPU, fetching a key takes as long as computing it for this many rows.
KEY_FETCH_ROWS = 6
# The logarithm of a row, and the hidden pairs at the ends of its keys, take as long as merging this many bytes.
ROW_OVERHEAD_BYTES = 100
# The Numba kernel takes this many times as long as the vector kernel in float64.
NUMBA_SLOWDOWN = 2.5
# If a key and its value are larger than this, a panel leaves the second-level cache, and pairs take longer.
WIDE_ROW_BYTES = 16 << 10
WIDE_SLOWDOWN = 1.5


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes that a run moves between memory and files; 0 for arrays that are used in place.

    ``kept_bytes`` are keys that a GPU need not read again, because it has just computed the tile before.
    """

    input_read_bytes: int
    state_read_bytes: int
    state_written_bytes: int
    output_written_bytes: int
    kept_bytes: int = 0


@dataclass(frozen=True, slots=True)
class AccessPattern:
    """How often a cover loads each token and moves each state, and the number and size of its kernel calls.

    The first call needs ``first_keys`` keys. ``same_rows``: most calls continue the rows of the previous call.
    ``keys_stay``: each call sees all keys of its rows; the first call that needs a key block loads it.
    ``rows_are_keys``: a query tile also serves as a key block, if their inputs are the same.
    ``kept_loads``: the loads of each key, beyond ``key_loads``, that a tile saves by following the one before it.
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
    kept_loads: float = 0.0


def traffic(problem: Problem, access: AccessPattern, query_heads: int) -> Traffic:
    """Return the bytes moved. ``access`` already leaves out blocks that the mask hides.

    A bias or mask that several groups share is read once for each group. A group has ``query_heads`` heads.
    """
    query_bytes = problem.distinct_bytes(ROWS)
    key_bytes = problem.distinct_bytes(COLUMNS)
    if access.rows_are_keys:  # inputs that are read as rows are not read again as columns
        key_bytes = problem.distinct_bytes(ROWS, COLUMNS) - query_bytes
    groups = problem.batch * problem.query_heads / query_heads
    for name, operand in problem.along(ROWS).items():
        if name in PAIRS:  # a bias or mask; ``query_bytes`` has counted its first read
            stored_heads = math.prod(operand.shape[:2])
            reads = max(1.0, groups * min(query_heads, stored_heads) / stored_heads)
            query_bytes += int(operand.file_bytes * (reads - 1))
    state_bytes = problem.batch * problem.query_heads * problem.query_tokens * problem.state.row_bytes
    moved_bytes = max(0.0, access.state_moves) * state_bytes
    # A fused pass also sums for each column. If the keys are several blocks, these sums move with their block.
    if not problem.columns_in_result and access.first_keys < problem.key_tokens:
        columns = problem.batch * problem.key_heads * problem.key_tokens
        moved_bytes += access.key_loads * columns * problem.column_state.row_bytes
    return Traffic(
        input_read_bytes=int(access.query_loads * query_bytes + access.key_loads * key_bytes),
        state_read_bytes=int(moved_bytes),
        state_written_bytes=int(moved_bytes),
        output_written_bytes=problem.output_bytes if problem.result.place == "file" else 0,
        kept_bytes=int(access.kept_loads * problem.distinct_bytes(COLUMNS)),
    )


def estimate_s(
    problem: Problem, residency: Residency, access: AccessPattern, moved: Traffic, machine: Machine
) -> float:
    """Return the seconds of a run on the CPU.

    Arithmetic overlaps with the disk. Copies, the first loads and the overhead of calls add to that.
    """
    rates = machine.rates
    input_bytes = problem.distinct_bytes(ROWS, COLUMNS, WHOLE) * problem.stored_share
    state_bytes = moved.state_read_bytes + moved.state_written_bytes
    disk_read_bytes = moved.input_read_bytes * problem.stored_share
    if input_bytes <= machine.cache_bytes:  # inputs that fit the page cache are read from disk once
        disk_read_bytes = min(input_bytes, disk_read_bytes)
    disk_s = disk_read_bytes / rates.disk_read_bytes + moved.output_written_bytes / rates.disk_write_bytes
    states_stay_in_cache = 2 * input_bytes <= machine.cache_bytes  # assumed if the inputs leave them half of it
    if state_bytes and not states_stay_in_cache:
        disk_s += _state_file_s(moved, rates)

    compute_s = _host_compute_s(problem, residency, access, rates)
    compute_s += moved.output_written_bytes / rates.finished_bytes / residency.threads  # finalizes the output

    copies_s = (moved.input_read_bytes + state_bytes) / rates.cached_bytes  # from and to the page cache
    copies_s += moved.input_read_bytes * (1 - problem.stored_share) / rates.made_bytes
    resident_keys = residency.key_heads * residency.key_chunk * residency.key_slots
    first_load_bytes = resident_keys * problem.compute_itemsize * problem.column_dim * problem.stored_share
    first_load_s = first_load_bytes / rates.disk_read_bytes if input_bytes else 0.0
    steps_s = access.steps * rates.step_s * (1 if problem.grid is None else STEP_SLOWDOWN)
    return max(compute_s, disk_s) + copies_s + first_load_s + steps_s + rates.run_s


def _state_file_s(moved: Traffic, rates: Rates) -> float:
    """Return the seconds that the disk takes to read and write states."""
    return moved.state_read_bytes / rates.disk_read_bytes + moved.state_written_bytes / rates.disk_write_bytes


def _host_compute_s(problem: Problem, residency: Residency, access: AccessPattern, rates: Rates) -> float:
    """Return the seconds in the CPU kernel, including those in which threads wait for the last work item of a step."""
    if is_symmetric(problem, residency):
        items = residency.query_heads * ceil_div(access.rows_per_step, SYMMETRIC_TILE_TOKENS)
        time_share = TIME_SHARE
    else:
        items = residency.query_heads * max(1, ceil_div(access.rows_per_step, Compiled.of(problem.reduction).item_rows))
        segments = min(problem.key_tokens // PROBLEM_KEYS_PER_SEGMENT, MAX_ITEMS // items)  # few rows divide the keys
        items *= max(1, segments)
        time_share = 1.0
    rounds = ceil_div(items, residency.threads)
    imbalance = rounds * residency.threads / items

    rows_of_steps = access.steps * residency.query_heads * min(access.rows_per_step, problem.query_tokens)
    all_rows = problem.batch * problem.query_heads * problem.query_tokens
    merged_rows = all_rows + problem.pairs // residency.key_chunk
    if problem.grid is not None:  # the keys of a row are scattered over many blocks
        merged_rows = all_rows * problem.grid.blocks_of_cell(residency.key_chunk)
    merged_rows = min(rows_of_steps, merged_rows)
    return kernel_s(problem, rates, residency.threads, merged_rows) * imbalance * time_share


def kernel_s(problem: Problem, rates: Rates, threads: int, merged_rows: int) -> float:
    """Return the seconds in the CPU kernel. ``merged_rows`` counts a row once for each step in which it sees a key."""
    pairs = problem.pairs * (1 + KEY_FETCH_ROWS / problem.query_tokens)
    merge_s = merged_rows * (problem.state.row_bytes + ROW_OVERHEAD_BYTES) / rates.merged_bytes / threads
    compiled = Compiled.of(problem.reduction)
    diagonals = compiled.diagonals(problem)
    if diagonals:
        flops = diagonal_flops(diagonals, problem.head_dim, problem.value_dim)
        return problem.pairs * flops / rates.flops_per_thread(problem.compute_dtype) / threads + merge_s
    pairs *= grid_slowdown(problem.definition.mask, uses_numba=compiled.uses_numba)
    if compiled.uses_numba:
        return NUMBA_SLOWDOWN * pairs * rates.cpu_s("float64", problem.flops_per_pair, threads) + merge_s
    is_wide = (problem.head_dim + problem.value_dim) * problem.compute_itemsize > WIDE_ROW_BYTES
    if compiled.cpu_kernels and problem.value_dim and is_wide:
        pairs *= WIDE_SLOWDOWN
    return pairs * rates.cpu_s(problem.compute_dtype, problem.flops_per_pair, threads) + merge_s


def estimate_device_s(
    problem: Problem, residency: Residency, access: AccessPattern, moved: Traffic, machine: Machine, states: str
) -> float:
    """Return the seconds of a run on a GPU, in which arithmetic, transfers and disk overlap.

    Copying the first blocks to the device and the last rows from it adds to that, and so do multiprocessors that idle
    in launches of few row blocks.
    """
    rates = machine.rates
    disk_share = problem.on_disk_bytes / max(1, problem.file_bytes)  # the rest comes from host arrays
    one_pass_bytes = disk_share * problem.file_bytes
    disk_read_bytes = disk_share * moved.input_read_bytes
    if one_pass_bytes <= machine.cache_bytes:  # inputs that fit the page cache are read from disk once
        disk_read_bytes = min(one_pass_bytes, disk_read_bytes)
    disk_s = disk_read_bytes / rates.disk_read_bytes + moved.output_written_bytes / rates.disk_write_bytes

    output_bytes = 0 if problem.result.on_device else problem.output_bytes
    uploaded_bytes = moved.input_read_bytes * _uploaded_share(problem, machine)
    transfer_s = (uploaded_bytes + output_bytes) / rates.transfer_bytes
    if states == HOST:  # states move both ways at once
        transfer_s += max(moved.state_read_bytes, moved.state_written_bytes) / rates.transfer_bytes
    elif states == DISK:
        transfer_s += _state_file_s(moved, rates)
    staging_s = moved.input_read_bytes * _staging_byte_s(problem, machine)

    launch_rows = residency.query_heads * min(access.rows_per_step, problem.query_tokens)
    pair_s = rates.device_s(problem.rows.dtype, problem.flops_per_pair)
    compute_s = problem.pairs * pair_s * (1 + _idle_share(launch_rows, access, rates))
    compute_s += access.steps * launch_rows * rates.row_launch_s

    groups = problem.batch * problem.key_heads / residency.key_heads
    tiles = groups * ceil_div(problem.query_tokens, residency.query_chunk)
    host_s = access.steps * rates.launch_s + tiles * rates.tile_s  # in Python and the driver

    # The first group waits for the disk.
    group_read_s = one_pass_bytes / groups / rates.disk_read_bytes
    if access.keys_stay and access.first_keys < problem.key_tokens:  # keys are needed in the order in which they arrive
        even = evenness(problem)  # from 0 under a causal mask to 1 if all rows see equally many keys
        compute_s = _compute_and_launch_s(compute_s, host_s, even)
        wait_s = _disk_wait_s(group_read_s, compute_s / groups, even)
    else:  # nearly all keys are needed in about the first third of a group's time
        wait_s = max(0.0, group_read_s - compute_s / groups / 3)

    first_s = _first_upload_s(problem, residency, access, machine, disk_share)
    last_s = _last_download_s(problem, residency, rates, output_bytes)
    exposed_s = first_s + last_s + wait_s
    return max(compute_s, disk_s, transfer_s, host_s, staging_s) + exposed_s


def _uploaded_share(problem: Problem, machine: Machine) -> float:
    """Return the bytes that are uploaded for each byte of the inputs; less than 1 if the GPU makes patches."""
    if not machine.gpu_makes_patches:
        return 1.0
    return sum(operand.file_bytes * operand.box_share for operand in problem.operands) / problem.file_bytes


def _staging_byte_s(problem: Problem, machine: Machine) -> float:
    """Return the seconds that the host needs to put one byte of the inputs into page-locked memory."""
    rates = machine.rates
    copying_s = problem.stored_share / rates.copied_bytes
    making_patches_s = (_uploaded_share(problem, machine) - problem.stored_share) / rates.patch_bytes
    return copying_s + making_patches_s


def _first_upload_s(
    problem: Problem, residency: Residency, access: AccessPattern, machine: Machine, disk_share: float
) -> float:
    """Return the seconds until the blocks of the first launch arrive. ``disk_share`` of the inputs come from disk."""
    block_bytes = []
    for along, heads, tokens in (
        (ROWS, residency.query_heads, residency.query_chunk),
        (COLUMNS, residency.key_heads, access.first_keys),
    ):
        for name, operand in problem.along(along).items():
            vector_bytes = operand.file_bytes / (problem.batch * operand.shape[1] * operand.shape[2])
            block_tokens = min(tokens * problem.tokens_per_row[name], operand.shape[2])  # a mask of the keys has one
            block_bytes.append(vector_bytes * heads * block_tokens)
    byte_s = (1 - disk_share) * _staging_byte_s(problem, machine) + disk_share / machine.rates.disk_read_bytes
    return sum(block_bytes) * byte_s


def _last_download_s(problem: Problem, residency: Residency, rates: Rates, output_bytes: int) -> float:
    """Return the seconds to copy and write the last rows, if the whole run copies ``output_bytes`` off the device."""
    row_bytes = output_bytes / (problem.batch * problem.query_heads * problem.query_tokens)
    rows = residency.query_heads * residency.state_rows
    byte_s = 1 / rates.copied_bytes
    if problem.result.place == "file":
        byte_s += 1 / rates.disk_write_bytes
    return row_bytes * rows * byte_s


def evenness(problem: Problem) -> float:
    """Return 1 if the first rows see as many keys as the last, 0 if they see almost none, as under a causal mask.

    The model is that the work of a row grows linearly from ``even`` to ``2 - even`` times the average.
    """
    keys = Range(0, problem.key_tokens)
    all_work = max(1, problem.attention.work(Range(0, problem.query_tokens), keys))
    first_half_work = problem.attention.work(Range(0, problem.query_tokens // 2), keys)
    return min(1.0, max(0.0, 4 * first_half_work / all_work - 1))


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
    idle_share = math.ceil(waves) / waves - 1
    if access.same_rows:
        return idle_share
    return max(0.1 * idle_share, 0.5 / waves - 1)
