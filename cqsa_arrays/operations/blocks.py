"""Reductions whose host kernel is written with NumPy's functions."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any

import numpy as np

from ..planner import Buffer, Problem
from ..planner.kernel import HostKernel, InputBlock, Part, Slots
from ..planner.protocols import Blocked, OnGpu, Reshaping
from ..planner.reduction import Reduction
from ..planner.sizes import MEMORY, Residency, aligned
from ..scoring.ranges import Range
from ..scoring.state_layout import State, rows_of_state
from ..system.arithmetic import ceil_div, round_up
from ..system.blas import BLAS_THREAD_BYTES, single_threaded_blas, single_threaded_blas_here
from ..system.workers import Batch, Workers

# Each array in the scratch begins at a multiple of this many bytes.
ALIGNMENT = 256
# The scratch has room for the padding of this many arrays.
MAX_ARRAYS = 32
# A task gets a slot of scratch to compute in. The tasks of a part may run in any order.
Task = Callable[[Any], None]
Tasks = Callable[[Part, State], Iterator[Task]]


@dataclass(slots=True)
class ScratchAllocator:
    """Cuts arrays of NumPy or CuPy (``xp``) from ``memory``, which the plan has counted. ``dtype`` is the default."""

    xp: Any
    memory: Any
    dtype: str
    used_bytes: int = 0

    def empty(self, *shape: int, dtype: str | None = None) -> Any:
        """Return an uninitialised array."""
        element = np.dtype(dtype or self.dtype)
        start = round_up(self.used_bytes, ALIGNMENT)
        self.used_bytes = start + math.prod(shape) * element.itemsize
        assert self.used_bytes <= len(self.memory), "the plan has not counted this array"
        return self.memory[start : self.used_bytes].view(element).reshape(shape)

    def contiguous(self, array: Any) -> Any:
        """Return ``array`` in C order and the type of the arithmetic: itself, or a copy."""
        if array.flags.c_contiguous and array.dtype == self.dtype:
            return array
        copy = self.empty(*array.shape)
        copy[...] = array
        return copy


@dataclass(frozen=True)
class BlockReduction(Reduction, OnGpu, Blocked, Reshaping):
    """Computes each block of rows on its own. The plan fixes the blocks, because the bits of BLAS depend on shapes."""

    queues_parts = True

    @abstractmethod
    def block_rows(self, problem: Problem, *, gpu: bool) -> int:
        """Return the most rows of a block, counted over all its heads."""

    @abstractmethod
    def scratch_bytes(self, problem: Problem, heads: int, tokens: int) -> int:
        """Return how much scratch ``compute`` takes for a block; ``heads`` are those of all its batch entries."""

    def constants(self, problem: Problem) -> dict[str, np.ndarray]:
        """Return small tables, which ``compute`` gets beside the whole inputs on the CPU."""
        return {}

    @abstractmethod
    def compute(self, rows: InputBlock, whole: Mapping[str, Any], state: State, scratch: ScratchAllocator) -> None:
        """Write the ``state`` of ``rows``, with the functions of ``scratch.xp`` and no other memory.

        Inputs have the type of the arithmetic. On a GPU they are as stored.
        """

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        block_rows = self.block_rows(problem, gpu=gpu)
        threads = 1 if gpu else min(sizes.threads, ceil_div(sizes.query_chunk, sizes.block_tokens(block_rows)))
        padding = ALIGNMENT * MAX_ARRAYS
        size_bytes = self.scratch_bytes(problem, sizes.query_heads, sizes.max_block_tokens(block_rows)) + padding
        scratch = Buffer("scratch", "scratch of the blocks", MEMORY, (threads, aligned(size_bytes)), "uint8")
        return scratch, Buffer("blas", "buffers of BLAS", MEMORY, (0 if gpu else threads, BLAS_THREAD_BYTES), "uint8")

    def host_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> HostKernel:
        constants = self.constants(problem)
        block_tokens = sizes.block_tokens(self.block_rows(problem, gpu=False))

        def compute(part: Part, state: State, tokens: Range, slot: np.ndarray) -> None:
            block_state = rows_of_state(state, tokens.within(part.rows.tokens))
            whole = {**constants, **part.whole}
            self.compute(part.rows.part(tokens), whole, block_state, ScratchAllocator(np, slot, problem.compute_dtype))
            if self.has_unknown_cost:
                part.report(tokens)

        def tasks(part: Part, state: State) -> Iterator[Task]:
            return (partial(compute, part, state, tokens) for tokens in part.rows.tokens.split(block_tokens))

        return HostTasks(tasks, slots_of("scratch"), reports_parts=not self.has_unknown_cost)


class HostTasks:
    """Computes the ``tasks`` of a part, with one thread for each of the ``slots``. Each calls single-threaded BLAS.

    Without ``reports_parts``, the tasks must report their own rows as done.
    """

    def __init__(self, tasks: Tasks, slots: Sequence[np.ndarray], *, reports_parts: bool = True) -> None:
        self._tasks = tasks
        self._reports_parts = reports_parts
        self._threads = len(slots)
        self._batches: list[Batch] = []
        self._slots = SimpleQueue[np.ndarray]()
        for slot in slots:
            self._slots.put(slot)
        self._stack = ExitStack()
        self._stack.enter_context(single_threaded_blas())
        self._workers = self._stack.enter_context(closing(Workers(len(slots), "blocks")))

    def accumulate(self, part: Part, state: State) -> None:
        if self._threads > 1:
            wait = self.submit(part, state)
            wait()
            return
        for task in self._tasks(part, state):
            Context().run(self._compute, task)  # a new context drops the caller's np.errstate, as a thread would
        self._report(part)

    def submit(self, part: Part, state: State) -> Callable[[], None]:
        """Start the tasks of a part, and return a function that waits for them."""
        batch = self._workers.start(self._tasks(part, state), self._compute)
        self._batches.append(batch)

        def wait() -> None:
            batch.wait()
            self._batches.remove(batch)
            self._report(part)

        return wait

    def _report(self, part: Part) -> None:
        if self._reports_parts:
            part.report(part.rows.tokens)

    def _compute(self, task: Task) -> None:
        # At interpreter shutdown each batch starts its own threads, so there may be more threads than slots.
        slot = self._slots.get()
        try:
            with single_threaded_blas_here():
                task(slot)
        finally:
            self._slots.put(slot)

    def close(self) -> None:
        with self._stack:
            for batch in self._batches:
                batch.drop()
