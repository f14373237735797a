"""The resources of a run on the CPU."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np

from ..kernels.base import RowsDone, ignore_rows
from ..planner import Group, Plan
from ..planner.enumeration import cpu_mixes_masks, head_groups
from ..planner.groups import COLUMNS, distinct_heads
from ..planner.kernel import InputBlock, Part, QueueingKernel, StreamingKernel
from ..planner.protocols import Blocked
from ..planner.symmetry import is_symmetric
from ..scoring.ranges import Range
from ..scoring.state_layout import State, part_of_state, rows_of_state
from ..storage.sources.converted import unrepeated
from ..storage.sources.inputs import Inputs
from ..system.arithmetic import round_up
from ..system.maps import allocate
from ..system.workers import Batch, Pool, Workers
from .column_states import ColumnStates
from .key_vectors import kernel_parts
from .pages import Pages, shared_buffers
from .patch_pages import PatchPages, suits_patch_threads
from .resident import Resident
from .results import OutputResults
from .schedule import Work
from .statefile import StateFile
from .states import HostStates
from .strips import StripKernel

# Inputs are read this far ahead, so that the disk stays busy during short steps.
READ_AHEAD_BYTES = 64 << 20
# Up to this many rows share one pass over the keys, so the kernel reads the keys itself.
MAX_STREAMING_ROWS = 48
# The kernel then copies the state, which may have at most this size.
MAX_STREAMING_STATE_BYTES = 1 << 20


class HostResident(Resident):
    """Allocates exactly the buffers of the plan; ``stack`` releases them. Calls return when their work is done.

    The exception is a plan that ``writes_behind``: a thread writes each tile while the next is computed. If its kernel
    also ``queues_parts``, the run is *pipelined*: while the kernel's threads compute a tile, the calling thread writes
    the previous tile and reads the next one into a second slot.
    """

    pages: dict[str, Pages]
    states: HostStates

    def __init__(
        self, plan: Plan, inputs: Inputs, results: OutputResults, file: StateFile | None, stack: ExitStack
    ) -> None:
        def slots_of(name: str) -> list[np.ndarray]:
            buffer = chosen.buffer(name)
            return [allocate(buffer.shape[1:], buffer.dtype) for _ in range(buffer.shape[0])]

        problem = plan.problem
        chosen = plan.chosen
        sizes = chosen.residency
        self.problem = problem
        self._patch_makers = None
        if sizes.patch_threads and any(suits_patch_threads(inputs[name]) for name in problem.named):
            self._patch_makers = stack.enter_context(closing(Workers(sizes.patch_threads, "patches")))
        self.pages = _open_pages(plan, inputs, self._patch_makers, stack)
        self._loading: Batch | None = None  # runs ``_load_ahead``; the pages are its own until the next ``load``
        stack.callback(self._drop_loading)
        self._results = results
        self._kernel = stack.enter_context(closing(problem.reduction.host_kernel(problem, sizes, slots_of)))
        if problem.strips is not None:
            self._kernel = StripKernel(self._kernel, problem)

        # The result's own memory may hold the first field of the states.
        accumulator = results.accumulator if plan.states_in_result else None
        self._in_place = accumulator is not None
        self.states = _host_states(plan, accumulator, file)
        self._column_states = ColumnStates(plan, results.sink, stack) if problem.result.column_outputs else None

        # Read ahead into at most half of the unused budget: the page cache counts against a control group's limit,
        # which may be little more than the budget.
        unused_bytes = plan.budget.memory_bytes - plan.memory_bytes
        distance_bytes = max(0, min(READ_AHEAD_BYTES, unused_bytes // 2))
        self.read_ahead_bytes = distance_bytes if problem.on_disk_bytes else None

        # Choose how ``accumulate`` calls the kernel. A GPU's plan may have groups of more masks than it takes.
        has_several_masks = problem.attention.mask.count(chosen.batches, chosen.heads) > 1
        self._mixes_masks = has_several_masks and not _kernel_takes_group(plan)
        state_bytes = sizes.query_heads * problem.query_tokens * problem.state.row_bytes
        has_few_rows = problem.query_tokens <= MAX_STREAMING_ROWS and state_bytes <= MAX_STREAMING_STATE_BYTES
        can_stream = isinstance(self._kernel, StreamingKernel) and not self._mixes_masks
        self._kernel_reads_keys = has_few_rows and not problem.keys_in_place and can_stream
        self._is_symmetric = is_symmetric(problem, sizes)  # q is k, and one weight serves both directions
        self._reads_visible_keys = not problem.keys_in_place and not self._is_symmetric
        self._tile_rows = Blocked.of(problem.reduction).tile_rows or 1

        self._is_pipelined = sizes.writes_behind and Blocked.of(problem.reduction).queues_parts
        self._writer = stack.enter_context(closing(Pool(1, "behind"))) if sizes.writes_behind else None
        # Calls that ``synchronize`` makes. Each waits for a part, waits for a write, or writes a tile.
        self._deferred: deque[Callable[[], None]] = deque()

    def begin(self, group: Group) -> None:
        self.catch_up()  # another group may take any slot
        super().begin(group)
        if self._column_states is not None:
            self._column_states.begin(group)

    def load(self, work: Work, done: RowsDone) -> Part:
        if self._loading is not None:
            self._loading.wait()
            self._loading = None
        return super().load(work, done)

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        """Give the part and its state to the CPU kernel. The last branch is the ordinary one."""
        assert work.step is not None
        state = rows_of_state(self.states.load(work.step.queries), work.rows.within(work.step.queries))
        if self._column_states is not None:
            part = self._column_states.added_to(part)
        if self.nan_keys is not None:
            part = self.nan_keys.watching(part, state)
        if self._is_pipelined:
            wait = cast("QueueingKernel", self._kernel).submit(part, state)
            self.synchronize()  # finishes the previous part and writes its rows, while this part is computed
            self._deferred.append(wait)
        elif self._mixes_masks:
            for kernel_part in kernel_parts(self.problem, part):
                self._accumulate_by_mask(kernel_part, state)
        elif self._kernel_reads_keys:  # for few rows, its threads read the keys from the file as they need them
            if not self._accumulate_stored(work, part, state):  # load the columns after all
                self._accumulate_loaded(replace(part, columns=super()._columns(work)), state)
        else:
            if self._patch_makers is not None and upcoming and upcoming.step and upcoming.group == work.group:
                self._loading = self._patch_makers.start([upcoming], self._load_ahead)
            self._accumulate_loaded(part, state)
        if work.ends_step:
            self.states.store(work.step.queries)

    def _accumulate_loaded(self, part: Part, state: State) -> None:
        for kernel_part in kernel_parts(self.problem, part):
            self._kernel.accumulate(kernel_part, state)

    def _load_ahead(self, upcoming: Work) -> None:
        """Start to make the patches of the ``upcoming`` step. Runs in another thread, while the kernel computes."""
        patch_pages = {name: pages for name, pages in self.pages.items() if isinstance(pages, PatchPages)}
        for name, tokens in self._blocks_of(upcoming):
            if name in patch_pages:
                input_tokens = tokens.scaled(self.problem.tokens_per_row[name])
                patch_pages[name].load_ahead(input_tokens, self._needed(upcoming, name, tokens))
        for pages in patch_pages.values():
            pages.release()

    def _drop_loading(self) -> None:
        if self._loading is not None:
            self._loading.drop()

    def _accumulate_by_mask(self, part: Part, state: State) -> None:
        """Compute a part whose heads differ in their masks, as in a plan for a GPU. The kernel takes one mask."""
        repeats = self.problem.rows.head_repeats
        for group in part.group.by_mask(part.attention.mask):
            batch = group.batch.within(part.group.batch)
            query_heads = group.query_heads.within(part.group.query_heads)
            key_heads = group.key_heads.within(part.group.key_heads)
            row_heads = distinct_heads(group.query_heads, repeats)
            subpart = Part(
                group=group,
                rows=part.rows.of_heads(batch, row_heads.within(distinct_heads(part.group.query_heads, repeats))),
                columns=[block.of_heads(batch, key_heads) for block in part.columns],
                whole=part.whole,
                attention=group.share(self.problem.attention),
                done=ignore_rows,
            )
            self._kernel.accumulate(subpart, part_of_state(state, batch, query_heads))
        part.report(part.rows.tokens)

    def _accumulate_stored(self, work: Work, part: Part, state: State) -> bool:
        """Have the kernel read the columns. Return False if it cannot, or would read hidden keys or read twice."""
        assert work.step is not None
        tokens, *other_blocks = work.step.keys
        if other_blocks:  # the kernel reads only a single key block
            return False
        if work.rows != work.step.queries:  # each part of the step would read the keys again
            return False
        if work.visible(self.problem.attention, tokens) != tokens:  # the mask hides some keys of the block
            return False
        paged_names = self.problem.paged_names  # the kernel reads only keys and values
        pages_by_name = {name: self.pages[name] for name in self.problem.along(COLUMNS) if name not in paged_names}
        unread = {pages: pages.unread(tokens) for pages in set(pages_by_name.values())}  # inputs may share pages
        arrays = {}
        stored = {}
        for name, pages in pages_by_name.items():
            block = unread[pages]
            if block is None:  # it is resident already, or not stored in a way that compiled code can read
                return False
            arrays[name], stored[name] = block  # an unfilled array of its shape, and where its elements are
        arrays |= {name: self.pages[name].load(tokens) for name in paged_names}
        [part] = kernel_parts(self.problem, replace(part, columns=[InputBlock(tokens, arrays)]))
        if not cast("StreamingKernel", self._kernel).accumulate_stored(part, stored, state):
            return False
        for source in set(stored.values()):
            source.count_read()  # for the run's report of the bytes read
        return True

    def catch_up(self) -> bool:
        if not self._is_pipelined or not self._deferred:
            return False
        self.synchronize()
        return True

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
            call = self._deferred.popleft()
            call()

    def finish(self) -> None:
        self.synchronize()
        if self._column_states is not None:
            self._column_states.finish()

    def _columns(self, work: Work) -> list[InputBlock]:
        assert work.step is not None
        if self._is_symmetric:  # the blocks keep the order of the step, and include the chunk of the rows
            chunks = dict.fromkeys((*work.step.keys, work.step.queries))
            return [self._block(work, COLUMNS, tokens) for tokens in chunks]
        if self._kernel_reads_keys:
            return []
        return super()._columns(work)

    def _needed(self, work: Work, name: str, tokens: Range) -> Range:
        """A CPU reads only the visible part of a block of columns, in whole tiles of the reduction."""
        problem = self.problem
        if self._reads_visible_keys and problem.axes[name] == COLUMNS:
            visible = work.visible(problem.attention, tokens)
            tile = self._tile_rows
            tokens &= Range(visible.start // tile * tile, round_up(visible.stop, tile))
        return super()._needed(work, name, tokens)


def _open_pages(plan: Plan, inputs: Inputs, makers: Workers | None, stack: ExitStack) -> dict[str, Pages]:
    """Return the pages of each input. Inputs with the same elements share them, if their blocks are alike."""
    problem = plan.problem
    sizes = plan.chosen.residency
    # With a second slot, a block is read while the kernel computes: leave the kernel some processors.
    threads = max(1, sizes.threads // sizes.query_slots)
    pages: dict[str, Pages] = {}
    for names, buffer in shared_buffers(plan, across_axes=sizes.is_square):
        first = names[0]
        along = problem.reduction.axis_of(first)
        repeats = problem.named[first].head_repeats
        source = unrepeated(inputs[first]) if repeats > 1 else inputs[first]
        shared: Pages
        if makers is not None and suits_patch_threads(source):
            shared = stack.enter_context(closing(PatchPages(source, buffer, along, makers, repeats)))
        else:
            shared = Pages(source, buffer, along, threads, repeats)
        pages |= dict.fromkeys(names, shared)
    return pages


def _kernel_takes_group(plan: Plan) -> bool:
    """Whether the CPU's kernel gets the different masks of a group together. Those of many entries take memory."""
    max_entries, _ = head_groups(plan.problem)[0]
    return cpu_mixes_masks(plan.problem) and plan.chosen.batches <= max_entries


def _host_states(plan: Plan, accumulator: np.ndarray | None, file: StateFile | None) -> HostStates:
    """Allocate the states of a run. A plan that ``writes_behind`` has two blocks of them."""
    chosen = plan.chosen
    layout = chosen.residency.state
    assert layout is not None, "on the CPU, rows always have states"
    buffer = chosen.buffer("states")
    block_count = 2 if chosen.residency.writes_behind else 1
    blocks = np.split(allocate(buffer.shape, buffer.dtype), block_count)
    holds_all = chosen.cover == "cqs" and not chosen.states_on_disk
    return HostStates(layout, blocks, accumulator, file, holds_all=holds_all, on_disk=chosen.states_on_disk)
