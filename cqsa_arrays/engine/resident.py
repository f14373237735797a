"""The objects of a run that hold memory: input blocks, partial states, and the kernel with its scratch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Generic, Protocol, TypeVar, cast

from ..planner import Group, Problem
from ..planner.groups import COLUMNS, ROWS, WHOLE
from ..planner.kernel import Block, HostKernel, Part, StreamingKernel
from ..planner.reduction import Blocked
from ..scoring.ranges import Range
from ..scoring.state_layout import State, rows_of_state
from ..storage.inputs import Inputs as Inputs
from . import ahead
from .column_states import ColumnStates
from .pages import Pages
from .results import Results, WriteBehind
from .schedule import Work
from .states import StateStore


class Blocks(ahead.Blocks, Protocol):
    """The resident blocks of one input; see ``Pages`` and ``cuda.pages.DevicePages``."""

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``."""

    def load(self, tokens: Range) -> Any:
        """The block of ``tokens``, (batch, heads, tokens, dim), for the current group."""


AnyBlocks = TypeVar("AnyBlocks", bound=Blocks)


@dataclass(frozen=True, slots=True)
class Operands(Generic[AnyBlocks]):
    """The resident blocks of every input, by name."""

    named: Mapping[str, AnyBlocks]
    problem: Problem
    streams: bool = False  # whether the kernel may read the columns itself
    is_symmetric: bool = False  # the columns then keep the order of the step, and include the chunk of the rows

    def __iter__(self) -> Iterator[AnyBlocks]:
        return iter(self.named.values())

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``."""
        for blocks in self:
            blocks.begin(group)

    def load(self, work: Work, done: Callable[[Range], None]) -> Part:
        """Return the blocks of ``work``. Those that are not resident are read; with ``streams``, no columns."""
        factor = self.problem.tokens_per_row.__getitem__

        def load(name: str, tokens: Range) -> Any:
            blocks, own = self.named[name], tokens.scaled(factor(name))
            if isinstance(blocks, Pages):
                return blocks.load(own, self._needed(work, name, tokens))
            return blocks.load(own)

        def block(axis: str, tokens: Range) -> Block:
            return Block(tokens, {name: load(name, tokens) for name in self.problem.along(axis)})

        assert work.step is not None
        rows, whole = block(ROWS, work.step.queries).part(work.rows, factor), block(WHOLE, work.rows).arrays
        keys = () if self.streams else work.step.keys
        if self.is_symmetric:
            columns = [block(COLUMNS, tokens) for tokens in dict.fromkeys((*keys, work.step.queries))]
        else:
            columns = sorted((block(COLUMNS, tokens) for tokens in keys), key=lambda one: one.tokens.start)
        return Part(work.group, rows, columns, whole, work.group.share(self.problem.attention), done)

    def of(self, work: Work) -> Iterator[tuple[AnyBlocks, Range]]:
        """Iterate over what the step of ``work`` reads, as (input, token range)."""
        assert work.step is not None
        for along, ranges in ((ROWS, (work.step.queries,)), (COLUMNS, work.step.keys)):
            for tokens in ranges:
                for name in self.problem.along(along):
                    yield self.named[name], self._needed(work, name, tokens)

    def _needed(self, work: Work, name: str, tokens: Range) -> Range:
        """A CPU reads only the visible part of a block of columns, in whole tiles of the reduction."""
        problem = self.problem
        is_partial = isinstance(self.named[name], Pages) and problem.axes[name] == COLUMNS and not problem.keys_in_place
        if is_partial and not self.is_symmetric:
            visible, tile = work.visible(problem.attention, tokens), Blocked.of(problem.reduction).tile_rows or 1
            tokens &= Range(visible.start - visible.start % tile, visible.stop + -visible.stop % tile)
        return tokens.scaled(problem.tokens_per_row[name])


class Resident(Protocol):
    """The interface of ``executor.run`` to the memory and the kernel of a run, on the CPU or a GPU."""

    @property
    def operands(self) -> Operands[Any]:
        """The resident blocks of the inputs."""

    @property
    def read_ahead_bytes(self) -> int | None:
        """How many bytes are read ahead beyond the next step; None if no input is read from a disk."""

    @property
    def states(self) -> MovedStates:
        """The partial states."""

    def begin(self, group: Group) -> None:
        """Switch to another group of heads."""

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        """Compute the ``part`` that was loaded last, and merge it into the state of its rows.

        On a GPU, this also starts to copy the blocks of ``upcoming`` to the device.
        """

    def catch_up(self) -> bool:
        """Wait for the oldest submitted part to finish. Return False if there is none."""

    def take(self, group: Group, rows: Range, *, in_place: bool) -> None:
        """Pass ``rows``, which are finished, to the results."""

    def synchronize(self) -> None:
        """Wait until all submitted work is computed and all finished rows are written."""

    def save(self) -> None:
        """Write the states that have changed to the job's state file. Call ``synchronize`` first."""

    def finish(self) -> None:
        """Wait for all work at the end of the run."""


class MovedStates(Protocol):
    """A store of states that counts the bytes it moves."""

    @property
    def moved_bytes(self) -> int:
        """Bytes of states that were moved out of working memory, and back."""


@dataclass(frozen=True, slots=True)
class HostResident:
    """``Resident`` on the CPU. Every call returns when its work is done, except for rows that are written behind."""

    kernel: HostKernel
    operands: Operands[Pages]
    states: StateStore
    results: Results
    read_ahead_bytes: int = 0
    columns: ColumnStates | None = None

    def begin(self, group: Group) -> None:
        self.operands.begin(group)
        self.states.begin(group)
        if self.columns is not None:
            self.columns.begin(group)

    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        step = work.step
        assert step is not None
        state = self.states.load(step.queries)
        part = part if self.columns is None else self.columns.added_to(part)
        own = rows_of_state(state, work.rows.within(step.queries))
        if not self.operands.streams:
            self.kernel.accumulate(part, own)
        elif not self._stream(work, part, own):
            self.kernel.accumulate(replace(self.operands, streams=False).load(work, part.done), own)
        if work.ends_step:
            self.states.store(step.queries, state)

    def _stream(self, work: Work, part: Part, state: State) -> bool:
        """Have the kernel read the columns. Return False if it cannot, or would read hidden keys or read twice."""
        assert work.step is not None
        (tokens, *others), problem = work.step.keys, self.operands.problem
        if others or work.rows != work.step.queries or work.visible(problem.attention, tokens) != tokens:
            return False
        pages = {name: self.operands.named[name] for name in problem.along(COLUMNS)}
        unread, arrays, stored = {one: one.unread(tokens) for one in set(pages.values())}, {}, {}
        for name, one in pages.items():
            if (block := unread[one]) is None:
                return False
            arrays[name], stored[name] = block
        part = replace(part, columns=[Block(tokens, arrays)])
        if not cast("StreamingKernel", self.kernel).accumulate_stored(part, stored, state):
            return False
        for source in set(stored.values()):
            source.count_read()
        return True

    def catch_up(self) -> bool:
        return False

    def take(self, group: Group, rows: Range, *, in_place: bool) -> None:
        self.results.take(group, rows, self.states.load(rows), in_place=in_place)
        self.states.finished(rows)

    def synchronize(self) -> None:
        if isinstance(self.results, WriteBehind):
            self.results.wait()

    def save(self) -> None:
        self.states.save()

    def finish(self) -> None:
        self.synchronize()
        if self.columns is not None:
            self.columns.finish()
