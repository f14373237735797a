"""Padding, causal masks and windows that differ between batch entries, as arrays.

A decoder makes such a mask in every step. A call reads only the arrays, so it runs no Python for each entry.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from ...system.caches import lazy_attribute
from ..ranges import Range
from ..recipes import attachments_of
from . import joined_tables, tables
from .base import ANY, IntervalMask, Mask, Sizes
from .head_masks import HeadMasks, first_occurrences
from .intervals import PiecewiseMask, piecewise
from .tables import END, MAX_TOKENS, NOTHING, SLICE_PIECES, Table

# The finite numbers of ``Limits`` are smaller than this, so that no sum of them comes near ``END``.
MAX_LIMIT = 1 << 56
# The bounds of a row that sees no key.
_NO_KEYS = np.array([END, -END], np.int64)[:, None, None]


@dataclass(frozen=True, slots=True, eq=False)
class Limits:
    """Row r sees key j if ``low <= j - r < high``, ``j < keys`` and ``r < queries``.

    Each field has a number for each batch entry, or is None if it limits nothing. An array of length 1 is broadcast.
    """

    low: NDArray[np.int64] | None = None
    high: NDArray[np.int64] | None = None
    keys: NDArray[np.int64] | None = None
    queries: NDArray[np.int64] | None = None

    def __and__(self, other: Limits) -> Limits:
        return Limits(
            _tighter(np.maximum, self.low, other.low),
            _tighter(np.minimum, self.high, other.high),
            _tighter(np.minimum, self.keys, other.keys),
            _tighter(np.minimum, self.queries, other.queries),
        )

    def moved(self, offsets: NDArray[np.int64]) -> Limits:
        """Return these limits with both diagonals moved by ``offsets`` keys."""
        low, high = (None if diagonal is None else diagonal + offsets for diagonal in (self.low, self.high))
        return Limits(low, high, self.keys, self.queries)

    def among(self, batch: Range) -> Limits:
        """Return the limits of some batch entries."""
        fields = self.low, self.high, self.keys, self.queries
        return Limits(*(field if field is None or len(field) == 1 else field[batch.slice] for field in fields))

    def bounds(self, entries: int, rows: Range) -> NDArray[np.int64]:
        """Return the first key of each row, and the one after its last: (2, entries, rows)."""
        tokens = np.arange(rows.start, rows.stop)
        bounds = np.empty((2, entries, len(tokens)), np.int64)
        bounds[0] = -END if self.low is None else self.low[:, None] + tokens
        bounds[1] = END if self.keys is None else self.keys[:, None]
        if self.high is not None:
            np.minimum(bounds[1], self.high[:, None] + tokens, out=bounds[1])
        if self.queries is not None:
            np.copyto(bounds, _NO_KEYS, where=tokens >= self.queries[:, None])
        if self.low is not None and self.high is not None:
            np.copyto(bounds, _NO_KEYS, where=(self.low >= self.high)[:, None])
        return bounds

    def transposed(self) -> Limits:
        """Return the limits by which key j sees the rows that see it."""
        low, high = (None if diagonal is None else 1 - diagonal for diagonal in (self.high, self.low))
        return Limits(low, high, self.queries, self.keys)


def _tighter(choose: np.ufunc, one: NDArray[np.int64] | None, other: NDArray[np.int64] | None) -> Any:
    if one is None:
        return other
    return one if other is None else choose(one, other)


def limits_of(mask: Mask) -> Limits | None:
    """Return the limits of a mask, or None if it has another form or huge numbers."""
    if isinstance(mask, EntryBands):
        return mask.limits
    if not isinstance(mask, PiecewiseMask) or mask.table.shape[1] > 2:
        return None
    (_, low, low_slope, high, high_slope), *later = mask.table.T.tolist()
    if not (low_slope or low == -END) or any(tuple(piece[1:]) != NOTHING for piece in later):
        return None
    numbers = (
        low if low_slope else None,
        high if high_slope else None,
        None if high_slope or high == END else high,
        later[0][tables.START] if later else None,
    )
    if any(number is not None and abs(number) >= MAX_LIMIT for number in numbers):
        return None
    return Limits(*(None if number is None else np.array([number]) for number in numbers))


@dataclass(frozen=True, slots=True)
class EntryCall:
    """The call that makes the mask of a batch entry. A tuple or a mask among the ``arguments`` differs by entry."""

    function: Callable[..., Mask]
    arguments: tuple[Any, ...]

    def arguments_of(self, entry: int) -> tuple[Any, ...]:
        return tuple(_of_entry(argument, entry) for argument in self.arguments)

    def first_equal(self, batch: int) -> NDArray[np.int64]:
        """Return for each entry of the ``batch`` the first one with the same arguments."""
        columns: list[Iterable[Hashable]] = [repeat(None, batch)]
        for argument in self.arguments:
            if isinstance(argument, tuple):
                columns.append(argument)
            elif isinstance(argument, HeadMasks) and argument.by_batch:
                columns.append(argument.first_equal().tolist())
        return first_occurrences(zip(*columns, strict=True))

    def among(self, batch: Range) -> EntryCall:
        return EntryCall(self.function, tuple(_among_entries(argument, batch) for argument in self.arguments))


def _among_entries(argument: Any, batch: Range) -> Any:
    if isinstance(argument, Mask):
        return argument.among(batch, Range(0, 1))
    return argument[batch.slice] if isinstance(argument, tuple) else argument


def _of_entry(argument: Any, entry: int) -> Any:
    if isinstance(argument, Mask):
        return argument.of(entry, 0)
    return argument[entry] if isinstance(argument, tuple) else argument


class EntryTables(HeadMasks):
    """The masks of several batch entries, whose tables lie in one array.

    ``call`` makes the mask of an entry when it is needed, for example for a record. This object equals the
    ``HeadMasks`` of all of them, and is pickled as that.
    """

    def __init__(self, sizes: Sizes, call: EntryCall) -> None:
        self.call = call
        vars(self)["sizes"] = sizes

    @property
    @abstractmethod
    def joined_tables(self) -> tuple[Table, NDArray[np.int64]]:
        """The tables of all entries side by side, and the number of pieces of each table."""

    @property
    def layer_counts(self) -> NDArray[np.int64]:
        """The number of tables of each entry. A subclass whose entries have several also overrides ``layers``."""
        return np.ones(self.shape[0], np.int64)

    @property
    @abstractmethod
    def digest(self) -> bytes:
        """A value that equal masks of this class share, and most others do not."""

    @property
    def shape(self) -> tuple[int, int]:
        return self.sizes[0].start, 1

    @lazy_attribute
    def masks(self) -> tuple[tuple[Mask, ...], ...]:
        firsts = self.first_equal().tolist()
        distinct = {entry: (self.of(entry, 0),) for entry in set(firsts)}
        return tuple(distinct[entry] for entry in firsts)

    def first_equal(self) -> NDArray[np.int64]:
        return self.call.first_equal(self.shape[0])

    def of(self, batch: int, head: int) -> Mask:
        if "masks" in vars(self):
            return self.masks[batch][0]
        return self.call.function(*self.call.arguments_of(batch))

    @lazy_attribute
    def layers(self) -> tuple[IntervalMask, ...]:
        _, _, queries, keys = self.sizes
        return (piecewise(tables.envelope_of_pieces(*self._pieces, Range(0, queries.stop)), (queries, keys)),)

    def total_work(self, queries: Range, keys: Range) -> int:
        pieces, ends = self._pieces
        if self.shape[0] * len(queries) * len(keys) >= 1 << 62:  # the sum may overflow int64
            pieces = pieces.astype(object)
        slices = Range(0, len(ends)).split(SLICE_PIECES)
        return sum(tables.pairs_of_pieces(pieces[:, some.slice], ends[some.slice], queries, keys) for some in slices)

    @lazy_attribute
    def _pieces(self) -> tuple[Table, Table]:
        """The pieces of all entries, and the row at which each ends."""
        pieces, _ = self.joined_tables
        return pieces, joined_tables.ends(pieces)

    @lazy_attribute
    def _hash(self) -> int:
        return super().__hash__()

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, HeadMasks) or self.shape != other.shape:
            return False
        if type(other) is type(self):  # caches compare the masks of different steps
            if self.call == other.call:
                return True
            if self.digest != other.digest:
                return False
        return self.masks == other.masks

    def __copy__(self) -> Self:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))
        return twin

    def __reduce__(self) -> tuple[Any, ...]:
        attached = attachments_of(self)
        if "_factors" in vars(self):
            attached["_factors"] = vars(self)["_factors"]
        return HeadMasks, (self.masks,), attached


class EntryBands(EntryTables):
    """The masks of several batch entries, given by their ``limits``."""

    def __init__(self, limits: Limits, sizes: Sizes, call: EntryCall) -> None:
        super().__init__(sizes, call)
        self.limits = limits

    @property
    def digest(self) -> bytes:
        """The number of keys that the first row of each entry sees."""
        first, stop = self.bounds(Range(0, 1)).clip(0, MAX_TOKENS)
        return np.maximum(stop - first, 0).tobytes()

    @property
    def key_counts(self) -> list[int]:
        """The number of keys of each entry, if nothing else limits it; otherwise empty."""
        limits = self.limits
        if limits.keys is None or not (limits.low is limits.high is limits.queries is None):
            return []
        return limits.keys.tolist() * (self.shape[0] // len(limits.keys))

    def part(self, batch: Range, heads: Range) -> Mask:
        if len(batch) == 1:
            return self.of(batch.start, 0)
        sizes = Range(len(batch), len(batch) + 1), *self.sizes[1:]
        return EntryBands(self.limits.among(batch), sizes, self.call.among(batch))

    @property
    def may_be_causal(self) -> bool:
        """Whether only upper diagonals limit the entries."""
        limits = self.limits
        return limits.low is None and limits.keys is None and limits.queries is None

    @lazy_attribute
    def has_only_diagonals(self) -> bool:
        """Whether each entry is a causal mask or a window."""
        if self.limits.keys is not None or self.limits.queries is not None:
            return False
        low, high, _, _ = self.numbers
        return self.sizes[2:] == (ANY, ANY) and bool((low < high).all())

    def bounds(self, rows: Range) -> NDArray[np.int64]:
        """Return the first key of each row, and the one after its last: (2, entries, rows)."""
        return self.limits.bounds(self.shape[0], rows)

    @lazy_attribute
    def joined_tables(self) -> tuple[Table, NDArray[np.int64]]:
        low, high, keys, queries = self.numbers
        queries = np.where(low < high, np.minimum(queries, MAX_TOKENS), -END)
        # The row from which on the padding ends the keys, and not the diagonal.
        crossing = np.full_like(queries, -END) if self.limits.high is None else np.minimum(keys - high, queries)
        # An entry has up to three pieces: up to the diagonal, up to the padding, and without keys.
        low_slope = self.limits.low is not None
        pieces = np.empty((5, len(low), 3), np.int64)
        for number, piece in enumerate(
            [(-END, low, low_slope, high, 1), (crossing, low, low_slope, keys, 0), (queries, *NOTHING)]
        ):
            for field, values in enumerate(piece):
                pieces[field, :, number] = values
        has_rows = np.stack([crossing > -END, queries > crossing, queries < MAX_TOKENS], axis=1)
        return pieces[:, has_rows], has_rows.sum(axis=1)

    @lazy_attribute
    def numbers(self) -> NDArray[np.int64]:
        """The fields of ``limits`` as (4, entries), with ``END`` or ``-END`` for those that limit nothing."""
        limits = self.limits
        numbers = np.empty((4, self.shape[0]), np.int64)
        numbers[0] = -END if limits.low is None else limits.low
        for row, stops in enumerate((limits.high, limits.keys, limits.queries), 1):
            numbers[row] = END if stops is None else stops
        return numbers
