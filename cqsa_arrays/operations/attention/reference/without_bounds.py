"""The reference of attention or of a log-sum-exp without its error bounds, which take most of the time.

It allows no more than the whole reference would, and all its rows are determined. So outputs that pass with it need no
further check. It cannot show that an output is wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

import numpy as np

from ....planner.sample import Expected, Sample
from ....system.blas import single_threaded_blas_here, without_blas_threads
from ....system.maps import keep_freed_heap
from ....system.ordered import in_order, threads_for
from ...exact import LONG_PAIRS, finite, lse_sum_errors
from ...float_limits import truncation_error
from .block_values import Block, BlockValues, KeyBlocks, NeedsBounds
from .negligible import first_cutoffs
from .range_errors import RangeErrors
from .rounding import UNDETERMINED
from .rows import ExpectedAttention, ReferenceRows, Rounding, kernel_limits, score_arithmetic
from .steps import Steps
from .tasks import MIN_THREAD_TOKENS, Tasks
from .values import ValueSums

# Threads are worth starting for this many pairs. Reading a key takes as long as scoring it for some more rows.
_THREAD_PAIRS = 1 << 22
_READING_ROWS = 16


@np.errstate(all="ignore")
@without_blas_threads()
def expected_without_bounds(sample: Sample, *, loops: bool) -> dict[str, Expected] | None:
    """Return the reference of ``sample``: of its output if it has values, and else of its log-sum-exp.

    Return None if a row may be undetermined, as with very large scores, or sees a number that is not finite.
    """
    inputs = sample.inputs
    arithmetic = score_arithmetic(sample)
    gpu_weights = sample.arithmetic if sample.on_gpu else None
    limits = kernel_limits(arithmetic, gpu_weights)
    tasks = Tasks(
        inputs.q, inputs.k, inputs.named.get("v"), sample.rows(inputs.q.shape[2]), attention=sample.attention,
        arithmetic=arithmetic, bias=inputs.bias, masks=inputs.masks, choice=sample.choice, keys=None, loops=loops,
    )  # fmt: skip
    out = np.empty((*tasks.shape, tasks.value_dim))
    lse, spread, running, score_errors, typical_values, truncation = np.empty((6, *tasks.shape))
    repeated: dict[int, np.ndarray] = {}  # the cutoffs of tasks that have left out too much

    def finish(number: int, sums: ValueSums) -> None:
        cutoffs = sums.safer_cutoffs()
        if cutoffs is not None and number not in repeated:
            repeated[number] = cutoffs
            return
        at = sums.pairs.target
        out[at], lse[at], spread[at], running[at], score_errors[at], typical_values[at] = sums.results(limits)
        truncation[at] = truncation_error(gpu_weights, sums.pairs.seen.key_counts)

    try:
        _run(tasks, dict.fromkeys(range(len(tasks))), finish, sample.progress)
        if repeated:
            _run(tasks, repeated, finish, sample.progress)
    except NeedsBounds:
        return None

    if not tasks.value_dim:
        allowed = lse_sum_errors(lse, sample.arithmetic)
        typical_size = np.sqrt(np.mean(np.square(finite(lse))))
        if not (finite(allowed + score_errors) <= UNDETERMINED * typical_size).all():
            return None
        return {"lse": Expected(tasks.rows, lse[..., None], allowed)}
    zeros = np.zeros(tasks.shape)
    rounding = Rounding(out=zeros, lse=zeros, spread=spread, running=running)
    range_errors = replace(RangeErrors.none(out.shape), largest_value=typical_values)
    exact = ReferenceRows(tasks.rows, out, lse, rounding, range_errors, arithmetic, 0.0, truncation)
    return {"out": ExpectedAttention(tasks.rows, out, zeros, exact)}


class _Item(NamedTuple):
    """A ``block`` of the task with this ``number``, or None for its end. With it, a ``share`` of the work is done."""

    number: int
    blocks: KeyBlocks
    sums: ValueSums
    steps: Steps
    block: Block | None
    share: float


def _run(
    tasks: Tasks, cutoffs: Mapping[int, np.ndarray | None], finish: Callable[[int, ValueSums], None],
    progress: Callable[[float], None],
) -> None:  # fmt: skip
    """Sweep the tasks that have an entry in ``cutoffs``, and ``finish`` each. The blocks of all share the threads."""

    @np.errstate(all="ignore")
    @single_threaded_blas_here()
    def compute(item: _Item) -> BlockValues | None:
        return None if item.block is None else item.blocks.compute(item.block, item.steps)

    def take(item: _Item, values: BlockValues | None) -> None:
        if values is None:
            finish(item.number, item.sums)
        else:
            item.sums.add(values)
        progress(item.share)

    items = _items(tasks, cutoffs)
    first = next(items)
    keep_freed_heap(first.blocks.block_bytes)
    in_order(chain([first], items), compute, take, _threads(tasks, first.blocks))


def _items(tasks: Tasks, cutoffs: Mapping[int, np.ndarray | None]) -> Iterator[_Item]:
    """Yield the blocks of the tasks. A task whose ``cutoffs`` are None guesses them."""
    for place, (number, given) in enumerate(list(cutoffs.items())):
        pairs = tasks.pairs(number)
        blocks = KeyBlocks(pairs, first_cutoffs(pairs) if given is None else given)
        sums = ValueSums(pairs, blocks.cutoffs)
        steps = tasks.numpy_steps if blocks.sorts_points else tasks.steps(pairs, with_bounds=False)
        done_pairs = 0
        for block in blocks:
            done_pairs += block.pairs
            yield _Item(number, blocks, sums, steps, block, (place + done_pairs / pairs.seen.pairs) / len(cutoffs))
        yield _Item(number, blocks, sums, steps, None, (place + 1) / len(cutoffs))


def _threads(tasks: Tasks, blocks: KeyBlocks) -> int:
    """Return the number of threads for a check whose tasks are like that of these ``blocks``."""
    seen = blocks.pairs.seen
    pairs = tasks.estimated_pairs(blocks.pairs) + _READING_ROWS * len(tasks) * sum(map(len, seen.runs))
    if pairs < _THREAD_PAIRS or seen.longest_run < MIN_THREAD_TOKENS:
        return 1
    if tasks.calls_user_code and tasks.estimated_pairs(blocks.pairs) < LONG_PAIRS:  # it may be bound to its thread
        return 1
    return threads_for(blocks.block_bytes // 2)  # of two blocks in flight, one is computed
