"""The self-test of window.cu; see ``self_test``."""

from __future__ import annotations

from typing import Any

import cupy
import numpy as np

from ...kernels.base import KeyBlock
from ...kernels.cuda.call import Finish
from ...kernels.cuda.probe import HEADS
from ...kernels.cuda.score import layout_of
from ...kernels.cuda.score_memory import ScoreMemory
from ...kernels.cuda.variant import Variant
from ...kernels.cuda.window import WalkedWindow, window_variant
from ...kernels.cuda.window_kernel import WindowKernel
from ...kernels.cuda.window_probe import Finishing, ProbePart, WindowProbe, make_window_probe
from ...planner import Problem
from ...scoring.block_statistics import BlockStatistics
from .self_test import ProbeSpec, require_passed, upload


def checked_window_kernel(problem: Problem, window: WalkedWindow, numbers: ScoreMemory) -> WindowKernel:
    """Return the kernel of ``problem`` on the current device. Raises GpuKernelError unless it passes its self-test."""
    spec = ProbeSpec.of(problem)
    variant = window_variant(problem.q.dtype, spec.head_dim, spec.value_dim, spec.attention, spec.bias_dtype)

    def trial() -> tuple[str, bool]:
        test = make_window_probe(variant, spec.attention, spec.bias_dtype)
        out, lse = _compute(test, variant)
        return test.expected.mismatch(out, lse), test.expected.is_conclusive

    require_passed(spec, (variant,), trial)
    return WindowKernel(variant, window, numbers)


def _compute(test: WindowProbe, variant: Variant) -> tuple[np.ndarray, np.ndarray]:
    """Return the output and the log-sum-exp that ``variant`` computes for the probe."""
    outs, lses = zip(*(_compute_part(test, part, variant) for part in test.parts), strict=True)
    return np.concatenate(outs, axis=2), np.concatenate(lses, axis=2)


def _compute_part(test: WindowProbe, part: ProbePart, variant: Variant) -> tuple[np.ndarray, np.ndarray]:
    """Like ``_compute``, for the rows of one ``part``."""
    probe = test.probe
    row_shape = 1, HEADS, len(part.rows)
    out_shape = *row_shape, variant.value_dim
    number_count = layout_of(probe.attention, HEADS, variant.head_dim).size(slots=1)

    def of_rows(array: np.ndarray | None) -> np.ndarray | None:
        """Return the part's rows of ``array``. A single row applies to all."""
        if array is None or array.shape[2] == 1:
            return array
        return np.ascontiguousarray(array[:, :, part.rows.slice])

    def nan_array(shape: tuple[int, ...]) -> Any:
        """Return a device array of NaN, which shows any element that the kernel fails to write."""
        (array,) = upload(np.full(shape, np.nan, probe.real))
        return array

    k, v, q, bias, *masks = upload(probe.k, probe.v, *map(of_rows, (probe.q, probe.bias, *test.masks)))
    state = None
    if part.finishing is not Finishing.ONLY:
        state = BlockStatistics(nan_array(out_shape), nan_array(row_shape), nan_array(row_shape))
    # One allocation for both: without values, ``out`` is empty, but the kernel needs an address there to finish rows.
    finish = Finish(*upload(np.full(out_shape, np.nan, probe.q.dtype), np.full(row_shape, np.nan, probe.real)))
    numbers = ScoreMemory.of(probe.attention.score, [nan_array((number_count,))], slot_count=1)
    kernel = WindowKernel(variant, test.window, numbers)
    for number, key_ranges in enumerate(part.launches):
        blocks = [KeyBlock(keys.start, k[:, :, keys.slice], v[:, :, keys.slice]) for keys in key_ranges]
        finishes = number == len(part.launches) - 1 and part.finishing is not Finishing.SEPARATE
        _copied = kernel.accumulate(  # keeps host arrays alive until the stream has copied them
            q,
            part.rows.start,
            blocks,
            state,
            attention=probe.attention,
            bias=bias,
            masks=masks,
            fresh=number == 0,
            finish=finish if finishes else None,
        )
        cupy.cuda.get_current_stream().synchronize()
    if state is not None and part.finishing is Finishing.SEPARATE:
        kernel.finish(state, finish, fresh=False)
    assert finish.lse is not None
    return finish.out.get(), finish.lse.get()
