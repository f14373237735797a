"""Estimate the time of a plan from its CUDA kernel and the model of its GPU.

Plans are chosen before, by the fixed ``Rates``, so that their bits do not depend on these estimates.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from ..kernels.cuda.tiled.variants import TiledVariant
from ..kernels.cuda.variant import FEW, FEW_PLAIN, ROWS, WINDOW, Variant
from ..kernels.cuda.window import SLICE_BYTES
from ..scoring.masking.base import Mask, joined
from ..scoring.masking.condition import Condition, intervals_of, is_computed
from ..scoring.masking.edges import edges_of, is_scattered
from ..scoring.masking.grid import GridWindow
from ..scoring.masking.patterns import TILE
from ..scoring.ranges import Range
from ..system.arithmetic import ceil_div, round_up
from ..system.caches import plan_cache
from ..system.devices import Gpu
from ..system.gpu_models import MODELS, GpuModel, model_key
from .buffers import keys_at_once, keys_of_block, scores_of_launch
from .candidates import DEVICE_PART_S, Candidate, mean_visible_keys
from .choose import expected_s
from .kernel import GpuCode
from .machine import Machine, Rates
from .memory_table import READER_THREADS
from .problem import Problem
from .protocols import Blocked, OnGpu

REFERENCE = MODELS["h200"]
# The units that limit each kernel, and its TFLOP/s on the reference. The first four are means of
# benchmarks/results/gpu_kernels.json; the others were measured apart from it, split_wide.cu on an H100. fma.cuh stands
# for all plain arithmetic; its tiles were timed in another kernel.
MEASURED = {
    "hopper.cu": ("wgmma", 505.0),
    "split.cu": ("mma", 83.0),
    "fma.cuh": ("plain", 36.3),
    "double.cu": ("float64 mma", 38.5),
    "half.cu": ("mma", 358.0),
    "split_wide.cu": ("mma", 37.5),
}
# A kernel that was never timed counts as the measured one with the same arithmetic.
UNMEASURED = {FEW: "half.cu", FEW_PLAIN: "fma.cuh", ROWS: "fma.cuh"}
# The share of the peak memory bandwidth that kernels are assumed to reach.
BANDWIDTH_SHARE = 0.8
# The assumed share of the tensor cores' peak that ``mma.sync`` reaches, by major compute capability. These GPUs need
# newer instructions for their full rate.
MMA_SHARE = {9: 0.62, 10: 0.31}
# An exponential in float64 is a polynomial, which takes about this many operations.
FLOAT64_EXP_FLOPS = 40
# The seconds that a pair adds on the reference GPU if its tile is masked, and if a condition is evaluated for it. They
# are not measured: they follow from the number of instructions, compared with those of hopper.cu.
MASKED_PAIR_S = 1.0e-12
FILLED_PAIR_S = 1.0e-12
# The time that the host takes to fill and launch one tile of a mask.
TILE_LAUNCH_S = 4e-4
# The time that the host takes for the bounds of one row in one line of a window in a grid.
GRID_BOUNDS_S = 5e-8
# window.cu is limited by the lines of the L1 cache that its loads touch. A multiprocessor of the reference GPU is
# assumed to serve one line in each cycle.
CACHE_LINE_S = 1 / (132 * 1.755e9)
CACHE_LINE_BYTES = 128
# Walking to a key, and its exponential, take as long as this many lines.
WINDOW_PAIR_LINES = 1.0
# The tiles of a mask of scattered blocks are counted in about this many thread blocks.
SAMPLED_BLOCKS = 16
# Kernels rescale this many rows together, so a part is a multiple of it.
ROW_GROUP = 32
# Kernels count the rows of a launch in 32 bits.
MAX_PART_ROWS = 1 << 29


def kernel_of(problem: Problem, candidate: Candidate, gpu: Gpu) -> GpuCode | Variant:
    """Return the kernel that computes ``candidate`` on ``gpu``."""
    return OnGpu.of(problem.reduction).gpu_code(problem, candidate.residency, gpu)


def _timed_source(kernel: GpuCode | Variant) -> str:
    if isinstance(kernel, GpuCode | TiledVariant):
        return kernel.similar
    return UNMEASURED.get(kernel.source, kernel.source)


def _peak_flops(model: GpuModel, units: str, dtype: str = "float32") -> float:
    """Return the peak operations per second of some ``units``. That of "loads" serves only to compare models."""
    tflops = {
        "wgmma": model.tensor_tflops,
        "mma": model.tensor_tflops * MMA_SHARE.get(model.capability[0], 1.0),
        "float64 mma": model.float64_tflops,
        "plain": min(model.float64_tflops, model.float32_tflops / 2) if dtype == "float64" else model.float32_tflops,
        # Loads and exponentials scale with multiprocessors and clock. Up to 8.0, these have half as many float32 units.
        "loads": model.float32_tflops * (2 if model.capability <= (8, 0) else 1),
    }
    return 1e12 * tflops[units]


def gpu_pair_s(problem: Problem, candidate: Candidate, gpu: Gpu) -> float:
    """Return the seconds of a (query, key) pair on a busy ``gpu``.

    The slowest of three things decides: the pair's products, its exponential, and its reads from memory.
    """
    kernel = kernel_of(problem, candidate, gpu)
    model = gpu.rates
    dtype = problem.compute_dtype
    if kernel.source == WINDOW:
        return _walked_pair_s(problem, model)
    # Scale the rate that was measured on the reference GPU by the peaks of the units that limit the kernel.
    units, tflops = MEASURED[_timed_source(kernel)]
    rate = 1e12 * tflops * _peak_flops(model, units, dtype) / _peak_flops(REFERENCE, units)
    bandwidth = BANDWIDTH_SHARE * 1e9 * model.bandwidth_gb
    if isinstance(kernel, GpuCode):  # the kernel of another operation than attention
        return max(kernel.work * problem.flops_per_pair / rate, kernel.pair_bytes / bandwidth)

    # Kernels compute their padding too, and all scores again for each slice of long values.
    head_dim = round_up(problem.head_dim, kernel.head_dim)
    value_dim = kernel.value_dim
    slices = ceil_div(problem.value_dim, value_dim) if problem.value_dim else 1
    if scores_of_launch(problem, candidate.residency):  # the first slice computes the scores for all slices
        head_dim //= slices
    rows = max(1, candidate.residency.rows_per_key_head)
    row_padding = round_up(rows, kernel.block_rows) / rows  # computed rows for each real one

    plain_rate = _peak_flops(model, "plain", dtype)
    # What a score adds to the dot product runs on the plain units, even if tensor cores multiply.
    score_s = problem.attention.score.extra_flops(head_dim) / (rate if units == "plain" else plain_rate)
    if dtype == "float64":
        exp_s = FLOAT64_EXP_FLOPS / plain_rate
    else:
        exp_s = Rates().device_pair_s * _peak_flops(REFERENCE, "loads") / _peak_flops(model, "loads")
    products_s = 2 * (head_dim + value_dim) / rate + score_s
    compute_s = slices * row_padding * max(products_s, exp_s)
    read_bytes = (problem.head_dim + problem.value_dim) * problem.k.itemsize / rows  # the rows share each key
    return max(compute_s, read_bytes / bandwidth)


def _walked_pair_s(problem: Problem, model: GpuModel) -> float:
    """Return the seconds of a pair in window.cu, whose threads each load vectors of their own."""

    def lines_of(length: int) -> float:
        """Return the cache lines that loading a vector costs. Threads share a line if their vectors are shorter."""
        return length * min(1.0, length * problem.k.itemsize / CACHE_LINE_BYTES)

    slice_length = SLICE_BYTES // problem.compute_itemsize
    walks = max(1, ceil_div(problem.value_dim, slice_length))
    loaded_vectors = 1 if problem.head_dim <= slice_length else 2  # a long query is loaded again for each key
    score_lines = loaded_vectors * lines_of(problem.head_dim) + WINDOW_PAIR_LINES
    lines = walks * score_lines + lines_of(problem.value_dim)  # each walk computes the scores again
    loads_s = lines * CACHE_LINE_S * _peak_flops(REFERENCE, "loads") / _peak_flops(model, "loads")
    exp_flops = FLOAT64_EXP_FLOPS if problem.compute_dtype == "float64" else 0
    arithmetic_s = walks * (problem.flops_per_pair + exp_flops) / _peak_flops(model, "plain", problem.compute_dtype)
    return max(loads_s, arithmetic_s)


def visible_pair_s(problem: Problem, candidate: Candidate, gpu: Gpu) -> float:
    """Return the seconds for each of ``problem.pairs``, including what a mask that selects pairs adds to them."""
    pair_s = gpu_pair_s(problem, candidate, gpu)
    if OnGpu.of(problem.reduction).walked_window(problem):  # it computes no hidden pair
        return pair_s
    mask = problem.attention.mask
    selects = isinstance(problem.definition.mask, Condition)
    slowdown = _peak_flops(REFERENCE, "loads") / _peak_flops(gpu.rates, "loads")
    if problem.grid is not None:
        return _grid_pair_s(problem, candidate, gpu, problem.grid, pair_s + MASKED_PAIR_S * slowdown)
    if not selects and not is_scattered(mask):
        return pair_s
    is_condition = is_computed(problem.definition.mask)
    shares = _TileShares(computed=1.0, masked=1.0, mask_bytes=0.0)
    if is_scattered(intervals_of(mask)):
        block_rows = kernel_of(problem, candidate, gpu).block_rows
        by_layers = candidate.residency.lean_scratch and not is_condition
        tokens = problem.query_tokens, problem.key_tokens
        shares = _tile_shares(intervals_of(mask).of(0, 0), *tokens, block_rows, by_layers)
    masked_share = shares.computed if selects else shares.masked  # a condition may hide a pair in any tile
    seconds = shares.computed * pair_s + masked_share * MASKED_PAIR_S * slowdown
    seconds += shares.mask_bytes / (BANDWIDTH_SHARE * 1e9 * gpu.rates.bandwidth_gb)
    if not is_condition:
        return seconds
    # The heads of a group share each tile, which has a byte for each pair. With small tiles, the host is the limit.
    heads = candidate.residency.query_heads
    host_s = TILE_LAUNCH_S / (heads * candidate.buffer("mask tiles").size_bytes)
    return max(seconds + FILLED_PAIR_S * slowdown / heads, host_s)


def _grid_pair_s(problem: Problem, candidate: Candidate, gpu: Gpu, grid: GridWindow, tile_pair_s: float) -> float:
    """Return ``visible_pair_s`` of a tiled kernel under a window in a grid. A masked pair takes ``tile_pair_s``.

    Each line of the window is a launch, in which a thread block computes whole tiles around a narrow band. The host
    meanwhile computes the bounds of the rows, which the heads of a group share.
    """
    block_rows = kernel_of(problem, candidate, gpu).block_rows
    computed_keys = round_up(block_rows + grid.line_keys, TILE) + TILE // 2
    device_s = computed_keys * tile_pair_s + Rates().row_launch_s
    host_s = GRID_BOUNDS_S / candidate.residency.query_heads
    return len(grid.layers) * max(device_s, host_s) / max(1.0, mean_visible_keys(problem))


class _TileShares(NamedTuple):
    """For each visible pair: the pairs in the tiles that are computed and masked, and the bytes that are scanned."""

    computed: float
    masked: float
    mask_bytes: float


@plan_cache(maxsize=16)
def _tile_shares(mask: Mask, queries: int, keys: int, block_rows: int, by_layers: bool) -> _TileShares:
    """Count the shares in some thread blocks. ``by_layers``, a block computes all keys between those that it sees."""
    all_keys = Range(0, keys)
    blocks = ceil_div(queries, block_rows)
    visible = 0
    computed = 0
    mask_bytes = 0
    for block in range(0, blocks, ceil_div(blocks, SAMPLED_BLOCKS)):
        rows = Range(block * block_rows, min((block + 1) * block_rows, queries))
        visible += mask.pairs(rows, all_keys)
        for part in mask.layers if by_layers else [mask]:
            clipped = (run & all_keys for run in part.runs(rows))
            runs = [run for run in clipped if run]
            if not runs:
                continue
            view = Range(runs[0].start, runs[-1].stop)
            if by_layers:
                runs = [view]
            else:  # a block scans a row of bytes for each of its groups
                groups = len(edges_of(mask, Range(0, 1), Range(0, 1), rows).group_starts) - 1
                mask_bytes += groups * len(view)
            tiles = joined(Range(run.start // TILE, ceil_div(run.stop, TILE)) for run in runs)
            computed += len(rows) * TILE * sum(map(len, tiles))
    if not visible:
        return _TileShares(1.0, 1.0, 0.0)
    masked = min(computed, 2 * (computed - visible))  # about half of such a tile is hidden
    return _TileShares(computed / visible, masked / visible, mask_bytes / visible)


def key_parts_of(problem: Problem, candidate: Candidate, gpu: Gpu) -> int:
    """Return how many thread blocks share the keys of a row in a step."""
    kernel = kernel_of(problem, candidate, gpu)
    if isinstance(kernel, GpuCode):
        return kernel.key_parts
    part_keys = keys_of_block(problem, candidate.residency)
    return ceil_div(keys_at_once(problem, candidate.residency), part_keys) if part_keys else 1


def resident_blocks_of(problem: Problem, candidate: Candidate, gpu: Gpu) -> int:
    """Return how many thread blocks of the kernel each multiprocessor needs to be busy."""
    kernel = kernel_of(problem, candidate, gpu)
    return kernel.resident_blocks if isinstance(kernel, GpuCode) else kernel.resident_blocks(gpu.capability)


@plan_cache(maxsize=64)
def estimated_on(gpu: Gpu, problem: Problem, candidate: Candidate, machine: Machine, speed: float = 1.0) -> Candidate:
    """Return ``candidate`` with its times on ``gpu``, if that computes ``speed`` times as fast as is estimated.

    The parts of its steps are sized for that GPU, which changes no bit of the result.
    """
    pair_s = visible_pair_s(problem, candidate, gpu)
    block_rows = kernel_of(problem, candidate, gpu).block_rows
    wave_rows = gpu.rates.multiprocessors * min(block_rows, candidate.residency.rows_per_key_head)
    wave_rows = max(1, wave_rows // key_parts_of(problem, candidate, gpu))
    flops = ((problem.rows.dtype, problem.flops_per_pair / pair_s),)
    rates = replace(machine.rates, device_flops=flops, device_pair_s=0.0, device_wave_rows=wave_rows)
    reader_share = min(1.0, machine.threads / READER_THREADS)  # a host with few cores makes patches more slowly
    rates = replace(rates, patch_bytes=rates.patch_bytes * reader_share)
    machine = replace(machine, rates=rates.computing(speed), gpu_makes_patches=candidate.residency.box_bytes > 0)
    seconds = expected_s(problem, candidate, machine)
    sized = _with_parts(problem, candidate, gpu, pair_s / speed)
    return replace(sized, estimated_s=seconds)


def _with_parts(problem: Problem, candidate: Candidate, gpu: Gpu, pair_s: float) -> Candidate:
    """Return ``candidate`` with parts of about ``DEVICE_PART_S``, or of one wave if that takes longer."""
    sizes = candidate.residency
    if Blocked.of(problem.reduction).block_rows(problem, gpu=True):  # its parts are whole blocks, and rows see few keys
        unit = candidate.part_unit
        keys = max(1.0, mean_visible_keys(problem))
    else:
        block_rows = math.lcm(kernel_of(problem, candidate, gpu).block_rows, ROW_GROUP)
        wave_blocks = gpu.rates.multiprocessors * resident_blocks_of(problem, candidate, gpu)
        unit = max(1, wave_blocks // sizes.query_heads) * block_rows
        # Under a causal mask, the last rows see twice the mean. A block also computes hidden pairs at both its ends.
        keys = min(candidate.step_keys, 2 * mean_visible_keys(problem) + block_rows)
    row_s = sizes.query_heads * keys * pair_s
    units = int(min(DEVICE_PART_S / row_s, MAX_PART_ROWS)) // unit
    rows = min(max(1, units) * unit, sizes.query_chunk)
    return replace(candidate, part_rows=rows, part_s=rows * row_s, part_unit=unit, pair_s=pair_s)


def rate_source(kernel: GpuCode | Variant, gpu: Gpu) -> str:
    """Say what the estimated rate of ``kernel`` on ``gpu`` is derived from."""
    model = gpu.rates
    if kernel.source == WINDOW:
        source = "this kernel's loads, counted for an H200"
    else:
        which = "this" if kernel.source in MEASURED else "a similar"
        source = f"{which} kernel on an H200"
    if model_key(gpu.model) is not None:
        return source if model is REFERENCE else f"{source} and the data sheet of the {model.title}"
    if gpu.attributes is None:
        return f"{source}; {gpu.model} is unknown and counts as an {model.title}"
    return f"{source} and the {model.multiprocessors} multiprocessors and the clock of the {model.title}"
