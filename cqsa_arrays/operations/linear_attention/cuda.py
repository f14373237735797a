"""The tasks of linear attention on a GPU."""

from __future__ import annotations

import cupy

from ...engine.cuda.kernel import CupyKernel
from ...planner import Problem
from ...planner.reduction import Part, Slots
from ...scoring.state_layout import State
from ..blocks import Tasks


class DeviceTasks(CupyKernel):
    """Computes one task after the other."""

    def __init__(self, problem: Problem, tasks: Tasks, slots_of: Slots) -> None:
        super().__init__(problem)
        self._tasks, self._scratch, self._temporaries = tasks, slots_of("scratch")[0], slots_of("temporaries")[0]

    def launch(self, part: Part, state: State) -> None:
        with cupy.cuda.using_allocator(_pool_in(self._temporaries).malloc):
            for task in self._tasks(part, state):
                task(self._scratch)


def _pool_in(buffer: cupy.ndarray) -> cupy.cuda.MemoryPool:
    """Return a pool for the current stream that has only the memory of ``buffer``. CuPy copies operands into it."""
    memory = cupy.cuda.UnownedMemory(buffer.data.ptr, buffer.nbytes, buffer, buffer.device.id)
    pool = cupy.cuda.MemoryPool(lambda size: cupy.cuda.MemoryPointer(memory, 0))
    pool.set_limit(size=buffer.nbytes)
    pool.malloc(buffer.nbytes)  # is free again at once, and then split
    return pool
