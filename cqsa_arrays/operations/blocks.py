"""Reductions without columns that are written with NumPy's functions. On a GPU they get CuPy's, by default."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any

import numpy as np

from ..planner import Buffer, Problem
from ..planner.reduction import Block, Blocked, GpuCode, HostKernel, OnGpu, Part, Reduction, Reshaping, Slots
from ..planner.sizes import MEMORY, Residency, aligned
from ..scoring.ranges import Range
from ..scoring.state_layout import State, rows_of_state
from ..system.blas import BLAS_THREAD_BYTES, single_threaded_blas, single_threaded_blas_here
from ..system.devices import Gpu
from ..system.forks import preload
from ..system.workers import Batch, Workers
from .scratch import ALIGNMENT, MAX_ARRAYS, Scratch

# A task computes in a slot of scratch. Those of a part may run in any order.
Task = Callable[[Any], None]
Tasks = Callable[[Part, State], Iterator[Task]]


@dataclass(frozen=True)
class BlockReduction(Reduction, OnGpu, Blocked, Reshaping):
    """Computes each block of rows on its own. The plan fixes the blocks, because the bits of BLAS depend on shapes."""

    queues_parts = True

    @abstractmethod
    def block_rows(self, problem: Problem, *, gpu: bool) -> int: ...

    @abstractmethod
    def scratch_bytes(self, problem: Problem, heads: int, tokens: int) -> int:
        """Return how much scratch ``compute`` takes for a block; ``heads`` are those of all its batch entries."""

    def constants(self, problem: Problem) -> dict[str, np.ndarray]:
        """Return small tables, which ``compute`` gets beside the whole inputs on the CPU."""
        return {}

    @abstractmethod
    def compute(self, rows: Block, whole: Mapping[str, Any], state: State, scratch: Scratch) -> None:
        """Write the ``state`` of ``rows``, with the functions of ``scratch.xp`` and no other memory.

        Inputs have the type of the arithmetic. On a GPU they are as stored.
        """

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        block_rows, padding = self.block_rows(problem, gpu=gpu), ALIGNMENT * MAX_ARRAYS
        threads = 1 if gpu else min(sizes.threads, -(-sizes.query_chunk // sizes.block_tokens(block_rows)))
        size_bytes = self.scratch_bytes(problem, sizes.query_heads, sizes.max_block_tokens(block_rows)) + padding
        scratch = Buffer("scratch", "scratch of the blocks", MEMORY, (threads, aligned(size_bytes)), "uint8")
        return scratch, Buffer("blas", "buffers of BLAS", MEMORY, (0 if gpu else threads, BLAS_THREAD_BYTES), "uint8")

    def host_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> HostKernel:
        constants, length = self.constants(problem), sizes.block_tokens(self.block_rows(problem, gpu=False))

        def compute(part: Part, state: State, tokens: Range, slot: np.ndarray) -> None:
            own, whole = rows_of_state(state, tokens.within(part.rows.tokens)), {**constants, **part.whole}
            self.compute(part.rows.part(tokens), whole, own, Scratch(np, slot, problem.compute_dtype))

        def tasks(part: Part, state: State) -> Iterator[Task]:
            return (partial(compute, part, state, tokens) for tokens in part.rows.tokens.split(length))

        return HostTasks(tasks, slots_of("scratch"))

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        return cupy_code(problem)

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        return preload(f"{__package__}.cuda_blocks").DeviceBlocks(self, problem, sizes, slots_of)


def cupy_code(problem: Problem) -> GpuCode:
    """Describe a kernel that calls CuPy's functions."""
    similar = "double.cu" if problem.compute_dtype == "float64" else "single.cu"
    return GpuCode(problem.reduction.kind, f"CuPy and cuBLAS, in {problem.compute_dtype}", similar, 64)


class HostTasks:
    """Computes the ``tasks`` of a part on a thread for each of the ``slots``, which calls BLAS on its own."""

    def __init__(self, tasks: Tasks, slots: Sequence[np.ndarray]) -> None:
        self._tasks, self._slots, self._stack = tasks, SimpleQueue[np.ndarray](), ExitStack()
        for slot in slots:
            self._slots.put(slot)
        self._stack.enter_context(single_threaded_blas())
        self._workers = self._stack.enter_context(closing(Workers(len(slots), "blocks")))
        self._batches: list[Batch] = []

    def accumulate(self, part: Part, state: State) -> None:
        self.submit(part, state)()

    def submit(self, part: Part, state: State) -> Callable[[], None]:
        def compute(task: Task) -> None:
            slot = self._slots.get()  # while the interpreter ends, each batch has threads of its own
            try:
                with single_threaded_blas_here():
                    task(slot)
            finally:
                self._slots.put(slot)

        def wait() -> None:
            batch.wait()
            self._batches.remove(batch)
            for _ in range(len(part.group.batch) * len(part.group.query_heads)):
                part.done(part.rows.tokens)

        self._batches.append(batch := self._workers.start(self._tasks(part, state), compute))
        return wait

    def close(self) -> None:
        with self._stack:
            for batch in self._batches:
                batch.waiting.clear()
