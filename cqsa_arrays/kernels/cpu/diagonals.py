"""Runs the diagonal kernel: packs its calls, and divides their rows into work items. This module emits no code."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import cast

import numpy as np

from ...scoring.attention import Attention
from ...scoring.expressions.tree import Table
from ...scoring.masking.base import Mask
from ...scoring.masking.diagonals import Diagonals, KeyFlags, diagonals_of
from ...scoring.masking.grid_axes import Axis
from ...scoring.masking.intervals import Full
from ...scoring.masking.segment_ids import Ids, Segments
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct, Score
from ...system.arithmetic import ceil_div, round_up
from .addresses import array_fields, bytes_address, counted_from_key_0, state_fields
from .code import address_of
from .codegen.diagonal_runs import DiagonalCall, GridAxis, add_run
from .codegen.diagonals import Differences, Flags, attend_diagonals
from .codegen.scores import Variant, variant_of
from .descriptor import Descriptor
from .diagonal_tiles import RUN_DIAGONALS, Shape, Tiling, best_tiling, run_widths, sweeps_of
from .driver import EXP_FLOPS, Done, ItemProgress, Targets
from .reader import NO_STREAM
from .thread_pool import run_items
from .tiles import MARGIN

# Smaller items transpose the lines of keys around them more often.
ITEMS_PER_THREAD = 4
# An interrupt waits for the work items that have begun. An item has at most about this many operations.
MAX_ITEM_FLOPS = 1 << 30
# With a larger factor, squares that matter could underflow before they are multiplied by it.
_MAX_COMMON_FACTOR = 2.0**20
_MIN_COMMON_FACTOR = 2.0**-60
_ONE_SEGMENT = Segments(Ids(Table([0])), Ids(Table([0])))


def common_factor(score: Score) -> float | None:
    """Return the factor of all coordinates of a distance, if it can be applied to the sum of their squares."""
    if not isinstance(score, Distance) or len(set(score.bandwidth)) > 1:
        return None
    factor = float(score.factors(len(score.bandwidth))[0])
    return factor if _MIN_COMMON_FACTOR <= factor <= _MAX_COMMON_FACTOR else None


def _score_factors(score: Score) -> tuple[float, float, float]:
    """Return the factors of queries, of keys and of sums of squares.

    Coordinates are scaled down by a power of 2, which is exact. Their squares then overflow only if the score does.
    """
    if isinstance(score, DotProduct):
        return score.scale, 1.0, 1.0
    factor = common_factor(score)
    if factor is None:
        return 1.0, 1.0, 1.0
    _, exponent = math.frexp(factor)
    power = min(1.0, 2.0 ** (exponent - 1))
    return power, power, (factor / power) ** 2


def run_variant(dtype: str, attention: Attention, head_dim: int) -> tuple[Variant, bool]:
    """Return what the code of a run depends on, besides its width. Masks and bias arrays change no code."""
    score = attention.score
    has_factors = isinstance(score, Distance) and common_factor(score) is None
    return variant_of(dtype, attention, head_dim, has_bias=False, has_booleans=False), has_factors


class DiagonalKernel:
    """Attention under a mask of these ``diagonals``, for any rows. Raises MemoryError or KernelError."""

    def __init__(self, dtype: str, attention: Attention, diagonals: Diagonals, head_dim: int) -> None:
        self._diagonals = diagonals
        self._item_function = address_of(attend_diagonals, dtype)
        variant = run_variant(dtype, attention, head_dim)
        widths = run_widths(diagonals)
        runs = [address_of(add_run, dtype, *variant, w) if w in widths else 0 for w in range(RUN_DIAGONALS + 1)]
        self._run_functions = struct.pack(f"{len(runs)}q", *runs)
        *outer_axes, line_axis = diagonals.leading_axes
        sweeps = sweeps_of(diagonals)
        # The fields hold the addresses of these records.
        self._axes = b"".join(GridAxis.layout.pack(*_axis_fields(axis)) for axis in reversed(outer_axes))
        self._sweeps = _packed_ranges(sweeps)
        self._bands = _packed_ranges(diagonals.bands)
        self._mask_fields = (
            bytes_address(self._axes), len(outer_axes), diagonals.window_lines // len(line_axis.offsets),
            *_axis_fields(line_axis), diagonals.line.length, diagonals.first_query, diagonals.first_key,
            bytes_address(self._sweeps), len(sweeps), bytes_address(self._bands), len(diagonals.bands),
        )  # fmt: skip
        self._window_keys = diagonals.window_lines * diagonals.window_width
        margin = max(MARGIN, 1 + math.log(self._window_keys))  # the weights of a row then add up to less than 1
        self._score_fields = *_score_factors(attention.score), margin, bytes_address(self._run_functions)

    def compute(
        self,
        queries: np.ndarray,
        query_start: int,
        blocks: Sequence[tuple[int, np.ndarray, np.ndarray]],
        attention: Attention,
        bias: np.ndarray | None,
        masks: Sequence[np.ndarray],
        targets: Targets,
        scratch: Sequence[np.ndarray],
        done: Done = None,
        first_key: int = 0,
    ) -> None:
        """Compute the attention of ``queries`` into ``targets``, with arguments like those of a ``Descriptor``.

        ``bias`` is the same for all rows, and each array of the mask for all rows or for all keys. There is a thread
        for each array of ``scratch``.
        """
        intervals, segments = self._selections(attention.mask, *queries.shape[:2])
        within_intervals = replace(attention, mask=intervals)
        inputs = Descriptor(queries, query_start, blocks, within_intervals, bias, first_key=first_key, by_rows=True)
        batches, heads, rows, head_dim, value_dim = inputs.shape
        shape = Shape(queries.itemsize, head_dim, value_dim)
        tiling = best_tiling(self._diagonals, shape, rows, scratch[0].nbytes)
        assert tiling.scratch_bytes(shape) <= scratch[0].nbytes, "the plan has not counted this scratch"
        addresses = np.array([array.ctypes.data for array in scratch])
        threads = len(scratch)
        key_flags = [flags for flags in self._diagonals.flags if masks[flags.number].shape[2] == 1]
        query_flags = [flags for flags in self._diagonals.flags if masks[flags.number].shape[2] > 1]
        key_records = _packed_flags(key_flags, masks, first_key)
        query_records = _packed_flags(query_flags, masks, first_key)
        row_flops = self._window_keys * (2 * (head_dim + value_dim) + EXP_FLOPS)
        item_rows = self._item_rows(tiling, rows, ceil_div(threads, batches * heads), row_flops)
        call = DiagonalCall.layout.pack(
            item_rows, 0, 0, *inputs.fields, *NO_STREAM, *state_fields(*targets), 0.0, *self._mask_fields,
            bytes_address(key_records), len(key_flags), bytes_address(query_records), len(query_flags),
            *_id_fields(segments.queries), *_id_fields(segments.keys), *tiling, *self._score_fields,
        )  # fmt: skip
        items = batches * heads * ceil_div(rows, item_rows)
        flops = batches * heads * rows * row_flops
        progress = None if done is None else ItemProgress(done, inputs, item_rows)
        report = progress.report if progress else None
        run_items(self._item_function, call, items, threads, flops, 0, addresses, True, report)
        if progress:
            progress.finish()

    def _selections(self, mask: Mask, batches: int, heads: int) -> tuple[Mask, Segments]:
        """Return the key intervals and the segments of ``mask``, which covers only the heads of one kernel call."""
        if not self._diagonals.selects_pairs:
            return Full(), _ONE_SEGMENT
        of_call = cast("Diagonals", diagonals_of(mask))
        intervals = Full() if of_call.intervals is None else of_call.intervals.among(batches, heads)
        return intervals, of_call.segments or _ONE_SEGMENT

    def _item_rows(self, tiling: Tiling, rows: int, threads_per_head: int, row_flops: int) -> int:
        """Return the rows of a work item: whole tiles if possible, and otherwise whole lines or parts of one."""
        items = 1 if threads_per_head == 1 else ITEMS_PER_THREAD * threads_per_head
        item_rows = min(ceil_div(rows, items), max(1, MAX_ITEM_FLOPS // row_flops))
        length = self._diagonals.line.length
        for unit in (tiling.lines * length, length):
            if item_rows >= unit:
                return item_rows // unit * unit
        return round_up(item_rows, tiling.cells)


def _axis_fields(axis: Axis) -> tuple[int, ...]:
    return axis.length, axis.offsets.start, len(axis.offsets), axis.wraps


def _id_fields(ids: Ids) -> tuple[int, ...]:
    """Return the fields of an ``IdTable``."""
    address, *_ = array_fields(ids.table.numbers)
    return address, len(ids.table), ids.first, ids.batch_step, ids.head_step


def _packed_flags(all_flags: Iterable[KeyFlags], masks: Sequence[np.ndarray], first_key: int) -> bytes:
    return b"".join(
        Flags.layout.pack(*counted_from_key_0(masks[number], first_key), is_inverted)
        for number, is_inverted in all_flags
    )


def _packed_ranges(ranges: Iterable[Range]) -> bytes:
    return b"".join(Differences.layout.pack(each.start, each.stop) for each in ranges)
