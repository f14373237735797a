"""Keeps each launch on a GPU short: nothing can interrupt it, and a GPU that drives a display may be reset.

A thread block takes all keys of a launch for its rows. So however few rows a launch has, it lasts one *wave*: the time
in which each multiprocessor computes the blocks that it holds at once.

The rectangular cover has steps of one launch, because short key blocks cost it nothing. Under CQS Divide, short steps
would need many chunks and move the states far more often, so a step gives its keys to several launches instead.

- Cuts of keys, and of the rows of cuBLAS, change bits. They follow the slowest GPU of the compute capability.
- Cuts of rows and of heads change no bit. They follow the GPU in use.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from ..scoring.masking.base import Mask
from ..scoring.masking.intervals import PiecewiseMask
from ..scoring.masking.tables import busiest_rows
from ..scoring.ranges import Range
from ..system.arithmetic import ceil_div
from ..system.caches import plan_cache
from ..system.devices import Gpu
from ..system.gpu_models import MIN_MULTIPROCESSORS, slowest_attributes
from .buffers import keys_of_block
from .candidates import DEVICE_PART_ROWS, DEVICE_PART_S, MAX_WAVE_S, Candidate, cqs_candidate
from .choose import candidate_like, choices_of, fits_budget
from .enumeration import head_groups
from .gpu_rates import estimated_on, gpu_pair_s, kernel_of, key_parts_of, resident_blocks_of
from .machine import DEVICE_TILE_TOKENS, Machine, Rates
from .plan import Plan
from .problem import Problem
from .protocols import Blocked, OnGpu
from .sizes import MEMORY

_ANY_GPU = Machine(threads=1, cache_bytes=0, rates=Rates(), gpu=True)


def slowest_like(gpu: Gpu) -> Gpu:
    """Return the slowest GPU that computes the same bits."""
    return Gpu(None, "slowest", 0, gpu.capability, slowest_attributes(gpu.capability))


def _as_one_step(problem: Problem) -> Candidate:
    """Return the candidate that computes the largest group of heads in a single step."""
    machine = replace(_ANY_GPU, tile=Blocked.of(problem.reduction).tile_rows)
    return cqs_candidate(problem, machine, head_groups(problem, gpu=True)[0], MEMORY, 1)


@plan_cache(maxsize=64)
def with_short_launches(problem: Problem, gpu: Gpu) -> Problem:
    """Return ``problem`` with the limits on keys or blocks that the compute capability of ``gpu`` needs."""
    blocked = Blocked.of(problem.reduction)
    if blocked.tile_rows:  # a row sees one chunk of keys, however many there are
        return problem
    if blocked.block_rows(problem, gpu=True):
        row_s = gpu_pair_s(problem, _as_one_step(problem), slowest_like(gpu))
        return replace(problem, max_block_rows=max(1, int(MAX_WAVE_S / row_s)))
    problem = replace(problem, max_step_keys=None, max_launch_keys=None)  # earlier limits must not affect the new ones
    undivided_keys = _keys_of_wave(problem, gpu, is_full=False)
    if problem.key_tokens <= undivided_keys or _most_visible_keys(problem) <= undivided_keys:
        return problem
    keys = _keys_of_wave(problem, gpu, is_full=True)
    return replace(problem, max_step_keys=keys, max_launch_keys=keys)


def _keys_of_wave(problem: Problem, gpu: Gpu, *, is_full: bool) -> int:
    """Return the most keys of a launch for which a wave is short enough on every GPU of this compute capability.

    A wave that ``is_full`` has all blocks that a multiprocessor holds, and sets the size of divided launches. One block
    decides whether to divide at all, because a call that is divided cannot be captured in a CUDA graph.
    """
    step = _as_one_step(problem)
    sizes = step.residency
    block_rows = min(kernel_of(problem, step, gpu).block_rows, sizes.rows_per_key_head)
    # If the blocks do not even fill the smallest GPU, several may share the keys of a row.
    blocks = ceil_div(sizes.query_heads * sizes.query_chunk, block_rows)
    sharing = min(key_parts_of(problem, step, gpu), max(1, MIN_MULTIPROCESSORS // blocks))
    pair_s = gpu_pair_s(problem, step, slowest_like(gpu))
    key_s = MIN_MULTIPROCESSORS * block_rows * pair_s / sharing
    if is_full and blocks > MIN_MULTIPROCESSORS:  # blocks that share a multiprocessor slow each other down
        key_s *= resident_blocks_of(problem, step, gpu)
    return max(1, int(MAX_WAVE_S / key_s) // DEVICE_TILE_TOKENS) * DEVICE_TILE_TOKENS


def _most_visible_keys(problem: Problem) -> int:
    """Return the keys that the busiest block of rows sees, or the busiest row if that is more."""
    window = OnGpu.of(problem.reduction).walked_window(problem)
    if window:  # its rows do not compute each other's keys
        return window.cells
    mask = problem.attention.mask
    keys = Range(0, problem.key_tokens)
    rows = Range(0, problem.query_tokens)
    probes = [_busiest_block(mask, rows, keys)]
    probes += [Range(row, row + 1) for row in _outlying_rows(mask, rows, keys)]
    return max(sum(len(run & keys) for run in mask.runs(probe)) for probe in probes)


def _busiest_block(mask: Mask, rows: Range, keys: Range) -> Range:
    """Return the block of ``rows`` that is found by following the half that has more pairs."""
    while len(rows) > DEVICE_PART_ROWS:
        halves = rows.split(ceil_div(len(rows), 2))
        rows = max(halves, key=lambda half: mask.work(half, keys) / len(half))
    return rows


def _outlying_rows(mask: Mask, rows: Range, keys: Range) -> set[int]:
    """Return rows that may see far more keys than their neighbours, as global tokens do. Sums of pairs hide them."""
    outlying = {rows.start, rows.stop - 1}
    tables = [layer.table for layer in mask.layers if isinstance(layer, PiecewiseMask)]
    if tables:
        busiest = busiest_rows(tables, rows, keys)
        if len(busiest):
            outlying |= {busiest.start, busiest.stop - 1}
    return outlying


def launch_load(problem: Problem, gpu: Gpu) -> float:
    """Return the time of ``problem`` as one part on ``gpu``, or of its wave, as a share of what is allowed."""
    load = problem.pairs * gpu_pair_s(problem, _as_one_step(problem), gpu) / DEVICE_PART_S
    if Blocked.of(problem.reduction).block_rows(problem, gpu=True):
        return load
    keys = _keys_of_wave(problem, gpu, is_full=False)
    visible_keys = problem.key_tokens if problem.key_tokens <= keys else _most_visible_keys(problem)
    return max(load, visible_keys / keys)


def with_short_parts(plan: Plan, machine: Machine, gpu: Gpu) -> Plan:
    """Return ``plan`` with fewer heads in a group, if even one block of rows per head would take ``gpu`` too long."""
    problem = plan.problem
    chosen = plan.chosen
    # The blocks are short already, and other groups of heads would change their bits.
    if problem.max_block_rows is not None:
        return plan
    if plan.bits_depend_on_scratch:
        machine = replace(machine, lean_scratch=chosen.residency.lean_scratch)
    for batches, heads in _smaller_groups(problem, chosen):
        wave_blocks = gpu.rates.multiprocessors * resident_blocks_of(problem, plan.chosen, gpu)
        is_one_wave = plan.chosen.residency.query_heads <= wave_blocks  # no part can be shorter
        if is_one_wave or estimated_on(gpu, problem, plan.chosen, machine).part_s <= DEVICE_PART_S:
            break
        smaller = candidate_like(problem, machine, choices_of(chosen) | {"batches": batches, "heads": heads})
        has_same_bits = keys_of_block(problem, smaller.residency) == keys_of_block(problem, chosen.residency)
        if has_same_bits and fits_budget(smaller, plan.budget):
            plan = replace(plan, chosen=smaller)
    return plan


def _smaller_groups(problem: Problem, chosen: Candidate) -> Iterator[tuple[int, int]]:
    """Yield ever smaller groups, (batch entries, query heads). Query heads that use one key head stay together."""
    batches = chosen.batches
    key_heads = ceil_div(chosen.heads, problem.heads_per_key)
    while batches * key_heads > 1:
        if batches > 1:
            batches = ceil_div(batches, 2)
        else:
            key_heads = ceil_div(key_heads, 2)
        yield batches, key_heads * problem.heads_per_key
