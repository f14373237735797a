"""The interface of covers: independent tasks that together hold each visible (query, key) pair exactly once.

A cover deals with token ranges, never with arrays or devices. Tasks are computed from their index and never listed, so
that there may be millions of them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Protocol, Self

from ..scoring.masking.base import Mask
from ..scoring.ranges import Cut, Range
from ..system.errors import ArgumentError


@dataclass(frozen=True, slots=True)
class Step:
    """One query range and the key ranges that it attends to in this task.

    Every key range holds at least one key that a row of ``queries`` sees. The mask does not clip key ranges, so that
    equal ranges mean the same resident block. If the step ``has_all_keys``, its rows see no key outside these ranges.
    """

    queries: Range
    keys: tuple[Range, ...]
    has_all_keys: bool = field(default=False, compare=False, repr=False)


class Task(Protocol):
    """A unit of work that needs no result of other tasks."""

    @property
    def index(self) -> int:
        """Position in the order of the cover, from 0."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps; a query range that sees none of its keys has no step."""

    def query_ranges(self) -> tuple[Range, ...]:
        """Return the distinct query ranges of the steps, in the order of the steps."""

    def key_ranges(self) -> tuple[Range, ...]:
        """Return the distinct key ranges of the steps."""


@dataclass(frozen=True)
class Cover(ABC):
    """A partition of the (query, key) pairs that ``mask`` shows into tasks 0 .. task_count - 1.

    ``queries`` and ``keys`` divide the rows into chunks. There is one task for each query chunk. Any two query ranges
    of a cover are the same or disjoint: a partial state belongs to one query range.
    """

    queries: Cut
    keys: Cut
    mask: Mask
    # The name of this kind of cover in plans and reports.
    name: ClassVar[str]

    def __post_init__(self) -> None:
        for argument, cut in (("queries", self.queries), ("keys", self.keys)):
            if cut.tokens < 0 or cut.parts < 1 or cut.tile < 1:
                expected = "tokens >= 0, parts >= 1 and tile >= 1"
                raise ArgumentError(argument, cut, expected, "Cut the tokens into whole tiles.")

    def under(self, mask: Mask) -> Self:
        """Return the same cover under another mask."""
        return self if mask is self.mask else replace(self, mask=mask)

    @property
    def task_count(self) -> int:
        """Number of tasks; some may have no step."""
        return len(self.queries)

    @abstractmethod
    def task(self, index: int) -> Task:
        """Return task ``index``, or raise IndexError."""

    @abstractmethod
    def tasks(self, among: Sequence[int] | None = None) -> Iterator[Task]:
        """Yield, in order, the tasks that have a step or that complete rows. ``among`` restricts their indices.

        The others have nothing to do, and skipping them takes no time.
        """

    @abstractmethod
    def finished_by(self, index: int) -> Iterator[Range]:
        """Yield the query ranges that task ``index`` completes, when tasks run in order.

        Over all tasks, each query row is returned exactly once, even if it sees no key.
        """

    def _check_index(self, index: int) -> None:
        if not 0 <= index < self.task_count:
            raise IndexError(f"there is no task {index} in a cover with {self.task_count} tasks")
