"""Runs a whole problem in memory as one step: on the caller's thread or stream, without slots, stores or a schedule."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from contextvars import Context
from dataclasses import replace
from typing import Any, Self

import numpy as np

from ..planner import Group, Plan, Problem
from ..planner.groups import COLUMNS, ROWS, WHOLE
from ..planner.kernel import InputBlock, Part
from ..planner.protocols import Scored
from ..planner.reduction import Reduction
from ..planner.sizes import aligned
from ..scoring.ranges import Range
from ..scoring.state_layout import State, StateLayout
from ..storage import HostSource, Layout, copy_elements
from ..storage.sources.inputs import Inputs
from ..system.maps import heap_bytes
from .nan_keys import NanKeys
from .progress import Progress, Silent

_SILENT = Silent()
# A call with fewer pairs ends too soon to gain from checking its keys while it runs.
MIN_WATCHED_PAIRS = 1 << 22


def nan_keys_of(problem: Problem, inputs: Mapping[str, Any]) -> NanKeys:
    """Return the check of the best keys of a ``problem`` whose ``inputs`` are arrays in memory."""
    sources = {name: HostSource(array, Layout("bhnd"), name) for name, array in inputs.items()}
    return NanKeys(problem, Inputs(**sources))


class HostStep:
    """The ``WholeKernel`` of any reduction on the CPU. It gives the bits of the executor for a plan of one step."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.problem = plan.problem
        self.groups = list(plan.groups)
        self._head_repeats = {name: operand.head_repeats for name, operand in plan.problem.inputs}
        self._ranks_keys = Scored.of(plan.problem.reduction).ranks_keys
        self._watches_keys = self._ranks_keys and plan.problem.pairs >= MIN_WATCHED_PAIRS
        self.size_bytes = plan.workspace_bytes
        if not plan.no_states:  # ``finalize`` may copy the results
            self.size_bytes += plan.problem.output_bytes
        self._buffers = {
            buffer.name: (buffer.shape, np.dtype(buffer.dtype), aligned(buffer.slot_bytes))
            for buffer in plan.chosen.buffers
        }

    def with_reduction(self, reduction: Reduction) -> Self:
        """Return the step of a reduction that differs only in its offset, and so has the same plan."""
        step = copy.copy(self)
        step.problem = replace(self.problem, reduction=reduction)
        return step

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        self.run_counting(inputs, outputs, _SILENT)

    def run_counting(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any], progress: Progress) -> None:
        """Like ``run``, and advance ``progress`` by 1 for each finished row of each head."""
        problem = self.problem
        sums = self._column_sums(outputs)
        nan_keys = nan_keys_of(self.problem, inputs) if self._watches_keys else None
        with closing(problem.reduction.host_kernel(problem, self.plan.chosen.residency, self._slots)) as kernel:
            for part, group_outputs in self.parts(inputs, outputs, sums, progress):
                state = self.new_state(np.empty, problem.state, part, group_outputs)
                problem.state.clear(state)
                kernel.accumulate(part if nan_keys is None else nan_keys.watching(part, state), state)
                Context().run(self._finish, state, group_outputs)  # as in the engine, without the caller's np.errstate
        for name, array in sums.items():
            if array is not outputs[name]:
                Context().run(copy_elements, outputs[name], array)
        if self._ranks_keys and np.isnan(outputs["scores"][..., 0]).any():
            nan_keys_of(self.problem, inputs).check(outputs)

    def _column_sums(self, outputs: Mapping[str, Any]) -> dict[str, Any]:
        """Return an array of zeros for each output that is a sum for each column: the output itself, if possible."""
        problem = self.problem
        if not problem.result.column_outputs:
            return {}
        sums = {}
        for field in problem.column_state.fields:
            out = outputs[field.name]
            sums[field.name] = out if problem.columns_in_result else np.empty(out.shape, field.dtype)
            sums[field.name].fill(0)
        return sums

    def _slots(self, name: str) -> list[np.ndarray]:
        """Return the slots of a buffer on the C heap. The next call reuses them, and saves the page faults of a map."""
        (count, *shape), dtype, stride = self._buffers[name]
        memory = heap_bytes(count * stride)
        return [np.ndarray(shape, dtype, memory, slot * stride) for slot in range(count)]

    def _finish(self, state: State, outputs: Mapping[str, Any]) -> None:
        for number, (name, out) in enumerate(outputs.items()):
            in_place = number == 0 and self.problem.result.holds_states
            block = self.problem.reduction.finalize(state, name, in_place=in_place)
            if not in_place:
                copy_elements(out, block)

    def parts(
        self,
        inputs: Mapping[str, Any],
        outputs: Mapping[str, Any],
        sums: Mapping[str, Any],
        progress: Progress = _SILENT,
    ) -> Iterator[tuple[Part, dict[str, Any]]]:
        """Yield the work of each group of heads, and its share of the outputs along the rows.

        ``sums`` are the outputs along the columns, if a fused pass has any. They travel in the block of the columns,
        where the kernel adds to them.
        """
        problem = self.problem
        row_outputs = {output.name: outputs[output.name] for output in problem.result.outputs}
        row_outputs |= {name: outputs[name] for name in problem.reduction.also_in_file if name in outputs}
        rows = Range(0, problem.query_tokens)
        columns = Range(0, problem.key_tokens)
        arrays_along: dict[Any, dict[str, Any]] = {ROWS: {}, COLUMNS: dict(sums), WHOLE: {}}
        for name, axis in problem.axes.items():
            arrays_along[axis][name] = inputs[name]

        def count_rows(finished: Range, heads: int = 1) -> None:
            progress.advance(len(finished) * heads)

        for group in self.groups:
            part = Part(
                group=group,
                rows=InputBlock(rows, self._share(arrays_along[ROWS], group, ROWS)),
                columns=[InputBlock(columns, self._share(arrays_along[COLUMNS], group, COLUMNS))],
                whole=arrays_along[WHOLE],
                attention=group.share(problem.attention),
                done=count_rows,
            )
            yield part, self._share(row_outputs, group, ROWS)

    def _share(self, arrays: dict[str, Any], group: Group, axis: str) -> dict[str, Any]:
        if len(self.groups) == 1:
            return arrays
        repeats = self._head_repeats
        return {name: group.part_of(array, axis, repeats.get(name, 1)) for name, array in arrays.items()}

    def new_state(
        self, empty: Callable[..., Any], layout: StateLayout, part: Part, outputs: Mapping[str, Any]
    ) -> State:
        """Return memory for the state of ``part``. The first of its ``outputs`` holds the first field if it can."""
        shape = part.group.rows_shape(part.rows.tokens)
        state = {}
        for number, field in enumerate(layout.fields):
            if number == 0 and self.problem.result.holds_states:
                state[field.name] = next(iter(outputs.values()))
            else:
                state[field.name] = empty(shape + field.shape, field.dtype)
        return state
