"""Gradients and column sums on the CPU. Work items are groups of queries, whichever side owns the rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextvars import Context
from dataclasses import replace
from functools import lru_cache
from itertools import product

import numpy as np

from ...kernels.base import ignore_rows
from ...kernels.cpu.addresses import NO_ARRAY, array_fields, bytes_address, strided
from ...kernels.cpu.code import address_of, host_tile
from ...kernels.cpu.codegen.formula import program_of
from ...kernels.cpu.codegen.key_sums import KeySumsCall, sum_weights
from ...kernels.cpu.codegen.panels import LAYER_BYTES
from ...kernels.cpu.codegen.records import Keys
from ...kernels.cpu.codegen.scores import score_block
from ...kernels.cpu.descriptor import Descriptor
from ...kernels.cpu.driver import EXP_FLOPS, Done, ItemProgress
from ...kernels.cpu.self_test import require_self_test
from ...kernels.cpu.thread_pool import load_queue, run_items
from ...kernels.cpu.tiles import GROUP_PANELS
from ...kernels.selection import HOST_TILE_ROWS, rows_of_narrow_tile
from ...planner import Problem
from ...planner.buffers import max_tile_entries
from ...planner.groups import ROWS, distinct_heads
from ...planner.kernel import InputBlock, Part, Slots
from ...planner.sizes import Residency
from ...scoring.attention import Attention
from ...scoring.expressions.derivative import derivative
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import is_computed
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct
from ...scoring.state_layout import State, StateLayout
from ...system.arithmetic import ceil_div, round_up
from ..panels import has_tables, launches, score_variant, untabulated_rows
from .vector_ir import GradientCall, apply_slopes, gradient_panels
from .workspace import ITEM_ROWS, host_workspace, item_rows, slice_keys

# The queries of a launch, in whole work items.
LAUNCH_ROWS = 256 * ITEM_ROWS[-1]
# Under a mask without a table, a launch has fewer queries, because the bounds of each take 40 bytes.
UNTABULATED_ROWS = 16 * ITEM_ROWS[-1]


def _untabulated_launch_rows(mask: Mask) -> int:
    """Return the queries of a launch under a mask without a table, in whole work items."""
    return min(UNTABULATED_ROWS, round_up(untabulated_rows(mask), ITEM_ROWS[-1]))


class Code:
    """The machine code of a problem, and the last ``fields`` of a ``GradientCall``.

    With ``keeps_scores``, column sums store their scores and find m and l from them, so they need no earlier pass.
    ``WholeSums`` does that for small calls.
    """

    def __init__(self, problem: Problem, keeps_scores: bool = False) -> None:
        load_queue()  # compile the queue of the threads now, not at the first launch
        dtype = problem.compute_dtype
        score = problem.definition.score
        if "v" not in problem.named:  # column sums, which need no gradients
            self.function = address_of(sum_weights, dtype, keeps_scores)
            return
        assert isinstance(score, (Distance, DotProduct))
        is_distance = isinstance(score, Distance)
        # The derivative of the score with respect to the product or squared distance.
        slope = derivative(score.node, score.variable)
        if isinstance(slope, float):  # a constant slope becomes part of the scales
            constant_slope = slope
            slope_fields = 0, 0  # null pointers
        else:
            constant_slope = 1.0
            self._program = program_of(slope, dtype)
            slope_function = address_of(apply_slopes, dtype, self._program.steps, is_distance)
            slope_fields = slope_function, bytes_address(self._program.parameters)
        # The constant factor in the derivative of the product or squared distance by each coordinate.
        scales = 2 * score.factors(problem.head_dim) ** 2 if isinstance(score, Distance) else score.scale
        self._scales = np.full(problem.head_dim, constant_slope * scales, np.float64).tobytes()
        self.function = address_of(gradient_panels, dtype, is_distance)
        self.fields = bytes_address(self._scales), *slope_fields


def load_kernel(problem: Problem) -> None:
    """Compile or load the code that ``problem`` needs."""
    address_of(score_block, problem.compute_dtype, score_variant(problem))
    Code(problem)


class Launcher:
    """Launches the code of a problem, whose mask and bias it does not keep. ``scratch`` is as for ``run_items``."""

    def __init__(
        self, problem: Problem, sizes: Residency, scratch: int | np.ndarray, *, keeps_scores: bool = False
    ) -> None:
        self._code = Code(problem, keeps_scores)
        self._item_rows = item_rows(problem, sizes)
        self._max_panels = min(GROUP_PANELS, self._item_rows // host_tile(problem.compute_dtype).rows)
        self._threads = sizes.threads
        self._scratch = scratch

    def run(self, inputs: Descriptor, queries: InputBlock, keys: Sequence[InputBlock], done: Done) -> None:
        """Pack a ``GradientCall``, or a ``KeySumsCall`` if there are no values, and run its work items."""

        def array_of_queries(name: str) -> tuple[int, ...]:
            return strided(queries[name]) if name in queries.arrays else NO_ARRAY

        batches, heads, rows, head_dim, value_dim = inputs.folded_shape
        item_rows = self._item_rows
        if inputs.folded_heads > 1:  # an item has whole heads
            item_rows -= item_rows % len(queries.tokens)
        items_per_head = ceil_div(rows, item_rows)
        # A ``Keys`` record has room for two arrays, so column sums name theirs twice. A pass for dq alone has none.
        first, second = ("dk", "dv") if value_dim else ("sums", "sums")
        sum_records = b"".join(
            Keys.layout.pack(block.tokens.start, len(block.tokens), *strided(block[first]), *strided(block[second]))
            for block in keys
            if first in block.arrays
        )
        sums_address = bytes_address(sum_records) if sum_records else 0
        is_wide = bool(sum_records) and keys[0][first].itemsize == 8  # the sums are float64
        heads_per_sum = queries["q"].shape[1] // keys[0]["k"].shape[1] if value_dim else 1
        passed = np.zeros((items_per_head, batches * heads), np.int64)  # each item's progress through the keys
        fields = [
            item_rows, self._max_panels, inputs.key_tokens, *inputs.fields, *array_of_queries("m"),
            *array_of_queries("l"), sums_address, is_wide, heads_per_sum, passed.size, array_fields(passed)[0],
        ]  # fmt: skip
        if value_dim:
            for name in ("grad_output", "acc", "delta", "dq"):
                fields += array_of_queries(name)
            call = GradientCall.layout.pack(*fields, *self._code.fields)
        else:
            call = KeySumsCall.layout.pack(*fields)
        # A rough estimate, for the thread pool.
        flops = batches * heads * rows * inputs.key_tokens * (4 * (head_dim + value_dim) + EXP_FLOPS)
        progress = ItemProgress(done or ignore_rows, inputs, item_rows)
        run_items(
            self._code.function, call, passed.size, self._threads, flops, LAYER_BYTES * inputs.layer_count,
            self._scratch, in_parts=False,
            report=lambda finished: progress.report(finished.reshape(items_per_head, -1).T),
        )  # fmt: skip
        progress.finish()


class HostSums:
    """The HostKernel of all ``WeightedSums``. It computes the results that it finds among the arrays of its blocks."""

    def __init__(self, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        self._problem = problem
        self._sizes = sizes
        self._scratch = slots_of("scratch")
        addresses = np.array([array_fields(array)[0] for array in self._scratch])
        self._launcher = Launcher(problem, sizes, addresses)
        self._totals = () if problem.axes["q"] == ROWS else slots_of("totals")

    def accumulate(self, part: Part, state: State) -> None:
        if not self._totals:  # queries own the rows
            self._compute(_with_results(part.rows, state), part.columns, part.attention, part.done)
            return
        # Keys own the rows. Sum a slice of them at a time in float64, and then add it to the state.
        layout = _wide_layout(self._problem.state)
        for tokens in part.rows.tokens.split(slice_keys(self._problem, self._sizes)):
            totals = layout.view(self._totals[0], part.group.rows_shape(tokens))
            layout.clear(totals)
            for queries, keys, attention in self._queries_that_see(part, _with_results(part.rows.part(tokens), totals)):
                self._compute(queries, [keys], attention, None)
            with np.errstate(all="ignore"):
                for name, total in totals.items():
                    state[name][:, :, tokens.within(part.rows.tokens)] += total
            part.report(tokens)

    def _queries_that_see(self, part: Part, keys: InputBlock) -> Iterator[tuple[InputBlock, InputBlock, Attention]]:
        """Yield the queries that see ``keys``, with their keys and attention, for each set of heads of one launch.

        The columns of ``part`` are queries here, so the ``key_heads`` of its group are query heads.
        """
        problem = self._problem
        group = part.group
        mask = problem.definition.mask
        query_runs = part.attention.mask.runs(keys.tokens)  # the plan's mask is transposed
        # A launch has a table for each batch entry, but a computed tile has few entries, or only one.
        has_arrays_by_head = is_computed(mask) and any(array.shape[:2] != (1, 1) for array in problem.masks)
        separates_heads = mask.by_head or has_arrays_by_head
        separates_entries = separates_heads or (mask.by_batch and not mask.shares_launches)
        batches = group.batch.split(max_tile_entries(problem) if separates_entries else len(group.batch))
        heads_per_key = problem.q_heads_per_k
        head_ranges = group.key_heads.split(1) if separates_heads else _in_equal_shares(group.key_heads, heads_per_key)
        key_heads = distinct_heads(group.key_heads, heads_per_key)
        for batch, heads, block in product(batches, head_ranges, part.columns):
            overlaps = [run & block.tokens for run in query_runs]
            overlaps = [overlap for overlap in overlaps if len(overlap)]
            if not overlaps:
                continue
            tokens = _in_whole_items(Range(overlaps[0].start, overlaps[-1].stop), block.tokens)
            batch_slice = batch.within(group.batch)
            head_slice = heads.within(group.key_heads)
            own_keys = keys.of_heads(batch_slice, distinct_heads(heads, heads_per_key).within(key_heads))
            if "sums" in keys.arrays:  # each query head has its own column sums
                own_keys = InputBlock(keys.tokens, {"k": own_keys["k"], "sums": keys["sums"][batch_slice, head_slice]})
            yield (
                block.part(tokens).of_heads(batch_slice, head_slice),
                own_keys,
                problem.definition.among(batch, heads),
            )

    def _compute(self, queries: InputBlock, keys: Sequence[InputBlock], attention: Attention, done: Done) -> None:
        """Launch the last queries first, as threads do within a launch: the order of a sum is then always the same."""
        by_tiles = is_computed(attention.mask)
        folds_heads = self._problem.folded_heads > 1
        if by_tiles:
            block_keys = max((len(block.tokens) for block in keys), default=0)
            launch_rows = max(HOST_TILE_ROWS, rows_of_narrow_tile(attention.mask, block_keys))
            block_groups: list[Sequence[InputBlock]] = [[block] for block in keys]
        else:
            launch_rows = LAUNCH_ROWS if has_tables(attention.mask) else _untabulated_launch_rows(attention.mask)
            block_groups = [keys]
        for tokens in reversed(queries.tokens.split(launch_rows)):
            rows = queries.part(tokens)
            for blocks in block_groups:
                key_blocks = [block.key_block for block in blocks]
                for inputs in launches(rows, key_blocks, attention, self._sizes.query_chunk, folds_heads=folds_heads):
                    self._launcher.run(inputs, rows, blocks, None if by_tiles else done)
            if by_tiles and done:
                batches, heads = rows["q"].shape[:2]
                done(rows.tokens, batches * heads)

    def close(self) -> None:
        self._scratch = self._totals = ()


class WholeSums(HostSums):
    """Both passes of column sums in one launch, for one mask and one span of keys, in the thread pool's scratch."""

    replaces_passes = True

    def __init__(self, problem: Problem, sizes: Residency, plan_bytes: int, kept_bytes: int) -> None:
        self._problem = problem
        self._sizes = sizes
        # Keys own the rows of this problem, so it calls them queries, and the reverse.
        self._queries = Range(0, problem.key_tokens)
        self._keys = Range(0, problem.query_tokens)
        scratch_bytes = host_workspace(problem, sizes)[0].slot_bytes + kept_bytes
        self._launcher = Launcher(problem, sizes, scratch_bytes, keeps_scores=True)
        self._variant = score_variant(problem)
        self.size_bytes = plan_bytes + sizes.threads * kept_bytes

    def run(self, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray]) -> None:
        require_self_test(self._problem.compute_dtype, False, self._variant)
        totals = np.zeros((*outputs["sums"].shape, 1))
        keys = InputBlock(self._keys, {"k": inputs["k"], "sums": totals})
        self._compute(InputBlock(self._queries, inputs), [keys], self._problem.definition, None)
        Context().run(outputs["sums"].__setitem__, ..., totals[..., 0])  # without the caller's np.errstate


@lru_cache(maxsize=8)
def _wide_layout(layout: StateLayout) -> StateLayout:
    return StateLayout(tuple(replace(field, dtype="float64") for field in layout.fields), "float64")


def _in_equal_shares(heads: Range, heads_per_key: int) -> list[Range]:
    """Split query ``heads`` for launches, in which all key heads must have equally many."""
    if heads.start % heads_per_key == 0 and heads.stop % heads_per_key == 0:
        return [heads]
    key_heads = distinct_heads(heads, heads_per_key)
    return [key_head.scaled(heads_per_key) & heads for key_head in key_heads.split(1)]


def _in_whole_items(tokens: Range, block: Range) -> Range:
    """Widen ``tokens`` to whole work items of ``block``, so that items do not depend on the keys of a part."""
    item_tokens = ITEM_ROWS[-1]
    start = tokens.start - (tokens.start - block.start) % item_tokens
    stop = tokens.stop + (block.start - tokens.stop) % item_tokens
    return Range(start, stop) & block


def _with_results(block: InputBlock, results: State) -> InputBlock:
    arrays = {name: array if array.ndim == 4 else array[..., None] for name, array in results.items()}
    return replace(block, arrays={**block.arrays, **arrays})
