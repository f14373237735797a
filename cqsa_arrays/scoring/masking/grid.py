"""The mask in which each cell of a grid sees a box around itself.

A *line* is the cells that differ only along the last axis. They are consecutive tokens, so each line of the box is an
interval of keys, and a layer of the mask.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from itertools import pairwise, product
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray

from ...system.caches import lazy_attribute
from ..ranges import Range
from ..recipes import attachments_of, keeps_labels
from .base import ANY, TABLE_ROW_BYTES, IntervalMask, Mask, Sizes, joined
from .grid_axes import Axis, Reach, count_pairs, simplified, visible_runs
from .intervals import layered, piecewise
from .patterns import Integers
from .tables import END, HIGH, LOW, MAX_TOKENS, START, Table

# The most bands of an outline. Each is a layer of the masks that are combined with it.
_MAX_BANDS = 128


@dataclass(frozen=True)  # no slots: lazy attributes live in the instance's dictionary
class GridWindow(Mask):
    """A cell of a grid of this ``shape`` sees the cells from ``before`` it to ``after`` it along every axis.

    Tokens are the cells in C order. Along an axis that ``wraps``, the first cell follows the last one. The mask of a
    part of the grid has ``origins``: the cells that are its query 0 and its key 0.
    """

    shape: tuple[int, ...]
    before: tuple[int, ...]
    after: tuple[int, ...]
    wraps: tuple[bool, ...]
    origins: tuple[int, int] | None = None
    kind: ClassVar[str] = "grid_window"

    @property
    def cells(self) -> int:
        return math.prod(self.shape)

    @property
    def first_query(self) -> int:
        return self.origins[0] if self.origins else 0

    @property
    def first_key(self) -> int:
        return self.origins[1] if self.origins else 0

    @property
    def sizes(self) -> Sizes:
        tokens = ANY if self.origins else Range(self.cells, self.cells + 1)
        return ANY, ANY, tokens, tokens

    @lazy_attribute
    def axes(self) -> tuple[Axis, ...]:
        """The fewest axes that show the same pairs. Lines run along the last of them."""
        return simplified(map(Axis.of, self.shape, self.before, self.after, self.wraps))

    @lazy_attribute
    def reaches(self) -> tuple[Reach, ...]:
        return tuple(axis.reach for axis in self.axes)

    @property
    def line_keys(self) -> int:
        """The width of the window along the last of its ``axes``."""
        return len(self.axes[-1].offsets)

    def blocks_of_cell(self, block_keys: int) -> int:
        """Estimate how many blocks of ``block_keys`` consecutive keys the window of one cell touches."""
        blocks = 1
        stride = 1
        for axis in reversed(self.axes):
            steps = len(axis.offsets) - 1
            # Each step along this axis repeats the blocks so far, unless the steps are so short that they share blocks.
            repeated_blocks = steps * blocks
            spanned_blocks = steps * stride // block_keys
            blocks += min(repeated_blocks, spanned_blocks)
            stride *= axis.length
        return blocks

    def resident_blocks(self, tile_rows: int, block_keys: int) -> int:
        """Return how many blocks of keys must stay resident so that tiles that slide through the grid load none twice.

        The least recently used block is evicted. A block is used once for each slice along the first axis that sees
        it, so it must outlast the tiles of a whole slice.
        """
        first_axis, *inner_axes = self.axes
        stride = 1
        within_slice = 0  # the most tokens between the first and the last key that a cell sees in one slice
        for axis in reversed(inner_axes):
            differences = axis.reach.differences
            within_slice += (differences[-1].stop - 1 - differences[0].start) * stride
            stride *= axis.length
        slice_tokens = stride
        across_slices = (len(first_axis.offsets) - 1) * slice_tokens
        until_reuse = max(within_slice, slice_tokens + within_slice // 2)
        tokens = tile_rows + across_slices + until_reuse
        ranges = 2 if first_axis.wraps else 1  # each may begin and end inside a block
        return tokens // block_keys + 2 * ranges

    @property
    def layers(self) -> tuple[GridLine, ...]:
        return self._lines

    @lazy_attribute
    def _lines(self) -> tuple[GridLine, ...]:
        whole = replace(self)  # a copy, because layers that refer to their mask would make a cycle
        offsets = [range(axis.offsets.start, axis.offsets.stop) for axis in self.axes[:-1]]
        return tuple(GridLine(whole, *line) for line in product(product(*offsets), self.reaches[-1].differences))

    def runs(self, rows: Range) -> tuple[Range, ...]:
        return self.runs_within(self.reaches, rows)

    def pairs(self, queries: Range, keys: Range) -> int:
        return count_pairs(self.reaches, queries.shifted(self.first_query), keys.shifted(self.first_key))

    def runs_within(self, reaches: Sequence[Reach], rows: Range) -> tuple[Range, ...]:
        """Return ``runs`` for a part of the window."""
        runs = visible_runs(reaches, rows.shifted(self.first_query))
        return joined(run.shifted(-self.first_key) & ANY for run in runs) if self.first_key else runs

    def bounds_at(self, lines: Sequence[GridLine], rows: Integers) -> Integers:
        """Return the ``bounds`` of some layers at these ``rows``, (2, layers, rows)."""
        *leading_axes, last_axis = self.axes
        cells = rows + self.first_query
        rest, along_line = np.divmod(cells, last_axis.length)
        exists = np.broadcast_to((cells >= 0) & (cells < self.cells), (len(lines), len(rows)))
        line_starts = np.full(exists.shape, -self.first_key)
        stride = last_axis.length
        for number, axis in reversed(list(enumerate(leading_axes))):
            rest, coordinates = np.divmod(rest, axis.length)
            neighbours = coordinates + np.array([[line.offsets[number]] for line in lines])
            exists = exists & (axis.wraps | (neighbours >= 0) & (neighbours < axis.length))
            line_starts += neighbours % axis.length * stride
            stride *= axis.length
        differences = np.array([[[line.differences.start], [line.differences.stop]] for line in lines])
        low, high = line_starts + (along_line + differences.swapaxes(0, 1)).clip(0, last_axis.length)
        exists = exists & (low < high)
        return np.stack([np.where(exists, low, END), np.where(exists, high, -END)])

    def shows(self, queries: Integers, keys: Integers) -> NDArray[np.bool_]:
        """Return which pairs are visible, for arrays of tokens in the grid that broadcast against each other."""
        shown = np.ones(np.broadcast_shapes(queries.shape, keys.shape), bool)
        queries = queries + self.first_query
        keys = keys + self.first_key
        for length, differences in reversed(self.reaches):
            queries, query = np.divmod(queries, length)
            keys, key = np.divmod(keys, length)
            narrow = np.min_scalar_type(-2 * length - 1)  # short integers are compared faster
            query = query.astype(narrow)
            key = key.astype(narrow)
            shown &= key >= query + differences[0].start
            shown &= key < query + differences[-1].stop
            for before, after in pairwise(differences):
                shown &= (key < query + before.stop) | (key >= query + after.start)
        return shown

    def tables(self, rows: Range) -> Table:
        """Return a table for each layer, (layers, 5, pieces), that holds for these ``rows``; see ``tables``."""
        length = self.axes[-1].length
        line_starts = np.arange(rows.start - (rows.start + self.first_query) % length, rows.stop, length)
        starts = (line_starts[:, None] + self._corners).ravel()
        starts = np.append(rows.start, starts[(starts > rows.start) & (starts < rows.stop)])
        bounds = self.bounds_at(self.layers, starts)
        # A bound moves with the rows unless it stays at an end of the line.
        differences = np.array([[line.differences.start, line.differences.stop] for line in self.layers])
        unclipped = (starts + self.first_query) % length + differences.T[..., None]
        slopes = (unclipped >= 0) & (unclipped < length) & (bounds[0] < bounds[1])
        tables = np.empty((len(self.layers), 5, len(starts)), np.int64)
        tables[:, START] = starts
        for (at, slope), bound, is_sloped in zip((LOW, HIGH), bounds, slopes, strict=True):
            tables[:, at] = bound - is_sloped * starts
            tables[:, slope] = is_sloped
        return tables

    @lazy_attribute
    def _corners(self) -> Integers:
        """The coordinates in a line at which pieces begin: where a bound meets an end of the line, or leaves one."""
        length, all_differences = self.reaches[-1]
        corners = {0}
        for differences in all_differences:
            corners |= {-differences.start, 1 - differences.stop, length - differences.start, length - differences.stop}
        return np.array(sorted(corner for corner in corners if 0 <= corner < length))

    def rows_of_tables(self, size_bytes: int) -> int:
        # The rows of one line of the grid need only a piece for each corner, in each layer.
        line_bytes = TABLE_ROW_BYTES * len(self._corners) * len(self.layers)
        line_rows = self.axes[-1].length
        return max(1, size_bytes * line_rows // line_bytes)

    @lazy_attribute
    def outline(self) -> Mask:
        """Bands that hold all pairs, and which can be combined with other intervals. They ignore the edges."""
        bands = [Range(0, 1)]  # the visible differences of tokens in the axes so far
        stride = 1
        for length, all_differences in reversed(self.reaches):
            if len(bands) * sum(map(len, all_differences)) <= _MAX_BANDS:
                steps = [step for differences in all_differences for step in range(differences.start, differences.stop)]
                bands = list(joined(band.shifted(step * stride) for step in steps for band in bands))
            else:  # too many: fill the gaps between them
                ends = [
                    (differences.start * stride, (differences.stop - 1) * stride) for differences in all_differences
                ]
                bands = list(joined(Range(first + bands[0].start, last + bands[-1].stop) for first, last in ends))
            stride *= length
        bands = [band.shifted(self.first_query - self.first_key) for band in bands]
        return layered(piecewise(np.array([(-END, band.start, 1, band.stop, 1)]).T, self.sizes[2:]) for band in bands)

    def shifted(self, rows: int) -> GridWindow:
        return replace(self, origins=(self.first_query + rows, self.first_key))

    @keeps_labels()
    def transposed(self) -> GridWindow:
        origins = (self.first_key, self.first_query) if self.origins else None
        return replace(self, before=self.after, after=self.before, origins=origins)

    def __getstate__(self) -> dict[str, Any]:
        return self._field_values() | attachments_of(self)  # without the lazy attributes

    def _field_values(self) -> dict[str, Any]:
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def __str__(self) -> str:
        window = " x ".join(str(before + after + 1) for before, after in zip(self.before, self.after, strict=True))
        text = f"window of {window} in a grid of {' x '.join(map(str, self.shape))}"
        wrapped = [str(number) for number, wraps in enumerate(self.wraps) if wraps]
        if wrapped:
            text += f", wrapped along {'axis' if len(wrapped) == 1 else 'axes'} {', '.join(wrapped)}"
        return text

    def to_dict(self) -> dict[str, Any]:
        stored = {name: list(value) for name, value in self._field_values().items() if value is not None}
        return {"kind": self.kind, **stored}

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        def is_list(name: str, kind: type, length: int, least: int = 0) -> bool:
            values = stored.get(name)
            if not isinstance(values, list) or len(values) != length:
                return False
            return all(type(value) is kind for value in values) and least <= min(values) <= max(values) <= MAX_TOKENS

        rank = len(stored["shape"]) if isinstance(stored.get("shape"), list) else 0
        is_valid = (
            rank > 0
            and stored.keys() - {"origins"} == {"shape", "before", "after", "wraps"}
            and is_list("shape", int, rank, least=1)
            and is_list("before", int, rank)
            and is_list("after", int, rank)
            and is_list("wraps", bool, rank)
            and ("origins" not in stored or is_list("origins", int, 2, least=-MAX_TOKENS))
            and math.prod(stored["shape"]) < MAX_TOKENS
        )
        if not is_valid:
            raise ValueError(f"not a mask of kind {cls.kind!r}: {str(stored)[:200]}")
        values: dict[str, Any] = {name: tuple(value) for name, value in stored.items()}
        return cls(**values)


@dataclass(frozen=True)  # no slots: lazy attributes live in the instance's dictionary
class GridLine(IntervalMask):
    """A layer of a ``grid``: the keys at ``offsets`` along its leading axes, and at ``differences`` along its last."""

    grid: GridWindow
    offsets: tuple[int, ...]
    differences: Range

    @lazy_attribute
    def _reaches(self) -> tuple[Reach, ...]:
        *leading_axes, last_axis = self.grid.axes
        narrowed = (
            replace(axis, offsets=Range(offset, offset + 1))
            for axis, offset in zip(leading_axes, self.offsets, strict=True)
        )
        return *(axis.reach for axis in narrowed), Reach(last_axis.length, (self.differences,))

    def bounds(self, rows: Range) -> Integers:
        return self.grid.bounds_at([self], np.arange(rows.start, rows.stop))[:, 0]

    def runs(self, rows: Range) -> tuple[Range, ...]:
        return self.grid.runs_within(self._reaches, rows)

    def pairs(self, queries: Range, keys: Range) -> int:
        return count_pairs(self._reaches, queries.shifted(self.grid.first_query), keys.shifted(self.grid.first_key))

    def shifted(self, rows: int) -> GridLine:
        return replace(self, grid=self.grid.shifted(rows))
