"""Masks that differ between batch entries or heads."""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import zip_longest
from operator import and_
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray

from ...system.caches import lazy_attribute, plan_cache
from ...system.json_text import Repeats, plain
from ..ranges import Range
from . import tables
from .base import ANY, IntervalMask, Mask, Sizes
from .intervals import Causal, Layers, PiecewiseMask, piecewise


@dataclass(frozen=True)  # no slots: lazy attributes live in the instance's dictionary
class HeadMasks(Mask):
    """A mask for each batch entry and head, ``masks[batch][head]``. An axis of length 1 is broadcast."""

    masks: tuple[tuple[Mask, ...], ...]
    kind: ClassVar[str] = "heads"
    shares_launches: ClassVar[bool] = True

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of batch entries and of heads that have their own masks."""
        return len(self.masks), len(self.masks[0])

    @property
    def by_batch(self) -> bool:  # type: ignore[override]
        return self.shape[0] > 1

    @property
    def by_head(self) -> bool:  # type: ignore[override]
        return self.shape[1] > 1

    @lazy_attribute
    def sizes(self) -> Sizes:
        entries, heads = self.shape
        batch_sizes = Range(entries, entries + 1) if self.by_batch else ANY
        head_sizes = Range(heads, heads + 1) if self.by_head else ANY
        _, _, query_sizes, key_sizes = zip(*{mask.sizes for row in self.masks for mask in row}, strict=True)
        return batch_sizes, head_sizes, reduce(and_, query_sizes), reduce(and_, key_sizes)

    @lazy_attribute
    def layers(self) -> tuple[IntervalMask, ...]:
        """Layer i is an envelope that holds layer i of every mask."""
        distinct_layers = dict.fromkeys(mask.layers for row in self.masks for mask in row)
        _, _, queries, keys = self.sizes
        envelopes = []
        for layers in zip_longest(*distinct_layers):
            parts = [layer.table for layer in layers if isinstance(layer, PiecewiseMask)]
            envelopes.append(piecewise(tables.envelope(parts, Range(0, queries.stop)), (queries, keys)))
        return tuple(envelopes)

    @lazy_attribute
    def with_causal(self) -> Mask:
        """``self & Causal()``, cached: it takes longer than a small call, and each layer of a model needs it."""
        return copy.copy(self) & Causal()  # the result may refer to its operands, which would make a cycle

    def of(self, batch: int, head: int) -> Mask:
        return self.masks[batch if self.by_batch else 0][head if self.by_head else 0]

    def first_equal(self) -> NDArray[np.int64]:
        """Return for each batch entry the first one that is known to have the same masks."""
        return first_occurrences(self.masks)

    def among(self, batch: Range, heads: Range) -> Mask:
        return _among(self, batch if self.by_batch else Range(0, 1), heads if self.by_head else Range(0, 1))

    def part(self, batch: Range, heads: Range) -> Mask:
        """Return ``among``, without its cache. An axis that is broadcast has the range of its one mask."""
        return head_masks([row[heads.slice] for row in self.masks[batch.slice]])

    def total_work(self, queries: Range, keys: Range) -> int:
        """Return the sum of ``work`` over its masks."""
        return tables.pairs(self._tables, queries, keys)

    @lazy_attribute
    def _tables(self) -> list[tables.Table]:
        layers = (layer for row in self.masks for mask in row for layer in mask.layers)
        return [layer.table for layer in layers if isinstance(layer, PiecewiseMask)]

    def shifted(self, rows: int) -> Mask:
        return head_masks([[mask.shifted(rows) for mask in row] for row in self.masks])

    def __hash__(self) -> int:  # hash only two masks: planners hash often, and there may be many
        return hash((self.shape[0], self.of(0, 0), self.of(-1, -1)))

    def __str__(self) -> str:
        axes = [("batch entry", self.by_batch), ("head", self.by_head)]
        return f"masks of each {' and '.join(name for name, differs in axes if differs)}, the first: {self.of(0, 0)}"

    def to_dict(self) -> dict[str, Any]:
        return plain(self.json_record())

    def json_record(self) -> dict[str, Any]:
        def of_entry(entry: int) -> list[dict[str, Any]]:
            return [self.of(entry, head).json_record() for head in range(self.shape[1])]

        return {"kind": self.kind, "masks": Repeats(of_entry, self.first_equal())}

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        match stored:
            case {"masks": [[_, *_], *_] as rows} if len(stored) == 1:
                masks = tuple(tuple(map(Mask.from_dict, row)) for row in rows if isinstance(row, list))
                flat = [mask for row in masks for mask in row if isinstance(mask, (PiecewiseMask, Layers))]
                if {len(row) for row in masks} == {len(rows[0])} and len(flat) == len(rows) * len(rows[0]) > 1:
                    return cls(masks)
        raise ValueError(f"not a mask of kind {cls.kind!r}: {str(stored)[:200]}")


@plan_cache(maxsize=4)  # each step of a group calls this, and a new mask would compute its layers again
def _among(mask: HeadMasks, batch: Range, heads: Range) -> Mask:
    if (len(batch), len(heads)) == mask.shape:
        return mask
    return mask.part(batch, heads)


def first_occurrences(values: Iterable[Hashable]) -> NDArray[np.int64]:
    """Return for each value the index of the first one that equals it.

    >>> first_occurrences("abab")
    array([0, 1, 0, 1])
    """
    firsts: dict[Hashable, int] = {}
    return np.array([firsts.setdefault(value, index) for index, value in enumerate(values)], np.int64)


def head_masks(masks: Sequence[Sequence[Mask]]) -> Mask:
    """Return one mask from ``masks[batch][head]``. A single mask is returned as it is."""
    return masks[0][0] if len(masks) == len(masks[0]) == 1 else HeadMasks(tuple(map(tuple, masks)))
