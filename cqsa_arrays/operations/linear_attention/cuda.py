"""The tasks of linear attention on a GPU."""

from __future__ import annotations

import cupy

from ...engine.cuda.kernel import QueuedKernel
from ...planner import Problem
from ...planner.reduction import Part, Slots
from ...scoring.state_layout import State
from ..blocks import Tasks


class DeviceTasks(QueuedKernel):
    """Computes one task after the other, also if their parts are on different streams: they share the scratch."""

    def __init__(self, problem: Problem, tasks: Tasks, slots_of: Slots) -> None:
        super().__init__(problem)
        self._tasks, self._scratch, self._temporaries = tasks, slots_of("scratch")[0], slots_of("temporaries")[0]
        self._previous: cupy.cuda.Event | None = None

    def launch(self, part: Part, state: State) -> None:
        stream = cupy.cuda.get_current_stream()
        if self._previous is not None:
            stream.wait_event(self._previous)
        with cupy.cuda.using_allocator(_pool_in(self._temporaries).malloc):
            for task in self._tasks(part, state):
                task(self._scratch)
        self._previous = stream.record()


def _pool_in(buffer: cupy.ndarray) -> cupy.cuda.MemoryPool:
    """Return a pool for the current stream that has only the memory of ``buffer``. CuPy copies operands into it."""
    memory = cupy.cuda.UnownedMemory(buffer.data.ptr, buffer.nbytes, buffer, buffer.device.id)
    pool = cupy.cuda.MemoryPool(lambda size: cupy.cuda.MemoryPointer(memory, 0))
    pool.set_limit(size=buffer.nbytes)
    pool.malloc(buffer.nbytes)  # is free again at once, and then split
    return pool
