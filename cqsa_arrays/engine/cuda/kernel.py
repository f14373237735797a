"""The kernel of a reduction on a GPU, as the engine calls it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import cupy

from ...kernels.cuda.bounds import BOUND_SLOTS
from ...planner import Problem
from ...planner.kernel import Part
from ...scoring.state_layout import State
from .states import DeviceState


class DeviceKernel(Protocol):
    """Puts the work of a reduction on the current stream. Consecutive parts may be on different streams."""

    def accumulate(self, part: Part, state: DeviceState, out: Any, loaded: Callable[[], None]) -> cupy.cuda.Event:
        """Launch ``part``, and return an event that follows it. Rows without a state are finished into ``out``.

        ``loaded`` makes the stream wait for the blocks.
        """

    def finalize(self, state: DeviceState, outputs: Mapping[str, Any]) -> None:
        """Write the ``outputs`` of finished rows. For any thread."""

    def catch_up(self) -> bool:
        """Wait for the oldest part in flight, and report it as done; return False if there is none."""


class QueuedKernel(ABC):
    """A DeviceKernel that only has to ``launch``. With the new one, at most ``BOUND_SLOTS`` parts are in flight."""

    # Whether it gets a single stream: its parts share a scratch, and cuBLAS guarantees the same bits only on one.
    is_serial = False

    def __init__(self, problem: Problem) -> None:
        self.problem = problem
        self._in_flight: deque[tuple[cupy.cuda.Event, Part, object]] = deque()

    @abstractmethod
    def launch(self, part: Part, state: State) -> object:
        """Merge ``part`` into ``state``. Return what must live until that is done, such as sources of copies.

        If the launch finishes its rows, ``state`` has the only output instead, in its own type and not cleared.
        """

    def accumulate(self, part: Part, state: DeviceState, out: Any, loaded: Callable[[], None]) -> cupy.cuda.Event:
        loaded()
        fields = {self.problem.result.outputs[0].name: out} if state.fields is None else self.initialized(state)
        held, finished = self.launch(part, fields), cupy.cuda.Event(disable_timing=True)
        finished.record()
        self._in_flight.append((finished, part, held))
        while self._in_flight and (len(self._in_flight) >= BOUND_SLOTS or self._in_flight[0][0].done):
            self.catch_up()
        return finished

    def finalize(self, state: DeviceState, outputs: Mapping[str, Any]) -> None:
        fields = self.initialized(state)
        for name, out in outputs.items():
            if (block := self.problem.reduction.finalize(fields, name)).data.ptr != out.data.ptr:
                out[...] = block

    def catch_up(self) -> bool:
        if not self._in_flight:
            return False
        finished, part, _held = self._in_flight.popleft()
        finished.synchronize()
        for _ in range(len(part.group.batch) * len(part.group.query_heads)):
            part.done(part.rows.tokens)
        return True

    def initialized(self, state: DeviceState) -> State:
        """Return the fields of ``state``, which are cleared if no launch has written them."""
        assert state.fields is not None
        if state.fresh:
            self.problem.state.clear(state.fields, whole=True)
        return state.fields
