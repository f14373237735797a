"""What ``verify`` passes to the float64 reference of a reduction, and what that returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import NamedTuple

import numpy as np

from ..scoring.attention import Attention
from ..storage.sources.inputs import Inputs
from ..storage.sources.pair_arrays import PairArray
from ..system.caches import lazy_attribute


@dataclass(frozen=True, slots=True, eq=False)
class Expected:
    """The exact ``values`` of the ``rows`` (R,) of an output, (batch, heads, R, width), and what errors they may have.

    ``allowed`` (batch, heads, R) bounds the norm of the error that the arithmetic causes in a row. Rounding to the type
    of the output is allowed in addition. ``may_be_nan`` marks infinite values that become NaN in a kernel that rounds a
    tiny weight to 0.

    Three more arrays, (batch, heads, R), mark rows in which finite inputs may leave the range of the arithmetic. If a
    row ``may_overflow``, it may hold NaN and infinities. If it ``is_unbounded``, or its bound has overflowed too, it
    may hold any numbers or infinities. Such rows are undetermined where they would otherwise fail. A row that
    ``is_open`` lacks a term that overflow has removed, also in ``values``: it keeps its bound, but never passes.
    A row of indices that ``misorders_ties`` is wrong only in the order of keys with equal scores.
    """

    rows: np.ndarray
    values: np.ndarray
    allowed: np.ndarray
    may_be_nan: np.ndarray | None = field(default=None, kw_only=True)
    may_overflow: np.ndarray | None = field(default=None, kw_only=True)
    is_unbounded: np.ndarray | None = field(default=None, kw_only=True)
    is_open: np.ndarray | None = field(default=None, kw_only=True)
    misorders_ties: np.ndarray | None = field(default=None, kw_only=True)

    def reshaped(self, shape: tuple[int, ...]) -> Expected:
        """Return the same rows with another ``shape`` of the values."""

        def marks(array: np.ndarray | None, axes: int) -> np.ndarray | None:
            return None if array is None else array.reshape(shape[:axes])

        return Expected(
            self.rows,
            self.values.reshape(shape),
            self.allowed.reshape(shape[:3]),
            may_be_nan=marks(self.may_be_nan, 4),
            may_overflow=marks(self.may_overflow, 3),
            is_unbounded=marks(self.is_unbounded, 3),
            is_open=marks(self.is_open, 3),
            misorders_ties=marks(self.misorders_ties, 3),
        )


@dataclass(frozen=True, slots=True)
class HeadChoice:
    """The same heads in some ``batch`` entries: those that use the ``key_heads``, of ``key_head_count`` in all.

    >>> HeadChoice(batch=(0, 4), key_heads=(0, 2), key_head_count=3).heads(6)
    [0, 1, 4, 5]
    """

    batch: Sequence[int]
    key_heads: Sequence[int]
    key_head_count: int

    @classmethod
    def all(cls, batch_count: int) -> HeadChoice:
        """Return the choice of all heads of any array with that many batch entries."""
        return cls(range(batch_count), (0,), 1)

    @classmethod
    def of_query_heads(cls, batch: Sequence[int], heads: Sequence[int], head_count: int) -> HeadChoice:
        """Return the choice of single query ``heads``: each counts as if it had a key head of its own."""
        return cls(batch, heads, head_count)

    def heads(self, head_count: int) -> list[int]:
        """Return the chosen heads of an array that has ``head_count``."""
        size = head_count // self.key_head_count
        return [key_head * size + offset for key_head in self.key_heads for offset in range(size)]

    def shape(self, head_count: int) -> tuple[int, int]:
        """Return how many batch entries and heads it chooses of an array that has ``head_count``."""
        return len(self.batch), len(self.heads(head_count))


class SampledHead(NamedTuple):
    """A query ``head`` of a ``batch`` entry. ``place`` is its index in the expected arrays; ``number`` counts all."""

    batch: int
    head: int
    place: tuple[int, int]
    number: int


@dataclass(frozen=True, eq=False)  # no slots: lazy attributes live in the instance's dictionary
class Sample:
    """What a reference needs: the caller's ``inputs``, the ``outputs`` under test, and the ``attention`` of the call.

    ``rows(tokens)`` returns which of ``tokens`` rows to check. ``arithmetic`` is the narrowest type in which the device
    has multiplied. ``progress(share)`` reports how much is done, from 0 to 1. ``on_gpu`` says whether a GPU may have
    computed the outputs: its kernels have other limits. If there is a ``choice`` of heads, the expected arrays have
    only these. Only reductions that have keys get one.
    """

    inputs: Inputs
    outputs: Inputs
    attention: Attention
    rows: Callable[[int], np.ndarray]
    arithmetic: str
    progress: Callable[[float], None]
    on_gpu: bool = False
    choice: HeadChoice | None = None

    @property
    def heads(self) -> HeadChoice:
        """The batch entries and heads to check."""
        return self.choice or HeadChoice.all(self.inputs.q.shape[0])

    @lazy_attribute
    def head_shape(self) -> tuple[int, int]:
        """The numbers of batch entries and query heads to check."""
        return self.heads.shape(self.inputs.q.shape[1])

    def each_head(self) -> Iterator[SampledHead]:
        """Yield the query heads to check."""
        pairs = product(self.heads.batch, self.heads.heads(self.inputs.q.shape[1]))
        for number, (batch, head) in enumerate(pairs):
            yield SampledHead(batch, head, divmod(number, self.head_shape[1]), number)

    def report_head(self, head: SampledHead, share: float) -> None:
        """Report that a ``share`` of this head is done, and all heads before it."""
        batches, heads = self.head_shape
        self.progress((head.number + share) / (batches * heads))

    @lazy_attribute
    def masks(self) -> list[PairArray]:
        """The arrays of the mask."""
        return [PairArray(mask) for mask in self.inputs.masks]

    @lazy_attribute
    def bias(self) -> PairArray | None:
        """The array that is added to the scores."""
        return None if self.inputs.bias is None else PairArray(self.inputs.bias)
