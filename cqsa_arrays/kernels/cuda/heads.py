"""Split a call whose query heads share key heads into launches: one, unless the strides require one per batch entry."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ...scoring.block_statistics import BlockStatistics
from ..base import KeyBlock
from .call import Finish, ScoreNumbers


@dataclass(slots=True, eq=False)
class LaunchArrays:
    """The arrays of a call of ``CudaKernel.accumulate``, or of one of its launches."""

    queries: Any
    blocks: Sequence[KeyBlock]
    state: BlockStatistics | None
    finish: Finish | None
    numbers: ScoreNumbers | None = None
    pairs: Any | None = None  # a bias for each pair, (batch, heads, rows, all keys)
    mask: Any | None = None  # booleans, likewise

    def launches(self) -> Iterator[LaunchArrays]:
        """Yield all arrays, or those of each batch entry by itself.

        ``pack_call`` makes every shared key head a batch entry of the launch. Therefore one stride must lead from each
        key head to the next, also from the last of a batch entry to the first of the next.
        """
        together = (
            len(self.queries) == 1
            or self.blocks[0].keys.shape[1] in (1, self.queries.shape[1])
            or all(map(_evenly_strided, self._arrays()))
        )
        if together:
            yield self
        else:
            yield from map(self._entry, range(len(self.queries)))

    def _arrays(self) -> Iterator[Any]:
        yield self.queries
        for block in self.blocks:
            yield from (block.keys, block.values)
        if self.state is not None:
            yield from (self.state.acc, self.state.m)
        if self.finish is not None:
            yield from (array for array in (self.finish.out, self.finish.lse) if array is not None)
        if self.numbers is not None:
            yield self.numbers.heads
        yield from (array for array in (self.pairs, self.mask) if array is not None)

    def _entry(self, batch: int) -> LaunchArrays:
        """Return the arrays of one batch entry."""
        part, state, finish = slice(batch, batch + 1), self.state, self.finish
        return LaunchArrays(
            self.queries[part],
            [KeyBlock(block.start, block.keys[part], block.values[part]) for block in self.blocks],
            None if state is None else BlockStatistics(state.acc[part], state.m[part], state.l[part]),
            None if finish is None else Finish(finish.out[part], None if finish.lse is None else finish.lse[part]),
            None if self.numbers is None else replace(self.numbers, heads=self.numbers.heads[part]),
            *(None if array is None else array[part] for array in (self.pairs, self.mask)),
        )


def _evenly_strided(array: Any) -> bool:
    """Whether one stride leads from each head to the next across batch entries."""
    return len(array) == 1 or array.strides[0] == array.shape[1] * array.strides[1]
