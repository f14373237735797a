"""Runs a whole problem in memory as one step: on the caller's thread or stream, without slots, stores or a schedule."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from contextvars import Context
from typing import Any

import numpy as np

from ..planner import Group, Plan
from ..planner.groups import COLUMNS, ROWS, WHOLE
from ..planner.kernel import Block, Part
from ..planner.sizes import aligned
from ..scoring.ranges import Range
from ..scoring.state_layout import State, StateLayout
from ..storage import copy_elements
from ..system.maps import heap_bytes


class HostStep:
    """The ``WholeKernel`` of any reduction on the CPU. It gives the bits of the executor for a plan of one step."""

    def __init__(self, plan: Plan) -> None:
        self.plan, self.problem, self.groups = plan, plan.problem, list(plan.groups)
        # ``finalize`` may copy the results.
        self.size_bytes = plan.workspace_bytes + plan.problem.output_bytes * (not plan.no_states)
        self._buffers = {
            one.name: (one.shape, np.dtype(one.dtype), aligned(one.slot_bytes)) for one in plan.chosen.buffers
        }

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        problem, reduction, sums = self.problem, self.problem.reduction, {}
        for field in problem.column_state.fields if problem.result.column_outputs else ():
            out = outputs[field.name]
            sums[field.name] = out if problem.columns_in_result else np.empty(out.shape, field.dtype)
            sums[field.name].fill(0)
        finished = dict(sums)
        with closing(reduction.host_kernel(problem, self.plan.chosen.residency, self._slots)) as kernel:
            for part, own in self.parts(inputs, outputs, sums):
                state = self.new_state(np, problem.state, part, own)
                problem.state.clear(state)
                kernel.accumulate(part, state)
                Context().run(self._finish, state, own)  # as in the engine, without the caller's np.errstate
        for name, array in finished.items():
            if array is not outputs[name]:
                Context().run(copy_elements, outputs[name], array)

    def _slots(self, name: str) -> list[np.ndarray]:
        """The C heap reuses this memory in the next call; the page faults of a new map would take longer than that."""
        (count, *shape), dtype, stride = self._buffers[name]
        memory = heap_bytes(count * stride)
        return [np.ndarray(shape, dtype, memory, slot * stride) for slot in range(count)]

    def _finish(self, state: State, outputs: Mapping[str, Any]) -> None:
        for number, (name, out) in enumerate(outputs.items()):
            in_place = not number and self.problem.result.holds_states
            block = self.problem.reduction.finalize(state, name, in_place=in_place)
            if not in_place:
                copy_elements(out, block)

    def parts(
        self, inputs: Mapping[str, Any], outputs: Mapping[str, Any], sums: Mapping[str, Any]
    ) -> Iterator[tuple[Part, dict[str, Any]]]:
        """Yield the work of each group of heads, and its share of the outputs along the rows."""
        problem, of_rows = self.problem, {one.name: outputs[one.name] for one in self.problem.result.outputs}
        rows, columns = Range(0, problem.query_tokens), Range(0, problem.key_tokens)
        along: dict[Any, dict[str, Any]] = {ROWS: {}, COLUMNS: dict(sums), WHOLE: {}}
        for name, axis in problem.axes.items():
            along[axis][name] = inputs[name]
        for group in self.groups:
            part = Part(
                group, Block(rows, self._share(along[ROWS], group, ROWS)),
                [Block(columns, self._share(along[COLUMNS], group, COLUMNS))], along[WHOLE],
                group.share(problem.attention), lambda rows: None,
            )  # fmt: skip
            yield part, self._share(of_rows, group, ROWS)

    def _share(self, arrays: dict[str, Any], group: Group, axis: str) -> dict[str, Any]:
        if len(self.groups) == 1:
            return arrays
        return {name: group.part_of(array, axis) for name, array in arrays.items()}

    def new_state(self, xp: Any, layout: StateLayout, part: Part, outputs: Mapping[str, Any]) -> State:
        """Return memory for the state of ``part``. The first of its ``outputs`` holds the first field if it can."""
        shape, first = part.group.rows_shape(part.rows.tokens), next(iter(outputs.values()))
        return {
            field.name: xp.empty(shape + field.shape, field.dtype)
            if number or not self.problem.result.holds_states
            else first
            for number, field in enumerate(layout.fields)
        }
