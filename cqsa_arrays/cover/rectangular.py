"""The rectangular cover: a query tile and its state stay resident while key blocks are streamed.

        key blocks ->
tile 0  [ 0 ][ 1 ][ 2 ]     task 0
tile 1  [ 0 ][ 1 ][ 2 ]     task 1
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..scoring.masking.base import Mask
from ..scoring.ranges import Cut, Range
from .base import Cover, Step


@dataclass(frozen=True, slots=True)
class TileTask:
    """One query tile and the key blocks in which it sees a key, ascending: one block per step, or all in one step."""

    index: int
    queries: Range
    keys: Cut
    mask: Mask
    at_once: bool

    def steps(self) -> Iterator[Step]:
        if not self.at_once:
            return (Step(self.queries, (block,)) for block in self._live_blocks())
        blocks = self.key_ranges()
        return iter((Step(self.queries, blocks, has_all_keys=True),) if blocks else ())

    def query_ranges(self) -> tuple[Range, ...]:
        return (self.queries,) if any(True for _ in self._live_blocks()) else ()

    def key_ranges(self) -> tuple[Range, ...]:
        return tuple(self._live_blocks())

    def _live_blocks(self) -> Iterator[Range]:
        runs = self.mask.runs(self.queries) if len(self.queries) else ()
        return self.keys.overlapping(runs)


@dataclass(frozen=True, slots=True)
class RectangularCover(Cover):
    """Task i is query tile i against all key blocks; there may be any number of tiles and of blocks.

    ``at_once``: each task is a single step, for key blocks that can all be resident. Under a causal mask each tile then
    needs the blocks of the previous tile and few others, so that compute starts with the first tokens. ``descending``:
    task 0 is the last tile.

    >>> from cqsa_arrays.scoring.masking.intervals import Causal
    >>> cover = RectangularCover(Cut(6, 3, 1), Cut(6, 2, 1), Causal())
    >>> [step.keys for step in cover.task(1).steps()]
    [(Range(start=0, stop=3),), (Range(start=3, stop=6),)]
    """

    name = "rectangular"
    at_once: bool = False
    descending: bool = False

    def task(self, index: int) -> TileTask:
        self._check_index(index)
        return TileTask(index, self._tile(index), self.keys, self.mask, self.at_once)

    def tasks(self, among: Sequence[int] | None = None) -> Iterator[TileTask]:
        among = range(self.task_count) if among is None else among
        return (self.task(index) for index in among if len(self._tile(index)))

    def finished_by(self, index: int) -> Iterator[Range]:
        self._check_index(index)
        tile = self._tile(index)
        return iter((tile,) if len(tile) else ())

    def _tile(self, index: int) -> Range:
        return self.queries[self.task_count - 1 - index if self.descending else index]
