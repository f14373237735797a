"""The resources of a run on the CPU."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np

from ..planner import Group, Plan
from ..planner.groups import COLUMNS
from ..planner.kernel import Block, Part, QueueingKernel, StreamingKernel
from ..planner.protocols import Blocked
from ..planner.symmetry import is_symmetric
from ..scoring.ranges import Range
from ..scoring.state_layout import State, part_of_state, rows_of_state
from ..storage.inputs import Inputs
from ..system.maps import allocate
from ..system.workers import Pool
from .column_states import ColumnStates
from .pages import Pages, open_pages
from .resident import Resident
from .results import OutputResults
from .schedule import Work
from .statefile import StateFile
from .states import HostStates

# Inputs are read this far ahead, so that the disk stays busy during short steps.
READ_AHEAD_BYTES = 64 << 20
# Up to this many rows share one pass over the keys, so the kernel reads them itself. It then copies the state.
MAX_STREAMING_ROWS, MAX_STREAMING_STATE_BYTES = 48, 1 << 20


class HostResident(Resident):
    """Allocates exactly the buffers of the plan; ``stack`` releases them. Calls return when their work is done.

    The exception is a plan that ``writes_behind``: a thread writes each tile while the next is computed. If its kernel
    ``queues_parts``, the caller does so instead, and also reads the tile after it into a second slot.
    """

    pages: dict[str, Pages]
    states: HostStates

    def __init__(
        self, plan: Plan, inputs: Inputs, results: OutputResults, file: StateFile | None, stack: ExitStack
    ) -> None:
        def slots_of(name: str) -> list[np.ndarray]:
            buffer = chosen.buffer(name)
            return [allocate(buffer.shape[1:], buffer.dtype) for _ in range(buffer.shape[0])]

        problem, chosen, sizes = plan.problem, plan.chosen, plan.chosen.residency
        self.problem, self.pages, self._results = problem, open_pages(plan, inputs), results
        self._kernel = stack.enter_context(closing(problem.reduction.host_kernel(problem, sizes, slots_of)))
        accumulator, buffer = results.accumulator if plan.states_in_result else None, chosen.buffer("states")
        blocks, on_disk = np.split(allocate(buffer.shape, buffer.dtype), 1 + sizes.writes_behind), chosen.states_on_disk
        assert sizes.state is not None, "on the CPU, rows always have states"
        holds_all = chosen.cover == "cqs" and not on_disk
        self.states = HostStates(sizes.state, blocks, accumulator, file, holds_all=holds_all, on_disk=on_disk)
        self._column_states = ColumnStates(plan, results.sink, stack) if problem.result.column_outputs else None
        # The page cache counts against a control group's limit, which may be little more than the budget.
        self.read_ahead_bytes = max(0, min(READ_AHEAD_BYTES, (plan.budget.memory_bytes - plan.memory_bytes) // 2))
        state_bytes = sizes.query_heads * problem.query_tokens * problem.state.row_bytes
        has_few_rows = problem.query_tokens <= MAX_STREAMING_ROWS and state_bytes <= MAX_STREAMING_STATE_BYTES
        self._mixes_masks = problem.attention.mask.count(chosen.batches, chosen.heads) > 1
        can_stream = isinstance(self._kernel, StreamingKernel) and not self._mixes_masks
        self._streams = has_few_rows and not problem.keys_in_place and can_stream
        self._is_symmetric, self._in_place = is_symmetric(problem, sizes), accumulator is not None
        self._is_pipelined = sizes.writes_behind and Blocked.of(problem.reduction).queues_parts
        self._writer = stack.enter_context(closing(Pool(1, "behind"))) if sizes.writes_behind else None
        self._deferred: deque[Callable[[], None]] = deque()  # each waits for a part or a write, or writes a tile

    def begin(self, group: Group) -> None:
        self.catch_up()  # another group may take any slot
        super().begin(group)
        if self._column_states is not None:
            self._column_states.begin(group)

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        assert work.step is not None
        state = rows_of_state(self.states.load(work.step.queries), work.rows.within(work.step.queries))
        part = part if self._column_states is None else self._column_states.added_to(part)
        if self._is_pipelined:
            wait = cast("QueueingKernel", self._kernel).submit(part, state)
            self.synchronize()
            self._deferred.append(wait)
        elif self._mixes_masks:
            self._accumulate_by_mask(part, state)
        elif not self._streams:
            self._kernel.accumulate(part, state)
        elif not self._stream(work, part, state):
            self._kernel.accumulate(replace(part, columns=super()._columns(work)), state)
        if work.ends_step:
            self.states.store(work.step.queries)

    def _accumulate_by_mask(self, part: Part, state: State) -> None:
        """Compute a part of a plan for a GPU, whose heads differ in their masks. The kernels of a CPU take only one."""
        for group in part.group.by_mask(part.attention.mask):
            batch = group.batch.within(part.group.batch)
            heads = group.query_heads.within(part.group.query_heads)
            columns = [block.of_heads(batch, group.key_heads.within(part.group.key_heads)) for block in part.columns]
            attention = group.share(self.problem.attention)
            share = Part(group, part.rows.of_heads(batch, heads), columns, part.whole, attention, lambda rows: None)
            self._kernel.accumulate(share, part_of_state(state, batch, heads))
        part.report(part.rows.tokens)

    def _stream(self, work: Work, part: Part, state: State) -> bool:
        """Have the kernel read the columns. Return False if it cannot, or would read hidden keys or read twice."""
        assert work.step is not None
        tokens, *others = work.step.keys
        if others or work.rows != work.step.queries or work.visible(self.problem.attention, tokens) != tokens:
            return False
        pages = {name: self.pages[name] for name in self.problem.along(COLUMNS)}
        unread, arrays, stored = {one: one.unread(tokens) for one in set(pages.values())}, {}, {}
        for name, one in pages.items():
            if (block := unread[one]) is None:
                return False
            arrays[name], stored[name] = block
        part = replace(part, columns=[Block(tokens, arrays)])
        if not cast("StreamingKernel", self._kernel).accumulate_stored(part, stored, state):
            return False
        for source in set(stored.values()):
            source.count_read()
        return True

    def catch_up(self) -> bool:
        if has_work := self._is_pipelined and bool(self._deferred):
            self.synchronize()
        return has_work

    def take(self, group: Group, rows: Range) -> None:
        write = partial(self._results.take, group, rows, self.states.load(rows), in_place=self._in_place)
        if self._is_pipelined:
            self._deferred.append(write)
        elif self._writer is not None:
            self.synchronize()
            self._deferred.append(self._writer.submit(write).result)
        else:
            write()
        self.states.finished(rows)

    def synchronize(self) -> None:
        while self._deferred:
            self._deferred.popleft()()

    def finish(self) -> None:
        self.synchronize()
        if self._column_states is not None:
            self._column_states.finish()

    def _columns(self, work: Work) -> list[Block]:
        assert work.step is not None
        if self._is_symmetric:  # they keep the order of the step, and include the chunk of the rows
            return [self._block(work, COLUMNS, one) for one in dict.fromkeys((*work.step.keys, work.step.queries))]
        return [] if self._streams else super()._columns(work)

    def _needed(self, work: Work, name: str, tokens: Range) -> Range:
        """A CPU reads only the visible part of a block of columns, in whole tiles of the reduction."""
        problem = self.problem
        if problem.axes[name] == COLUMNS and not problem.keys_in_place and not self._is_symmetric:
            visible, tile = work.visible(problem.attention, tokens), Blocked.of(problem.reduction).tile_rows or 1
            tokens &= Range(visible.start - visible.start % tile, visible.stop + -visible.stop % tile)
        return super()._needed(work, name, tokens)
