"""The objects of a run that hold memory: input blocks, partial states, and the kernel with its scratch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

from ..cover import Step
from ..kernels.base import Kernel, KeyBlock
from ..kernels.selection import part_of
from ..planner import Group, Problem
from ..planner.problem import INPUTS, KEYS, MASKS, OPERANDS, QUERIES
from ..scoring.block_statistics import BlockStatistics
from ..scoring.ranges import Range
from ..storage import TokenSource
from . import ahead
from .pages import Pages
from .results import Results
from .schedule import Work
from .states import StateStore


@dataclass(frozen=True, slots=True)
class Inputs:
    """The sources of one problem; see ``Problem``."""

    q: TokenSource
    k: TokenSource
    v: TokenSource
    bias: TokenSource | None = None
    masks: tuple[TokenSource, ...] = ()

    @property
    def lengths(self) -> dict[str, int]:
        """The lengths of the axes of all pairs, by the names of their indices."""
        return dict(zip(("batch", "head", "query", "key"), (*self.q.shape[:3], self.k.shape[2]), strict=True))

    @property
    def named(self) -> dict[str, TokenSource]:
        """The sources by the names that plans use."""
        named = {name: source for name in INPUTS if (source := getattr(self, name)) is not None}
        return named | dict(zip(MASKS, self.masks, strict=False))

    @property
    def bytes_read(self) -> int:
        """Bytes read from all sources so far, by all runs that share them."""
        return sum(source.bytes_read for source in {id(one): one for one in self.named.values()}.values())


class Blocks(ahead.Blocks, Protocol):
    """The resident blocks of one input; see ``Pages`` and ``cuda.pages.DevicePages``."""

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``."""

    def load(self, tokens: Range) -> Any:
        """The block of ``tokens``, (batch, heads, tokens, dim), for the current group."""


@dataclass(frozen=True, slots=True)
class StepBlocks:
    """The blocks that a step needs: ``queries`` (batch, heads, rows, D), any ``bias`` and ``masks``, and keys."""

    queries: Any
    bias: Any
    keys: list[KeyBlock]
    masks: list[Any]

    def of_rows(self, rows: slice) -> tuple[Any, Any, list[Any]]:
        """Return some rows of the queries, the bias and the masks."""
        bias = None if self.bias is None else part_of(self.bias, rows)
        return self.queries[:, :, rows], bias, [part_of(mask, rows) for mask in self.masks]


AnyBlocks = TypeVar("AnyBlocks", bound=Blocks)


@dataclass(frozen=True, slots=True)
class Operands(Generic[AnyBlocks]):
    """The resident blocks of every input, by name."""

    named: Mapping[str, AnyBlocks]

    def __iter__(self) -> Iterator[AnyBlocks]:
        return iter(self.named.values())

    def begin(self, group: Group) -> None:
        """Switch to the heads of ``group``."""
        for blocks in self:
            blocks.begin(group)

    def load(self, step: Step) -> StepBlocks:
        """Return the blocks of ``step``. Those that are not resident are read."""
        queries, bias = (self.named[name].load(step.queries) if name in self.named else None for name in ("q", "bias"))
        masks = [blocks.load(step.queries) for name, blocks in self.named.items() if name in MASKS]
        keys, values = self.named["k"], self.named["v"]
        return StepBlocks(queries, bias, [KeyBlock(r.start, keys.load(r), values.load(r)) for r in step.keys], masks)

    def of(self, step: Step) -> Iterator[tuple[AnyBlocks, Range]]:
        """Iterate over the blocks of ``step`` as (input, token range)."""
        for along, ranges in ((QUERIES, (step.queries,)), (KEYS, step.keys)):
            for tokens in ranges:
                for name in OPERANDS[along]:
                    if name in self.named:
                        yield self.named[name], tokens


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

    def accumulate(self, work: Work, blocks: StepBlocks, done: Callable[[Range], None], upcoming: Work | None) -> None:
        """Compute the rows of ``work`` against the blocks loaded last, and merge the statistics into their state.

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
    """``Resident`` on the CPU. Every call returns only when its work is done."""

    kernel: Kernel
    operands: Operands[Pages]
    states: StateStore
    results: Results
    problem: Problem
    read_ahead_bytes: int = 0

    def begin(self, group: Group) -> None:
        self.operands.begin(group)
        self.states.begin(group)

    def accumulate(self, work: Work, blocks: StepBlocks, done: Callable[[Range], None], upcoming: Work | None) -> None:
        step = work.step
        assert step is not None
        state = self.states.load(step.queries)
        rows = slice(work.rows.start - step.queries.start, work.rows.stop - step.queries.start)
        part = BlockStatistics(state.acc[:, :, rows], state.m[:, :, rows], state.l[:, :, rows])
        queries, bias, masks = blocks.of_rows(rows)
        self.kernel.accumulate(
            queries, work.rows.start, blocks.keys, part,
            attention=work.group.share(self.problem.attention), done=done, bias=bias, masks=masks,
        )  # fmt: skip
        if work.ends_step:
            self.states.store(step.queries, state)

    def catch_up(self) -> bool:
        return False

    def take(self, group: Group, rows: Range, *, in_place: bool) -> None:
        self.results.take(group, rows, self.states.load(rows), in_place=in_place)
        self.states.finished(rows)

    def synchronize(self) -> None:
        """Nothing to do."""

    def save(self) -> None:
        self.states.save()

    def finish(self) -> None:
        """Nothing to do."""
