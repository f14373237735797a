"""A whole problem on a GPU as launches alone: on the caller's stream, with memory of CuPy's pool, without a wait."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import cupy

from ...planner.protocols import OnGpu
from ..whole import HostStep
from .kernel import DeviceState, QueuedKernel

# Host arrays that are still to be copied to a device, with an event that follows the copies.
_COPIED: deque[tuple[cupy.cuda.Event, list[Any]]] = deque()


class DeviceStep(HostStep):
    """The ``WholeKernel`` of any reduction that defines ``QueuedKernel.launch``, on the current GPU."""

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        problem, sizes, held = self.problem, self.plan.chosen.residency, []
        problem.reduction.load(problem, sizes, gpu=True)
        kernel: QueuedKernel = OnGpu.of(problem.reduction).device_kernel(problem, sizes, self._slots)
        try:
            for part, own in self.parts(inputs, outputs, {}):
                if sizes.state is None:  # each launch finishes its rows
                    held.append(kernel.launch(part, own))
                    continue
                state = self.new_state(cupy, problem.state, part, own)
                held.append(kernel.accumulate(part, DeviceState(state, fresh=True), None, lambda: None))
                kernel.finalize(DeviceState(state, fresh=False), own)
        finally:
            keep_until_copied(held)

    def _slots(self, name: str) -> list[Any]:
        buffer = self.plan.chosen.buffer(name)
        return [cupy.empty(buffer.shape[1:], buffer.dtype) for _ in range(buffer.shape[0])]


def keep_until_copied(arrays: list[Any]) -> None:
    """Keep host ``arrays`` alive until the current stream has done what is on it now."""
    event = cupy.cuda.Event(disable_timing=True)
    event.record()
    _COPIED.append((event, arrays))
    with suppress(IndexError):
        while (oldest := _COPIED.popleft())[0].done:
            pass
        _COPIED.appendleft(oldest)
