"""The groups of heads of a plan."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, overload

from ..scoring.attention import Attention
from ..scoring.masking.base import Mask
from ..scoring.ranges import Range
from ..system.arithmetic import ceil_div

# The axes along which inputs are cut into blocks. In attention, and in most names here, rows are queries and columns
# are keys. An input that is WHOLE is not cut.
ROWS = "rows"
COLUMNS = "columns"
WHOLE = "whole"


def distinct_heads(heads: Range, repeats: int) -> Range:
    """Return the heads of an array that ``heads`` use, if each serves ``repeats`` consecutive ones.

    >>> distinct_heads(Range(3, 9), 4)
    Range(start=0, stop=3)
    """
    return Range(heads.start // repeats, ceil_div(heads.stop, repeats))


@dataclass(frozen=True, slots=True)
class Group:
    """Heads that go through the cover together: query heads, and the key heads that they use.

    ``index`` is the position of the group in the plan. With ``all_heads``, blocks have all heads of their input.
    """

    batch: Range
    query_heads: Range
    key_heads: Range
    index: int = field(default=0, compare=False)
    all_heads: bool = False

    def heads_of(self, along: str | None) -> Range:
        """Return the heads of an input ``along`` that axis."""
        return self.query_heads if along == ROWS else self.key_heads

    def block_of(
        self, along: str | None, tokens: Range, shape: tuple[int, ...], head_repeats: int = 1
    ) -> tuple[Range, Range, Range]:
        """Return the batch entries, heads and tokens of a block of an input ``along`` that axis, of this ``shape``.

        An axis of length 1 is broadcast. Each head of the input serves ``head_repeats`` of the group.
        """
        if along == WHOLE:
            return Range(0, shape[0]), Range(0, shape[1]), Range(0, shape[2])
        heads = distinct_heads(self.heads_of(along), head_repeats)
        batch, heads, tokens = (
            Range(0, 1) if length == 1 else wanted & Range(0, length)
            for length, wanted in zip(shape, (self.batch, heads, tokens), strict=False)
        )
        if self.all_heads:
            heads = Range(0, shape[1])
        return batch, heads, tokens

    def part_of(self, array: Any, along: str, head_repeats: int = 1) -> Any:
        """Return the group's batch entries and heads of a complete ``array`` that lies ``along`` that axis."""
        batch, heads, _ = self.block_of(along, Range(0, 0), array.shape, head_repeats)
        return array[batch.slice, heads.slice]

    def share(self, attention: Attention) -> Attention:
        """Return the attention of the group's heads. Their masks differ only if the kernel takes several."""
        return attention.among(self.batch, self.query_heads)

    def by_mask(self, mask: Mask) -> Iterator[Group]:
        """Yield the largest subgroups in which all heads have the same ``mask``."""
        queries, keys = self.query_heads, self.key_heads
        for batch in self.batch.split(1 if mask.by_batch else len(self.batch)):
            for heads in queries.split(1 if mask.by_head else len(queries)):
                first = (heads.start - queries.start) * len(keys) // len(queries)
                stop = ceil_div((heads.stop - queries.start) * len(keys), len(queries))
                yield replace(
                    self, batch=batch, query_heads=heads, key_heads=Range(keys.start + first, keys.start + stop)
                )

    def rows_index(self, tokens: Range) -> tuple[slice, slice, slice]:
        """Return the index of its rows of ``tokens`` in a whole output."""
        return self.batch.slice, self.query_heads.slice, tokens.slice

    def rows_shape(self, tokens: Range) -> tuple[int, int, int]:
        """Return the shape of its rows of ``tokens``: (batch, query heads, rows)."""
        return len(self.batch), len(self.query_heads), len(tokens)


@dataclass(frozen=True, slots=True)
class Groups(Sequence[Group]):
    """``batch`` x ``heads`` query heads, cut into groups of at most ``batches`` x ``together``, in the order they run.

    Each key head is used by ``heads_per_key`` query heads, or each head of rows sums ``heads_per_row`` heads of
    columns. Groups are computed from their index, never listed: there may be millions.
    """

    batch: int
    batches: int
    heads: int
    together: int
    heads_per_key: int = 1
    heads_per_row: int = 1
    all_heads: bool = False

    def __len__(self) -> int:
        return ceil_div(self.batch, self.batches) * self._groups_per_batch

    @property
    def _groups_per_batch(self) -> int:
        return ceil_div(self.heads, self.together)

    @overload
    def __getitem__(self, index: int) -> Group: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Group]: ...
    def __getitem__(self, index: int | slice) -> Group | Sequence[Group]:
        if isinstance(index, slice):
            return tuple(map(self.__getitem__, range(*index.indices(len(self)))))
        if not 0 <= index < len(self):
            raise IndexError(index)
        batch_index, head_index = divmod(index, self._groups_per_batch)
        first_entry = batch_index * self.batches
        batch = Range(first_entry, min(first_entry + self.batches, self.batch))
        first_head = head_index * self.together
        queries = Range(first_head, min(first_head + self.together, self.heads))
        start = queries.start // self.heads_per_key
        stop = ceil_div(queries.stop, self.heads_per_key)
        keys = Range(start * self.heads_per_row, stop * self.heads_per_row)
        return Group(batch=batch, query_heads=queries, key_heads=keys, index=index, all_heads=self.all_heads)
