"""Fills tiles of a mask on the GPU, for kernels that read them as boolean arrays. The host reads nothing back.

The host sends only what describes a tile: the edges of its intervals, and the parts of tables that it can reach.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

import cupy
import numpy as np

from ...scoring.expressions.tree import Node, Table
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import MAX_ARRAYS, intervals_of
from ...scoring.masking.edges import edges_of
from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div, round_up
from ..selection import live_tiles
from . import recording
from .bounds import Bounds
from .cubin import load
from .mask_code import mask_code, tree_within_intervals
from .mask_tiling import (
    ALIGNMENT_BYTES,
    ROW_GROUP,
    ROW_UNIT,
    MaskTiling,
    has_row_groups,
    mask_grid,
    needs_whole_table,
    values_of,
)

# ``struct Fill`` of fill_mask.cu.
FILL = np.dtype(
    [(name, "u8") for name in ("shown", "bounds", "mask_rows", "group_starts", "edges", "operands")]
    + [("arrays", "u8", MAX_ARRAYS), ("first_row", "i8"), ("first_key", "i8")]
    + [(name, "u4") for name in ("rows", "keys", "groups", "batches", "heads", "edge_batches", "edge_heads", "padding")]
)
_NO_GROUPS = np.empty(0, np.int64)


class FilledTile(NamedTuple):
    """A tile on the device, as ``pack_call`` takes it. The host arrays ``copied`` must live until it has been filled.

    ``shown`` is (batch, heads, groups of rows, keys from ``first_key`` on).
    ``mask_rows`` is the address of the group of each row, or 0 if each row is a group.
    """

    shown: Any
    first_key: int
    mask_rows: int
    seen: Bounds
    copied: object


class _Record(NamedTuple):
    """The words of an operand. If it has ``data`` on the host, the place of their copy comes first."""

    data: np.ndarray | None
    words: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Tile:
    """A rectangle of pairs, with what the device needs to fill it. ``offsets`` divide the scratch; see ``_tile``."""

    rows: Range
    keys: Range
    edges: np.ndarray
    group_starts: np.ndarray
    records: list[_Record]
    offsets: list[int]


class MaskScratch:
    """The device memory for one tile at a time, which streams take in turn."""

    def __init__(self, memory: Any, tiling: MaskTiling) -> None:
        assert memory.size >= tiling.size_bytes, "the plan has counted these tiles"
        self.memory = memory
        self.tiling = tiling
        self._last_stream: Any = None

    def take(self) -> None:
        """Make the current stream wait until the previous one has finished with the memory."""
        stream = cupy.cuda.get_current_stream()
        if self._last_stream is not None and self._last_stream.ptr != stream.ptr:
            finished = cupy.cuda.Event(disable_timing=True)
            finished.record(self._last_stream)
            stream.wait_event(finished)
        self._last_stream = stream


class MaskFiller:
    """Fills the tiles of ``mask`` for a launch of ``batch`` entries and ``heads`` heads, on the current stream.

    ``arrays`` are the mask's boolean arrays (batch, heads, rows, keys). They begin at the tokens ``origin``.
    """

    def __init__(
        self, scratch: MaskScratch, mask: Mask, batch: int, heads: int, arrays: Sequence[Any], origin: tuple[int, int]
    ) -> None:
        node = tree_within_intervals(mask)
        shapes = [array.shape for array in arrays]
        self._scratch = scratch
        self._intervals = intervals_of(mask)
        self._arrays = arrays
        self._origin = origin
        self._launch_grid = batch, heads
        self._grid = mask_grid(mask, shapes, batch, heads)
        self._edge_grid = mask_grid(self._intervals, (), batch, heads)
        self._has_row_groups = has_row_groups(node, shapes)
        self._code = mask_code(node)
        self._variant = self._code.variant
        self._function = load(self._variant, cupy.cuda.runtime.getDevice()).function
        self._resident: dict[int, np.ndarray] = {}  # the data of the previous tile's records, by address
        scratch.take()

    def strips(self, rows: Range, columns: Sequence[Range]) -> Iterator[list[Tile]]:
        """Divide ``rows`` into strips, and yield for each the tiles of ``columns`` that its intervals reach.

        If there are none, a strip gets a tile of one hidden key, because its rows need a result too.
        """
        tiling = self._scratch.tiling
        for strip in rows.split(tiling.rows):
            yield from self._fitting_strips(strip, columns, tiling.keys)

    def _fitting_strips(self, rows: Range, columns: Sequence[Range], width: int) -> Iterator[list[Tile]]:
        """Halve ``rows``, and if that is not enough the ``width`` of the tiles, until every tile fits the scratch."""
        tiles = [self._tile(rows, keys) for keys in self._live_keys(rows, columns, width)]
        if all(tile.offsets[-1] <= self._scratch.tiling.size_bytes for tile in tiles):
            yield tiles
            return
        widest = max(len(tile.keys) for tile in tiles)
        if len(rows) > ROW_UNIT:
            height = round_up(ceil_div(len(rows), 2), ROW_UNIT)
        elif len(rows) > ROW_GROUP:
            height = round_up(ceil_div(len(rows), 2), ROW_GROUP)
        elif len(rows) > widest:
            height = ceil_div(len(rows), 2)
        else:
            assert widest > 1, "the scratch has room for a single pair"
            height = len(rows)
            width = ceil_div(widest, 2)
        for strip in rows.split(height):
            yield from self._fitting_strips(strip, columns, width)

    def _live_keys(self, rows: Range, columns: Sequence[Range], width: int) -> list[Range]:
        """Return the keys of each tile. Tiles begin at fixed keys, so the sums of a row do not depend on its strip."""
        first = min(block.start for block in columns)
        stop = max(block.stop for block in columns)
        tiles = []
        for tile, live in live_tiles(Range(first, stop), self._intervals.runs(rows), width):
            if any(len(block & live) for block in columns):
                parts = [block & tile for block in columns if len(block & tile)]
                tiles.append(Range(min(part.start for part in parts), max(part.stop for part in parts)))
        return tiles or [Range(first, first + 1)]

    def _tile(self, rows: Range, keys: Range) -> Tile:
        batch, heads = self._grid
        edge_batch, edge_heads = self._edge_grid
        edges, group_starts = edges_of(self._intervals, Range(0, edge_batch), Range(0, edge_heads), rows)
        if not self._has_row_groups or len(group_starts) > len(rows):
            group_starts = _NO_GROUPS
        groups = len(group_starts) - 1 if len(group_starts) else len(rows)
        axes = {"batch": Range(0, batch), "head": Range(0, heads), "query": rows, "key": keys}
        records = [self._record(operand, axes) for operand in self._code.operands]
        # Whole tables must have the same place in every tile, so the parts whose size varies most come last.
        sizes = [
            8 * self._code.words,
            *(record.data.nbytes for record in records if record.data is not None),
            edges.nbytes,
            group_starts.nbytes,
            4 * len(rows) if len(group_starts) else 0,  # ``mask_rows``
            2 * 8 * edge_batch * edge_heads * len(rows),  # ``bounds``
            batch * heads * groups * round_up(len(keys), ALIGNMENT_BYTES),  # ``shown``
        ]
        offsets = list(accumulate((round_up(size, ALIGNMENT_BYTES) for size in sizes), initial=0))
        return Tile(rows, keys, edges, group_starts, records, offsets)

    def _record(self, operand: Any, axes: Mapping[str, Range]) -> _Record:
        """Return the record of an operand for the pairs of these ``axes``; see ``Pair`` in fill_mask.cu."""
        match operand:
            case ("table", index, table):
                entries = _entries_read(table, index, axes)
                data = table.numbers if len(entries) == len(table) else table.numbers[entries.slice]
                return _Record(data, (entries.start, entries.stop - 1))
            case ("within", mask, row, _, batch, head):
                rows, batch, heads = (values_of(index, axes) for index in (row, batch, head))
                return _Record(edges_of(mask, batch, heads, rows).words, (batch.start, heads.start, len(heads)))
            case ("array", number):
                array = self._arrays[number]
                strides = np.where(np.array(array.shape) > 1, array.strides, 0).tolist()
                first_row, first_key = self._origin
                return _Record(None, (-first_row * strides[2] - first_key * strides[3], *strides))
        return _Record(None, (int(operand),))

    def fill(self, tile: Tile) -> FilledTile:
        """Queue the work that fills ``tile``. It overwrites the previous tile."""
        memory = self._scratch.memory
        starts = [memory.data.ptr + offset for offset in tile.offsets[:-1]]
        operands, *data, edges, group_starts, mask_rows, bounds, shown = starts
        operand_words = self._send_records(tile.records, operands, data)
        _copy(edges, tile.edges)
        _copy(group_starts, tile.group_starts)

        rows = len(tile.rows)
        keys = len(tile.keys)
        groups = len(tile.group_starts) - 1
        if not len(tile.group_starts):
            groups = rows
            mask_rows = group_starts = 0
        arrays = [array.data.ptr for array in self._arrays] + [0] * (MAX_ARRAYS - len(self._arrays))
        addresses = shown, bounds, mask_rows, group_starts, edges, operands, arrays
        counts = rows, keys, groups, *self._grid, *self._edge_grid
        argument = np.array([(*addresses, tile.rows.start, tile.keys.start, *counts, 0)], FILL)
        bounds_like = np.broadcast_to(np.int64(0), (2, *self._edge_grid, rows))  # only the device has their values
        shown_bytes = memory[tile.offsets[-2] : tile.offsets[-1]]
        threads = shown_bytes.size // ALIGNMENT_BYTES + bounds_like[0].size
        recording.launch(self._function, ceil_div(threads, self._variant.threads), self._variant.threads, [argument])

        padded = shown_bytes.reshape(*self._grid, groups, -1)
        for_all_heads = cupy.broadcast_to(padded[..., :keys], (*self._launch_grid, groups, keys))
        seen = Bounds(bounds_like, address=bounds)
        return FilledTile(for_all_heads, tile.keys.start, mask_rows, seen, copied=(tile, operand_words))

    def _send_records(self, records: Sequence[_Record], operands: int, data_addresses: Sequence[int]) -> np.ndarray:
        """Copy ``records`` to the address ``operands``, and their data unless they are there. Return their words."""
        addresses = iter(data_addresses)
        resident = {}
        words: list[int] = []
        for record in records:
            if record.data is not None:
                address = next(addresses)
                if self._resident.get(address) is not record.data:
                    _copy(address, record.data)
                resident[address] = record.data
                words.append((address - operands) // 8)
            words += record.words
        self._resident = resident
        operand_words = np.array(words, np.int64)
        _copy(operands, operand_words)
        return operand_words


def _entries_read(table: Table, index: Node, axes: Mapping[str, Range]) -> Range:
    """Return the entries of ``table`` that ``index`` can reach. Indices beyond the ends read the nearest entry."""
    if needs_whole_table(index, axes):
        return Range(0, len(table))
    values = values_of(index, axes)
    first, last = (min(max(value, 0), len(table) - 1) for value in (values.start, values.stop - 1))
    return Range(first, last + 1)


def _copy(address: int, source: np.ndarray) -> None:
    """Start to copy a contiguous host array to the device, on the current stream."""
    if source.size:
        recording.upload(address, source)
