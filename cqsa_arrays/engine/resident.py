"""The objects of a run that hold memory: input blocks, partial states, and the kernel with its scratch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping

from ..kernels.base import RowsDone
from ..planner import Group, Problem
from ..planner.groups import COLUMNS, ROWS, WHOLE
from ..planner.kernel import InputBlock, Part
from ..scoring.ranges import Range
from ..system.caches import lazy_attribute
from .nan_keys import NanKeys
from .pages import Blocks
from .schedule import Work
from .states import StateStore


class Resident(ABC):
    """The memory and the kernel of a run, on the CPU or a GPU, as ``executor.run`` uses them."""

    problem: Problem
    pages: Mapping[str, Blocks]  # the resident blocks of each input
    states: StateStore | None  # None if each launch finishes its rows
    read_ahead_bytes: int | None  # beyond the next step; None if no input is read from a disk
    nan_keys: NanKeys | None = None  # if the run checks its keys; only a CPU does so before rows are finished

    def begin(self, group: Group) -> None:
        """Switch to another group of heads. Finished rows of the previous one may still be being written."""
        for pages in self.pages.values():
            pages.begin(group)
        if self.states is not None:
            self.states.begin(group)

    def reads(self, work: Work) -> Iterator[tuple[Blocks, Range]]:
        """Iterate over what the step of ``work`` reads, as (input, token range)."""
        for name, tokens in self._blocks_of(work):
            yield self.pages[name], self._needed(work, name, tokens)

    def _blocks_of(self, work: Work) -> Iterator[tuple[str, Range]]:
        """Yield the name of an input with each of its blocks of rows or columns, in the order of ``load``."""
        assert work.step is not None
        for along, ranges in ((ROWS, (work.step.queries,)), (COLUMNS, work.step.keys)):
            for tokens in ranges:
                for name in self._names_along[along]:
                    yield name, tokens

    def load(self, work: Work, done: RowsDone) -> Part:
        """Return the blocks of ``work``. Those that are not resident are read."""
        assert work.step is not None
        query_chunk = self._block(work, ROWS, work.step.queries)
        return Part(
            group=work.group,
            rows=query_chunk.part(work.rows, self.problem.tokens_per_row.__getitem__),
            whole=self._block(work, WHOLE, work.rows).arrays,
            columns=self._columns(work),
            attention=work.group.share(self.problem.attention),
            done=done,
        )

    @abstractmethod
    def accumulate(self, work: Work, part: Part, upcoming: Work | None) -> None:
        """Compute the ``part`` that was loaded last, and merge it into the state of its rows.

        On the CPU this calls the reduction's ``HostKernel``. On a GPU it calls its ``QueuedKernel``, and also starts to
        copy the blocks of ``upcoming`` to the device.
        """

    @abstractmethod
    def catch_up(self) -> bool:
        """Wait for the oldest submitted part to finish. Return False if there is none."""

    @abstractmethod
    def take(self, group: Group, rows: Range) -> None:
        """Pass ``rows``, which are finished, to the results."""

    @abstractmethod
    def synchronize(self) -> None:
        """Wait until all submitted work is computed and all finished rows are written."""

    def save(self) -> None:
        """Write the states that have changed to the job's state file. Call ``synchronize`` first."""
        if self.states is not None:
            self.states.save()

    @abstractmethod
    def finish(self) -> None:
        """Wait for all work at the end of the run."""

    @lazy_attribute
    def _names_along(self) -> dict[str, list[str]]:
        """The names of the inputs along each axis, without those that strips read."""
        unread = self.problem.strip_names
        return {
            axis: [name for name in self.problem.along(axis) if name not in unread] for axis in (ROWS, COLUMNS, WHOLE)
        }

    def _columns(self, work: Work) -> list[InputBlock]:
        assert work.step is not None
        blocks = (self._block(work, COLUMNS, tokens) for tokens in work.step.keys)
        return sorted(blocks, key=lambda block: block.tokens.start)

    def _block(self, work: Work, axis: str, tokens: Range) -> InputBlock:
        arrays = {}
        for name in self._names_along[axis]:
            input_tokens = tokens.scaled(self.problem.tokens_per_row[name])
            arrays[name] = self.pages[name].load(input_tokens, self._needed(work, name, tokens))
        return InputBlock(tokens, arrays)

    def _needed(self, work: Work, name: str, tokens: Range) -> Range:
        """The tokens of an input that ``work`` needs for a block of rows or columns."""
        return tokens.scaled(self.problem.tokens_per_row[name])
