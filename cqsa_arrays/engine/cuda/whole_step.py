"""Runs a whole problem on a GPU by launches alone: on the caller's stream, in CuPy's pool, and without waiting."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import cupy
import numpy as np

from ...kernels.cuda import recording
from ...kernels.cuda.uploads import keeping_sources, staging_bytes
from ...planner import Plan
from ...planner.protocols import OnGpu
from ...scoring.ranges import Range
from ...storage import TokenSource
from ...system.gpu_capture import refuse_in_capture
from ..whole_step import HostStep
from .kernel import DeviceState, QueuedKernel


class DeviceStep(HostStep):
    """The ``WholeKernel`` of any reduction that defines ``QueuedKernel.launch``, on the current GPU."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        group_bytes = OnGpu.of(self.problem.reduction).table_bytes(self.problem, plan.chosen.residency)
        self.table_bytes = len(self.groups) * group_bytes
        self.allocated_bytes = plan.workspace_bytes

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        problem = self.problem
        sizes = self.plan.chosen.residency
        problem.reduction.load(problem, sizes, gpu=True)
        kernel: QueuedKernel = OnGpu.of(problem.reduction).device_kernel(problem, sizes, self._slots)
        if not kernel.can_be_recorded:  # a rehearsal would queue its work
            refuse_in_capture("runs code that may upload or wait")
        # A recording would allocate the states of all groups at once.
        if not kernel.can_be_recorded or (sizes.state is not None and len(self.groups) > 1):
            recording.give_up()
        with keeping_sources():
            for part, group_outputs in self.parts(inputs, outputs, {}):
                if sizes.state is None:  # each launch finishes its rows
                    kernel.launch(part, group_outputs)
                    continue
                state = self.new_state(recording.empty, problem.state, part, group_outputs)
                kernel.accumulate(part, DeviceState(state, fresh=True), None, lambda: None)
                kernel.finalize(DeviceState(state, fresh=False), group_outputs)

    def _slots(self, name: str) -> list[Any]:
        buffer = self.plan.chosen.buffer(name)
        return [recording.empty(buffer.shape[1:], buffer.dtype) for _ in range(buffer.shape[0])]


def uploaded(source: TokenSource) -> Any:
    """Return an input of the host on the current GPU, without waiting."""
    # The upload is only queued, so it needs a copy: the caller may change the input as soon as the call returns.
    size_bytes = math.prod(source.shape) * source.dtype.itemsize
    staged = staging_bytes(size_bytes).view(source.dtype).reshape(source.shape)
    batches, heads, tokens, _ = source.shape
    source.read(Range(0, batches), Range(0, heads), Range(0, tokens), staged)
    return uploaded_table(staged)


def uploaded_table(table: np.ndarray) -> Any:
    """Return a contiguous array that never changes on the current GPU, without waiting."""
    array = cupy.empty(table.shape, table.dtype)
    with keeping_sources():
        recording.upload(array.data.ptr, table)
    return array


def empty_like(source: TokenSource) -> Any:
    """Return an array on the current GPU with the shape and type of ``source``."""
    return cupy.empty(source.shape, source.dtype)
