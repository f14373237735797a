"""The built-in masks of one key interval per row, and of several."""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from ...system.caches import lazy_attribute
from ...system.json_text import Packed, plain
from ..ranges import Range
from ..recipes import pickles_attachments
from . import tables
from .band import Band, Line
from .base import ANY, FAR, IntervalMask, Mask, Sizes, joined
from .table_records import read_table
from .tables import END, Table

# A mask of several layers keeps at most this many of its counts and lists of runs, and only lists up to this length.
MAX_ANSWERS = 16
# A long table keeps the runs of each block of this many pieces.
BLOCK_PIECES = 2048
# Jobs and outputs pack a longer table. Each copy of its lists would take some 150 bytes for each piece.
MAX_LISTED_PIECES = 1 << 14
# The largest width and offset of a window, so that its bounds fit 64 bits at every row.
MAX_REACH = FAR // 4
_FIRST, _LAST = Line(-FAR), Line(FAR)


class PiecewiseMask(IntervalMask):
    """A mask whose bounds are straight lines, or piecewise so. ``BandMask`` and ``Pieces``, below, implement it."""

    @property
    @abstractmethod
    def table(self) -> Table:
        """Its pieces; see ``tables``."""

    @property
    def layers(self) -> tuple[PiecewiseMask, ...]:
        return (self,)

    def shifted(self, rows: int) -> PiecewiseMask:
        return piecewise(tables.shifted(self.table, rows), (ANY, self.sizes[3]))


class BandMask(Band, PiecewiseMask):
    """A mask between two straight lines."""

    @lazy_attribute
    def table(self) -> Table:
        low, high = self.low, self.high
        low_at = min(max(low.at, -END), END)
        high_at = min(max(high.at, -END), END)
        table = np.array([[-END, low_at, low.slope, high_at, high.slope]], np.int64).T
        return table if low_at < high_at else tables.simplified(table)


@pickles_attachments
@dataclass(frozen=True, slots=True)
class Full(BandMask):
    """Every query sees every key."""

    kind: ClassVar[str] = "full"
    low: ClassVar[Line] = _FIRST
    high: ClassVar[Line] = _LAST

    def shifted(self, rows: int) -> PiecewiseMask:
        return self

    def __str__(self) -> str:
        return "full"


@pickles_attachments
@dataclass(frozen=True, slots=True)
class Causal(BandMask):
    """Query i sees the keys ``j <= i + offset``.

    Offset 0 aligns the diagonal to the top left corner; ``offset = Nk - Nq`` aligns it to the bottom right one, as a
    decoder that continues a sequence needs it.
    """

    offset: int = 0
    kind: ClassVar[str] = "causal"
    low: ClassVar[Line] = _FIRST

    @property
    def high(self) -> Line:
        return Line(self.offset + 1, 1)

    def shifted(self, rows: int) -> PiecewiseMask:
        return Causal(self.offset + rows)

    def __str__(self) -> str:
        return f"causal, offset {self.offset}"


@pickles_attachments
@dataclass(frozen=True, slots=True)
class Window(BandMask):
    """Query i sees the keys from ``i + offset - left`` to ``i + offset + right``; None leaves that side open."""

    left: int | None
    right: int | None
    offset: int = 0
    kind: ClassVar[str] = "window"

    @property
    def low(self) -> Line:
        return _FIRST if self.left is None else Line(self.offset - self.left, 1)

    @property
    def high(self) -> Line:
        return _LAST if self.right is None else Line(self.offset + self.right + 1, 1)

    def shifted(self, rows: int) -> PiecewiseMask:
        return Window(self.left, self.right, self.offset + rows)

    def __str__(self) -> str:
        before, after = ("all" if keys is None else keys for keys in (self.left, self.right))
        return f"window of {before} keys before and {after} keys after, offset {self.offset}"

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        widths = [stored[side] for side in ("left", "right") if stored.get(side) is not None]
        are_integers = all(type(x) is int and abs(x) <= MAX_REACH for x in (*widths, stored.get("offset")))
        if stored.keys() != {"left", "right", "offset"} or not are_integers or min(widths, default=0) < 0:
            raise ValueError(f"not a mask of kind {cls.kind!r}: {stored!r}")
        return cls(**stored)


class _BlockRuns(NamedTuple):
    """The ``runs`` of the rows from each of the ``borders`` to the next."""

    borders: list[int]
    runs: list[tuple[Range, ...]]


@pickles_attachments
@dataclass(frozen=True, eq=False, slots=True)
class Pieces(PiecewiseMask):
    """A mask that is given by its table; ``tokens`` are the numbers of queries and keys that it can be used for.

    It takes 40 bytes per piece. Counting the pairs of some rows takes time in proportion to their pieces.
    """

    table: Table
    tokens: tuple[Range, Range] = (ANY, ANY)
    kind: ClassVar[str] = "pieces"

    def __post_init__(self) -> None:
        self.table.setflags(write=False)

    @property
    def sizes(self) -> Sizes:
        return ANY, ANY, *self.tokens

    def bounds(self, rows: Range) -> NDArray[np.int64]:
        return tables.bounds(self.table, rows)

    def runs(self, rows: Range) -> tuple[Range, ...]:
        layers = (self.table,)
        if self.table.shape[1] <= 2 * BLOCK_PIECES:
            return tables.runs(layers, rows)
        borders, block_runs = self._runs_of_blocks
        first = bisect_left(borders, rows.start)
        last = bisect_right(borders, rows.stop) - 1
        if first >= last:
            return tables.runs(layers, rows)
        before = tables.runs(layers, Range(rows.start, borders[first]))
        after = tables.runs(layers, Range(borders[last], rows.stop))
        return joined(chain(before, *block_runs[first:last], after))

    @lazy_attribute
    def _runs_of_blocks(self) -> _BlockRuns:
        """The planner asks for the runs of many long ranges of rows. Without blocks if one has many runs."""
        borders = self.table[tables.START, 1::BLOCK_PIECES].tolist()
        block_runs = []
        for start, stop in pairwise(borders):
            block_runs.append(tables.runs((self.table,), Range(start, stop)))
            if len(block_runs[-1]) > MAX_ANSWERS:
                return _BlockRuns([], [])
        return _BlockRuns(borders, block_runs)

    def pairs(self, queries: Range, keys: Range) -> int:
        return tables.pairs((self.table,), queries, keys)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Pieces) and self.tokens == other.tokens and np.array_equal(self.table, other.table)

    def __hash__(self) -> int:
        sample = self.table[:, :: 1 + self.table.shape[1] // 64]
        return hash((self.tokens, self.table.shape, sample.tobytes()))

    def __str__(self) -> str:
        return f"intervals of keys, {self.table.shape[1]} pieces"

    def to_dict(self) -> dict[str, Any]:
        return plain(self.json_record())

    def json_record(self) -> dict[str, Any]:
        tokens = [[size.start, size.stop] for size in self.tokens]
        table = self.table if self.table.shape[1] <= MAX_LISTED_PIECES else self._packed_table
        return {"kind": self.kind, "tokens": tokens, "table": table}

    @lazy_attribute
    def _packed_table(self) -> Packed:
        """Kept, so that a job compresses its table once."""
        return Packed(self.table)

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        match stored:
            case {"tokens": [[int(), int()], [int(), int()]] as tokens, "table": stored_table}:
                sizes = (Range(*tokens[0]), Range(*tokens[1]))
                table = read_table(stored_table)
                if len(stored) == 2 and all(0 <= s.start < s.stop <= ANY.stop for s in sizes) and table is not None:
                    return cls(table, sizes)
        raise ValueError(f"not a mask of kind {cls.kind!r}: {str(stored)[:200]}")


def piecewise(table: Table, tokens: tuple[Range, ...] = (ANY, ANY)) -> PiecewiseMask:
    """Return the mask of a table, for these numbers of queries and keys.

    The result is ``Full``, ``Causal`` or a ``Window`` if one of them shows the same pairs and fits the same sizes.
    """
    queries, keys = tokens
    if table.shape[1] > 1 or tokens != (ANY, ANY):
        return Pieces(table, (queries, keys))
    _, low, low_slope, high, high_slope = table[:, 0].tolist()
    has_fixed_low = not low_slope and low != -END
    has_fixed_high = not high_slope and high != END
    if has_fixed_low or has_fixed_high:
        return Pieces(table)
    if not low_slope:
        return Causal(high - 1) if high_slope else Full()
    if not high_slope:
        return Window(max(-low, 0), None, max(low, 0))
    offset = min(max(low, 0), high - 1)
    return Window(offset - low, high - 1 - offset, offset)


@dataclass(frozen=True)  # no slots: lazy attributes live in the instance's dictionary
class Layers(Mask):
    """The pairs that any of ``layers`` shows; no two of them show the same pair."""

    layers: tuple[PiecewiseMask, ...] = ()
    kind: ClassVar[str] = "layers"

    @property
    def sizes(self) -> Sizes:
        return self.layers[0].sizes

    @lazy_attribute
    def tables(self) -> tuple[Table, ...]:
        """The tables of the layers: one operation on all of them is faster than one on each."""
        return tuple(layer.table for layer in self.layers)

    @lazy_attribute
    def _answers(self) -> dict[Hashable, Any]:
        return {}

    def _answer[T](self, function: Callable[..., T], *ranges: Range) -> T:
        """Return ``function(tables, *ranges)``. Recent results are kept: each run of a plan asks for the same ones."""
        cache_key = function, *ranges
        answer = self._answers.get(cache_key)  # one look-up, because another thread may clear the cache
        if answer is None:
            answer = function(self.tables, *ranges)
            if len(self._answers) >= MAX_ANSWERS:
                self._answers.clear()
            is_long = isinstance(answer, tuple) and len(answer) > MAX_ANSWERS
            if not is_long:  # no plan counts this memory
                self._answers[cache_key] = answer
        return answer

    def runs(self, rows: Range) -> tuple[Range, ...]:
        return self._answer(tables.runs, rows)

    def pairs(self, queries: Range, keys: Range) -> int:
        return self._answer(tables.pairs, queries, keys)

    def shifted(self, rows: int) -> Mask:
        return layered(layer.shifted(rows) for layer in self.layers)

    def __str__(self) -> str:
        return f"up to {len(self.layers)} intervals of keys per row"

    def to_dict(self) -> dict[str, Any]:
        return plain(self.json_record())

    def json_record(self) -> dict[str, Any]:
        return {"kind": self.kind, "layers": [layer.json_record() for layer in self.layers]}

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        layers = stored.get("layers")
        if stored.keys() == {"layers"} and isinstance(layers, list) and layers:
            masks = tuple(mask for mask in map(Mask.from_dict, layers) if isinstance(mask, PiecewiseMask))
            if len(masks) == len(layers) and len({mask.sizes for mask in masks}) == 1:
                return cls(masks)
        raise ValueError(f"not a mask of kind {cls.kind!r}: {str(stored)[:200]}")


def layered(layers: Iterable[PiecewiseMask]) -> Mask:
    """Return the mask of the pairs that any of ``layers`` shows. No two of them show the same pair."""
    all_layers = tuple(layers)
    if len(all_layers) == 1:
        return all_layers[0]
    kept = tuple(layer for layer in all_layers if _shows_keys(layer))
    if not kept:  # one empty layer stands for the empty mask
        kept = all_layers[:1]
    return kept[0] if len(kept) == 1 else Layers(kept)


def _shows_keys(layer: PiecewiseMask) -> bool:
    return tables.shows_keys(layer.table) if isinstance(layer, Pieces) else bool(layer.runs(ANY))
