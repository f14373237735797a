"""The interface of masks: which keys a query sees, as intervals of keys.

A mask is a function of the row, never an array over all rows. Covers ask it for the keys that a range of rows sees, the
planner for the number of pairs, kernels for the bounds of the rows of a launch. No code depends on the kind of a mask,
so that a new one only needs a subclass.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, fields
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from ...system.errors import ArgumentError, BudgetError
from ...system.untraced import untraced
from ..ranges import Range
from ..recipes import Rebuildable, keeps_labels
from .numpy_functions import ArrayFunction

# Beyond every row and key, and small enough that adding a row to it stays inside 64 bits.
FAR = 1 << 62
# Number of rows whose bounds are computed together.
_ROWS_AT_ONCE = 1 << 16
# A table that lists the bounds of each row has five 64-bit fields for each.
TABLE_ROW_BYTES = 5 * 8
# How many batch entries, heads, queries and keys a mask can be used for.
Sizes = tuple[Range, Range, Range, Range]
ANY = Range(0, 1 << 60)
AXES = ("batch entries", "heads", "queries", "keys")


@contextmanager
def building_mask() -> Iterator[None]:
    """Raise BudgetError if the system refuses the memory for the ranges of a mask, which no budget bounds."""
    try:
        yield
    except BudgetError:
        raise
    except MemoryError as error:
        raise BudgetError(
            "mask: this process has too little memory to describe it; each range of keys takes 40 bytes, and 200 while"
            " it is found. Use fewer segments or blocks, split the tokens into several calls, or allow more memory."
        ) from error


class Operators(NamedTuple):
    """The functions behind the operators of ``Mask``. They may return any kind of mask, so ``condition`` has them."""

    as_mask: Callable[[object], Mask]
    combined: Callable[[str, Mask, object], Mask]
    inverted: Callable[[Mask], Mask]
    transposed: Callable[[Mask], Mask]


def _operand_as_mask(operand: object, name: str) -> Mask:
    """Trace a function at once: the variables that it reads may have other values when a call rebuilds the mask."""
    return Mask.operators.as_mask(operand)


class Mask(Rebuildable, ABC):
    """A rule that says which keys each query sees, returned by `causal`, `window` and the other mask functions.

    ``a & b`` shows the pairs that both masks show, and ``a | b`` the pairs that at least one of them shows. Either side
    may be a boolean array. ``~a`` shows the pairs that ``a`` hides.
    """

    # The keys that a row sees are the union of its ``layers``, within which a ``Condition`` selects pairs. A subclass
    # is a frozen dataclass of integers with a ``kind``, its name in records. A mask that differs by batch entry or head
    # overrides ``of`` and ``among``.
    kind: ClassVar[str]
    kinds: ClassVar[dict[str, type[Mask]]] = {}
    operators: ClassVar[Operators]
    # Whether batch entries, or heads, have masks of their own. Code that computes then selects one with ``of`` or
    # ``among``. The planner uses the overall mask: it shows at least the pairs of each, in at least as many layers.
    by_batch: ClassVar[bool] = False
    by_head: ClassVar[bool] = False
    # Whether one launch on a GPU can have several of these masks.
    shares_launches: ClassVar[bool] = False
    # Array libraries then leave ``array & mask`` to the mask.
    __array_ufunc__ = None
    __array_priority__ = __pandas_priority__ = 10_000
    __array_function__ = ArrayFunction()

    def __init_subclass__(cls) -> None:
        if "kind" in vars(cls):
            Mask.kinds[cls.kind] = cls

    @property
    def sizes(self) -> Sizes:
        """How many batch entries, heads, queries and keys the mask can be used for."""
        return ANY, ANY, ANY, ANY

    @property
    @abstractmethod
    def layers(self) -> tuple[IntervalMask, ...]:
        """Masks of one key interval per row, computed one after the other. No two of them show the same pair."""

    def rows_of_tables(self, size_bytes: int) -> int:
        """Return the number of query rows whose tables of bounds fit in about ``size_bytes``.

        A mask without stored tables gets temporary ones, for this many rows at a time. By default, each row is a piece.
        """
        return size_bytes // TABLE_ROW_BYTES

    def of(self, batch: int, head: int) -> Mask:
        """Return the mask of one batch entry and head."""
        return self

    def among(self, batch: Range, heads: Range) -> Mask:
        """Return the mask of some batch entries and heads, which are then counted from 0."""
        assert self.count(len(batch), len(heads)) == 1, "only a mask that shares launches is asked for several"
        return self.of(batch.start, heads.start)

    def count(self, batches: int, heads: int) -> int:
        """Return the number of separate masks among this many batch entries and heads."""
        return (batches if self.by_batch else 1) * (heads if self.by_head else 1)

    @abstractmethod
    def shifted(self, rows: int) -> Mask:
        """Return the mask of the queries from row ``rows`` on, which are then counted from 0."""

    @keeps_labels()
    def transposed(self) -> Mask:
        """Return the mask in which key j sees the queries that see it."""
        return Mask.operators.transposed(self)

    @untraced
    @keeps_labels(snapshot=_operand_as_mask)
    @building_mask()
    def __and__(self, other: object) -> Mask:
        """Return the mask of the pairs that both show."""
        return Mask.operators.combined("and", self, other)

    @untraced
    @keeps_labels(snapshot=_operand_as_mask)
    @building_mask()
    def __or__(self, other: object) -> Mask:
        """Return the mask of the pairs that at least one of the two shows."""
        return Mask.operators.combined("or", self, other)

    @untraced
    def __rand__(self, other: object) -> Mask:
        return Mask.operators.as_mask(other) & self

    @untraced
    def __ror__(self, other: object) -> Mask:
        return Mask.operators.as_mask(other) | self

    @untraced
    @keeps_labels()
    @building_mask()
    def __invert__(self) -> Mask:
        """Return the mask of the pairs that this one hides."""
        return Mask.operators.inverted(self)

    def __bool__(self) -> bool:
        sentence = "a mask is neither true nor false, so `and`, `or`, `not`, `if` and `where` cannot take it"
        remedy = (
            "Combine masks with &, | and ~, and pass the result as mask. To test for one, write `mask is not None`."
        )
        raise ArgumentError("mask", "a mask as a truth value", "a boolean", remedy, sentence=sentence)

    def runs(self, rows: Range) -> tuple[Range, ...]:
        """Return sorted, disjoint ranges that hold all keys that any of ``rows`` sees."""
        return joined(run for layer in self.layers for run in layer.runs(rows))

    def runs_of_each(self, borders: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return ``runs`` of many ranges of rows, each from ``borders[0]`` to ``borders[1]``: (runs, 2, ranges).

        Ranges with fewer runs than others are padded with empty runs. A range without rows has only empty runs.
        """
        layers = self.layers
        if len(layers) == 1 and layers[0] is not self:  # a band computes all ranges at once
            return layers[0].runs_of_each(borders)
        runs = [self.runs(Range(*rows)) if rows[0] < rows[1] else () for rows in borders.T.tolist()]
        padded = np.zeros((max(map(len, runs), default=0), 2, len(runs)), np.int64)
        for number, runs_of_range in enumerate(runs):
            for run, slot in zip(runs_of_range, padded, strict=False):
                slot[:, number] = run.start, run.stop
        return padded

    def pairs(self, queries: Range, keys: Range) -> int:
        """Return the number of visible (row, key) pairs of the rectangle."""
        return sum(layer.pairs(queries, keys) for layer in self.layers)

    def work(self, queries: Range, keys: Range) -> int:
        """Return the area that kernels compute, in pairs: for time estimates, progress and the proof of a cover.

        The work of a rectangle is the sum over its parts, and 0 only if no pair is visible. A mask whose pairs take
        long to count may count whole tiles.
        """
        return self.pairs(queries, keys)

    def live(self, queries: Range, keys: Range) -> bool:
        """Whether a key of ``keys`` lies in the runs of ``queries``."""
        return any(len(run & keys) > 0 for run in self.runs(queries))

    def keys_of(self, row: int, key_tokens: int) -> tuple[Range, ...]:
        """Return the keys that ``row`` sees, of the first ``key_tokens``, as sorted, disjoint ranges."""
        bounds = (layer.bounds(Range(row, row + 1))[:, 0] for layer in self.layers)
        return joined(Range(*np.clip(each, 0, key_tokens).tolist()) for each in bounds)

    def to_dict(self) -> dict[str, Any]:
        """Return JSON-compatible values, which ``from_dict`` reads."""
        return {"kind": self.kind, **asdict(self)}  # type: ignore[call-overload]

    def json_record(self) -> dict[str, Any]:
        """Return ``to_dict`` as a record of ``system.json_text``, which takes little memory for a long mask."""
        return self.to_dict()

    @staticmethod
    def from_dict(stored: object) -> Mask:
        """Return the mask that ``to_dict`` described. Raises ValueError for anything else, and for unknown kinds."""
        if isinstance(stored, dict):
            kind = stored.get("kind")
            if isinstance(kind, str) and kind in Mask.kinds:
                return Mask.kinds[kind].from_fields({name: value for name, value in stored.items() if name != "kind"})
        raise ValueError(f"not a mask: {str(stored)[:200]}")

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        """Return the mask with these fields, which are not trusted. Raises ValueError if they are invalid."""
        names = {field.name for field in fields(cls)}  # type: ignore[arg-type]
        if stored.keys() != names or not all(type(x) is int and abs(x) <= FAR for x in stored.values()):
            raise ValueError(f"not a mask of kind {cls.kind!r}: {stored!r}")
        return cls(**stored)


class IntervalMask(Mask):
    """Row r sees the keys ``low(r) <= j < high(r)``, if there are any.

    A subclass implements ``bounds`` and ``runs``. It overrides ``pairs`` if a formula can count them.
    """

    @property
    def layers(self) -> tuple[IntervalMask, ...]:
        return (self,)

    @abstractmethod
    def bounds(self, rows: Range) -> NDArray[np.int64]:
        """Return ``low`` and ``high`` of each row, (2, rows)."""

    @abstractmethod
    def runs(self, rows: Range) -> tuple[Range, ...]:
        """See ``Mask.runs``."""

    def pairs(self, queries: Range, keys: Range) -> int:
        total = 0
        for rows in queries.split(_ROWS_AT_ONCE):
            low, high = np.clip(self.bounds(rows), keys.start, keys.stop)
            total += int(np.maximum(high - low, 0).sum())
        return total


def joined(ranges: Iterable[Range]) -> tuple[Range, ...]:
    """Return ``ranges`` sorted and without empty ones; ranges that touch or overlap are merged.

    >>> joined([Range(5, 9), Range(0, 3), Range(3, 4), Range(7, 7)])
    (Range(start=0, stop=4), Range(start=5, stop=9))
    """
    merged: list[Range] = []
    for run in sorted(tokens for tokens in ranges if tokens.start < tokens.stop):
        if merged and run.start <= merged[-1].stop:
            merged[-1] = Range(merged[-1].start, max(merged[-1].stop, run.stop))
        else:
            merged.append(run)
    return tuple(merged)


def common_sizes(one: Mask, other: Mask) -> Sizes:
    """Return the sizes that both masks can be used for. Raise ArgumentError if there are none."""
    for free, rest in ((one, other), (other, one)):
        if free.sizes == (ANY, ANY, ANY, ANY):  # a shortcut if one of the masks fits any arrays
            sizes = rest.sizes
            if all(sizes):
                return sizes
    batch, heads, queries, keys = (a & b for a, b in zip(one.sizes, other.sizes, strict=True))
    for name, common, a, b in zip(AXES, (batch, heads, queries, keys), one.sizes, other.sizes, strict=True):
        if not len(common):
            found = f"a mask for {numbers(a)} and one for {numbers(b)} {name}"
            sentence = f"the two masks are for different numbers of {name}: {numbers(a)} and {numbers(b)}"
            remedy = "Make both for the shapes of q and k."
            raise ArgumentError("mask", found, "masks for the same arrays", remedy, sentence=sentence)
    return batch, heads, queries, keys


def numbers(sizes: Range) -> str:
    """Return ``sizes`` in words.

    >>> numbers(Range(5, 6)), numbers(Range(5, 9)), numbers(Range(5, ANY.stop))
    ('5', '5 to 8', 'at least 5')
    """
    if sizes.stop >= ANY.stop:
        return f"at least {sizes.start}"
    return str(sizes.start) if len(sizes) == 1 else f"{sizes.start} to {sizes.stop - 1}"
