"""Attention by the CUDA kernels."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from ...engine.cuda.kernel import DeviceState, QueuedKernel
from ...engine.cuda.self_test import ProbeSpec, checked_kernel, require_self_test, score_memory
from ...engine.cuda.window_self_test import checked_window_kernel
from ...kernels.cuda import recording
from ...kernels.cuda.call import Finish
from ...kernels.cuda.kernel import CudaKernel
from ...kernels.cuda.window_kernel import WindowKernel
from ...planner import Problem
from ...planner.buffers import max_launch_keys
from ...planner.kernel import Part, Slots
from ...planner.protocols import OnGpu, Scored
from ...planner.sizes import Residency
from ...scoring.block_statistics import BlockStatistics
from ...system.lazy_loading import LazyModule
from .workspace import partial_buffer

if TYPE_CHECKING:
    from ...scoring import cuda_statistics
else:
    cuda_statistics = LazyModule("...scoring.cuda_statistics", __package__)


def check_ahead(problem: Problem, sizes: Residency) -> None:
    """Load and test the kernels of ``problem`` on the current device. Raises DeviceError."""
    kernel = _kernel_of(problem, sizes, lambda _: ())
    if isinstance(kernel, CudaKernel):  # it would test its variant only at the first launch
        require_self_test(ProbeSpec.of(problem), kernel.variant, merged=bool(partial_buffer(problem, sizes).size_bytes))


def _kernel_of(problem: Problem, sizes: Residency, slots_of: Slots) -> CudaKernel | WindowKernel:
    window = OnGpu.of(problem.reduction).walked_window(problem)
    if window:
        return checked_window_kernel(problem, window, score_memory(problem, slots_of))
    return checked_kernel(problem, sizes, slots_of)


class DeviceAttention(QueuedKernel):
    """The device kernel of attention. The CUDA code initialises fresh states itself, which saves a launch."""

    def __init__(self, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        super().__init__(problem)
        self._kernel = _kernel_of(problem, sizes, slots_of)
        self._max_keys = max_launch_keys(problem, sizes)
        self._empty_value = Scored.of(problem.reduction).empty_value

    def accumulate(self, part: Part, state: DeviceState | None, out: Any, loaded: Callable[[], None]) -> object:
        rows = part.rows
        statistics = None if state is None else BlockStatistics(**state.fields)
        blocks = [block.key_block for block in part.columns]
        finish = None if out is None else Finish(out, None, self._empty_value)
        return self._kernel.accumulate(
            rows["q"], rows.tokens.start, blocks, statistics, attention=part.attention,
            bias=rows.arrays.get("bias"), masks=rows.masks, first_key=rows.first_key,
            fresh=state is None or state.fresh, finish=finish, loaded=loaded, max_keys=self._max_keys,
        )  # fmt: skip

    def finalize(self, state: DeviceState, outputs: Mapping[str, Any]) -> None:
        if "m" in outputs:  # the outputs are the state itself
            for name, array in outputs.items():
                if state.fresh:
                    array[...] = -float("inf") if name == "m" else 0
                elif array.data.ptr != state.fields[name].data.ptr:
                    array[...] = state.fields[name]
            return
        # Without values, nothing is written to ``out``, so any array will do.
        out = outputs["out"] if "out" in outputs else outputs["lse"][..., None]
        finish = Finish(out, outputs.get("lse"), self._empty_value)
        finish_rows(self._kernel, BlockStatistics(**state.fields), finish, fresh=state.fresh)


def finish_rows(kernel: CudaKernel | WindowKernel, state: BlockStatistics, to: Finish, *, fresh: bool) -> None:
    """Do what ``kernel.finish`` does, also for a log-sum-exp that is the only output, and narrower than its state."""
    if to.lse is None or to.lse.dtype == state.m.dtype:
        kernel.finish(state, to, fresh=fresh)
    elif fresh:
        recording.apply(lambda lse: lse.fill(-math.inf), to.lse)
    else:
        recording.apply(cuda_statistics.rounded_lse, state.m, state.l, to.lse)
