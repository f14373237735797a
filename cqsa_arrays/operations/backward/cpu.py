"""Gradients and column sums on the CPU. Work items are groups of queries, whichever side owns the rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextvars import Context
from dataclasses import replace
from functools import lru_cache
from itertools import product

import numpy as np

from ...kernels.cpu.addresses import NO_ARRAY, array_fields, bytes_address, strided
from ...kernels.cpu.code import address_of, host_tile
from ...kernels.cpu.descriptor import Descriptor
from ...kernels.cpu.driver import EXP_FLOPS, Done, ItemProgress
from ...kernels.cpu.formula import program_of
from ...kernels.cpu.key_sums import KeySumsCall, sum_weights
from ...kernels.cpu.panels import LAYER_BYTES
from ...kernels.cpu.records import Keys
from ...kernels.cpu.scores import score_block
from ...kernels.cpu.self_test import require_sound
from ...kernels.cpu.thread_pool import load_queue, run_items
from ...kernels.cpu.tiles import GROUP_PANELS
from ...kernels.selection import HOST_TILE_ROWS
from ...planner import Problem
from ...planner.groups import ROWS
from ...planner.kernel import Block, Part, Slots
from ...planner.sizes import Residency
from ...scoring.attention import Attention
from ...scoring.expressions.derivative import derivative
from ...scoring.masking.condition import is_computed
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct
from ...scoring.state_layout import State, StateLayout
from ..panels import has_tables, launches, score_variant
from .vector_ir import GradientCall, apply_slopes, gradient_panels
from .workspace import ITEM_ROWS, host_workspace, item_rows, slice_keys

# The queries of a launch, in whole work items. Under a mask without a table, their bounds take 40 bytes each.
LAUNCH_ROWS, UNTABULATED_ROWS = 256 * ITEM_ROWS[-1], 16 * ITEM_ROWS[-1]


class Code:
    """The machine code of a problem, and the last ``fields`` of a ``GradientCall``."""

    def __init__(self, problem: Problem, keeps_scores: bool = False) -> None:
        load_queue()
        dtype, score = problem.compute_dtype, problem.definition.score
        if "v" not in problem.named:
            self.function = address_of(sum_weights, dtype, keeps_scores)
            return
        assert isinstance(score, (Distance, DotProduct))
        squares, slope, slopes = isinstance(score, Distance), derivative(score.node, score.variable), (0, 0)
        if not isinstance(slope, float):
            self._program, slope = program_of(slope, dtype), 1.0
            slopes = (
                address_of(apply_slopes, dtype, self._program.steps, squares),
                bytes_address(self._program.parameters),
            )
        scales = 2 * score.factors(problem.head_dim) ** 2 if isinstance(score, Distance) else score.scale
        self._scales = np.full(problem.head_dim, slope * scales, np.float64).tobytes()
        self.function, self.fields = address_of(gradient_panels, dtype, squares), (bytes_address(self._scales), *slopes)


def load_kernel(problem: Problem) -> None:
    """Compile or load the code that ``problem`` needs."""
    address_of(score_block, problem.compute_dtype, score_variant(problem))
    Code(problem)


class HostSums:
    """The HostKernel of all ``WeightedSums``. It computes the results that it finds among the arrays of its blocks."""

    def __init__(self, problem: Problem, sizes: Residency, slots_of: Slots, *, keeps_scores: bool = False) -> None:
        self._problem, self._sizes, self._code = problem, sizes, Code(problem, keeps_scores)
        self._item_rows, self._scratch = item_rows(problem, sizes), slots_of("scratch")
        self._max_panels = min(GROUP_PANELS, self._item_rows // host_tile(problem.compute_dtype).rows)
        self._addresses: np.ndarray | int = np.array([array_fields(array)[0] for array in self._scratch])
        self._totals = () if problem.axes["q"] == ROWS else slots_of("totals")

    def accumulate(self, part: Part, state: State) -> None:
        if not self._totals:
            self._compute(_with(part.rows, state), part.columns, part.attention, part.done)
            return
        layout = _wide_layout(self._problem.state)
        for tokens in part.rows.tokens.split(slice_keys(self._problem, self._sizes)):
            layout.clear(totals := layout.view(self._totals[0], part.group.rows_shape(tokens)))
            for queries, keys, attention in self._seeing(part, _with(part.rows.part(tokens), totals)):
                self._compute(queries, [keys], attention, None)
            with np.errstate(all="ignore"):
                for name, total in totals.items():
                    state[name][:, :, tokens.within(part.rows.tokens)] += total
            part.report(tokens)

    def _seeing(self, part: Part, keys: Block) -> Iterator[tuple[Block, Block, Attention]]:
        """Yield the queries that see ``keys``, for heads that share a mask, with their keys and attention."""
        problem, group, unit = self._problem, part.group, ITEM_ROWS[-1]
        mask, runs = problem.definition.mask, part.attention.mask.runs(keys.tokens)
        apart = mask.by_head or (is_computed(mask) and any(array.shape[:2] != (1, 1) for array in problem.masks))
        batches = group.batch.split(1 if apart or mask.by_batch else len(group.batch))
        for batch, heads, block in product(
            batches, group.key_heads.split(1) if apart else [group.key_heads], part.columns
        ):
            if seen := [common for run in runs if len(common := run & block.tokens)]:
                # Work items begin and end at the same queries, whichever keys a part has.
                first, stop, origin = seen[0].start, seen[-1].stop, block.tokens.start
                tokens = Range(first - (first - origin) % unit, stop + (origin - stop) % unit) & block.tokens
                b, h, sharing = batch.within(group.batch), heads.within(group.key_heads), problem.heads_per_row
                own_keys = keys.of_heads(b, slice(h.start // sharing, -(-h.stop // sharing)))
                yield block.part(tokens).of_heads(b, h), own_keys, problem.definition.of(batch.start, heads)

    def _compute(self, queries: Block, keys: Sequence[Block], attention: Attention, done: Done) -> None:
        """Launch the last queries first, as threads do within a launch: the order of a sum is then always the same."""
        by_tiles, chunk_rows = is_computed(attention.mask), self._sizes.query_chunk
        launch_rows = HOST_TILE_ROWS if by_tiles else LAUNCH_ROWS if has_tables(attention.mask) else UNTABULATED_ROWS
        for rows in map(queries.part, reversed(queries.tokens.split(launch_rows))):
            for blocks in [[block] for block in keys] if by_tiles else [keys]:
                for inputs in launches(rows, [block.key_block for block in blocks], attention, chunk_rows):
                    self._launch(inputs, rows, blocks, None if by_tiles else done)
            if by_tiles and done:
                for _ in np.ndindex(rows["q"].shape[:2]):
                    done(rows.tokens)

    def _launch(self, inputs: Descriptor, queries: Block, keys: Sequence[Block], done: Done) -> None:
        def arrays(*names: str) -> list[int]:
            return [n for name in names for n in (strided(queries[name]) if name in queries.arrays else NO_ARRAY)]

        (batches, heads, rows, head_dim, value_dim), groups = inputs.shape, -(-len(queries.tokens) // self._item_rows)
        first, second = ("dk", "dv") if value_dim else ("sums", "sums")
        sums = b"".join(
            Keys.layout.pack(block.tokens.start, len(block.tokens), *strided(block[first]), *strided(block[second]))
            for block in keys
            if first in block.arrays
        )
        passed = np.zeros((groups, batches * heads), np.int64)
        fields = self._item_rows, self._max_panels, inputs.key_tokens, *inputs.fields, *arrays("m", "l")
        fields += (bytes_address(sums), keys[0][first].itemsize == 8) if sums else (0, 0)
        fields += passed.size, array_fields(passed)[0]
        if value_dim:
            fields += *arrays("grad_output", "acc", "delta", "dq"), *self._code.fields
        progress = ItemProgress(done or (lambda _: None), inputs, self._item_rows)
        run_items(
            self._code.function, (GradientCall if value_dim else KeySumsCall).layout.pack(*fields), passed.size,
            self._sizes.threads, batches * heads * rows * inputs.key_tokens * (4 * (head_dim + value_dim) + EXP_FLOPS),
            LAYER_BYTES * inputs.layer_count, self._addresses, in_parts=False,
            report=lambda finished: progress.report(finished.reshape(groups, -1).T),
        )  # fmt: skip
        progress.finish()

    def close(self) -> None:
        self._scratch = self._totals = ()


class WholeSums(HostSums):
    """Both passes of column sums in one launch, for one mask and one span of keys, in the thread pool's scratch."""

    replaces_passes = True

    def __init__(self, problem: Problem, sizes: Residency, plan_bytes: int, kept_bytes: int) -> None:
        super().__init__(problem, sizes, lambda _: (), keeps_scores=True)
        self._tokens = Range(0, problem.key_tokens), Range(0, problem.query_tokens)
        self._addresses = host_workspace(problem, sizes)[0].slot_bytes + kept_bytes
        self.size_bytes, self._variant = plan_bytes + sizes.threads * kept_bytes, score_variant(problem)

    def run(self, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray]) -> None:
        require_sound(self._problem.compute_dtype, False, self._variant)
        totals = np.zeros((*outputs["sums"].shape, 1))
        keys = Block(self._tokens[1], {"k": inputs["k"], "sums": totals})
        self._compute(Block(self._tokens[0], inputs), [keys], self._problem.definition, None)
        Context().run(outputs["sums"].__setitem__, ..., totals[..., 0])  # without the caller's np.errstate


@lru_cache(maxsize=8)
def _wide_layout(layout: StateLayout) -> StateLayout:
    return StateLayout(tuple(replace(field, dtype="float64") for field in layout.fields), "float64")


def _with(block: Block, results: State) -> Block:
    arrays = {name: array if array.ndim == 4 else array[..., None] for name, array in results.items()}
    return Block(block.tokens, {**block.arrays, **arrays})
