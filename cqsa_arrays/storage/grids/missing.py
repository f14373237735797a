"""Which cells of a grid are missing."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from .geometry import EDGES, PatchGeometry

logger = logging.getLogger("cqsa_arrays")

# The bits of this many cells are unpacked at a time.
UNPACKED_CELLS = 1 << 16
CHANNELS_ADVICE = (
    "To keep them, make all axes part of the grid: pass patches(array, {arguments}, fill={fill!r}) as q and k, and"
    " patches(array, 1) as v, or --patch {sizes} without --grid-axes to the command"
)
# The bits of this many cells of a box are looked up at a time. Each takes a few indices of 8 bytes.
INDEXED_CELLS = 1 << 12
# Yields all cells of a grid in consecutive ranges, each with flags for its NaN, (cells, channels).
GapBlocks = Callable[[], Iterator[tuple[Range, np.ndarray]]]


def _used_channels(gap_blocks: GapBlocks, channel_count: int) -> np.ndarray:
    """Return which channels have a value in some cell. If no channel has one, all count as used.

    >>> gaps = np.array([[False, False, True], [False, True, True]])
    >>> _used_channels(lambda: iter([(Range(0, 2), gaps)]), 3).tolist()
    [True, True, False]
    """
    all_channels = np.ones(channel_count, bool)
    if channel_count == 1:  # it counts either way, so nothing is read
        return all_channels
    has_value = np.zeros(channel_count, bool)
    for _, gaps in gap_blocks():
        has_value |= ~gaps.all(axis=0)
        if has_value.all():  # usually after the first block
            break
    return has_value if has_value.any() else all_channels


class MissingCells:
    """A bit for each cell of the grid of ``geometry``, which ``find`` sets if it is missing. ``count`` counts them.

    A cell is missing if any of its channels is. Channels that are missing in every cell do not count: if each cell is a
    map of the ocean, these are the points on land.
    """

    def __init__(self, geometry: PatchGeometry) -> None:
        self._geometry = geometry
        self.cell_count = geometry.cell_count
        self.size_bytes = ceil_div(self.cell_count, 8)
        self.count = 0
        self._bits = np.empty(0, np.uint8)
        self._lock = threading.Lock()

    def find(self, gap_blocks: GapBlocks) -> None:
        """Read all cells, unless that is done. Warns if missing cells have values in some of their channels."""
        with self._lock:
            if self._bits.size:
                return
            is_used = _used_channels(gap_blocks, math.prod(self._geometry.channels))
            bits = np.zeros(self.size_bytes, np.uint8)
            count = 0
            valid_count = 0
            for cells, gaps in gap_blocks():
                is_missing = gaps[:, 0] if len(is_used) == 1 else np.logical_or.reduce(gaps[:, is_used], axis=1)
                first_byte, first_bit = divmod(cells.start, 8)
                packed = np.packbits(np.concatenate([np.zeros(first_bit, bool), is_missing]))
                bits[first_byte : first_byte + len(packed)] |= packed
                count += int(np.count_nonzero(is_missing))
                valid_count += gaps.size - int(np.count_nonzero(gaps))
            self.count = count
            self._bits = bits
        kept_count = (self.cell_count - count) * int(np.count_nonzero(is_used))
        if kept_count < valid_count:
            _warn_of_lost_values(valid_count - kept_count, valid_count, self._geometry)

    def within(self, cells: Range) -> np.ndarray:
        """Return which of these consecutive ``cells`` are missing."""
        first_byte, first_bit = divmod(cells.start, 8)
        flags = np.unpackbits(self._bits[first_byte : ceil_div(cells.stop, 8)])
        return flags[first_bit : first_bit + len(cells)].view(bool)

    def at(self, cells: np.ndarray) -> np.ndarray:
        """Return which of the ``cells`` with these flat indices are missing."""
        shifts = 7 - cells % 8  # np.packbits puts the first cell into the highest bit
        bits = (self._bits[cells // 8] >> shifts) & 1
        return bits == 1

    def in_box(self, key: Sequence[slice]) -> np.ndarray:
        """Return which cells of a box are missing. ``key`` begins with a slice for each axis of the grid."""
        grid = self._geometry.grid
        box = key[: len(grid)]
        shape = tuple(axis.stop - axis.start for axis in box)
        corner = np.ravel_multi_index([axis.start for axis in box], grid)
        is_missing = np.empty(math.prod(shape), bool)
        for part in Range(0, is_missing.size).split(INDEXED_CELLS):
            offsets = np.unravel_index(np.arange(part.start, part.stop), shape)
            is_missing[part.slice] = self.at(corner + np.ravel_multi_index(offsets, grid))
        return is_missing.reshape(shape)


def _warn_of_lost_values(lost_count: int, valid_count: int, geometry: PatchGeometry) -> None:
    """Warn of the values in missing cells, and name the patches of the same array that have no channels."""
    sizes = [1] * len(geometry.array_shape)
    edges = [EDGES[0]] * len(geometry.array_shape)
    for axis, size, edge in zip(geometry.axes, geometry.sizes, geometry.edges, strict=True):
        sizes[axis] = size
        edges[axis] = edge
    arguments = str(tuple(sizes))
    if set(edges) != {EDGES[0]}:
        arguments += f", edges={tuple(edges)}"
    if geometry.dtype is not None:
        arguments += f", dtype={geometry.dtype!r}"
    axis_word = "axis" if len(geometry.channel_axes) == 1 else "axes"
    advice = CHANNELS_ADVICE.format(arguments=arguments, fill=geometry.fill, sizes=",".join(map(str, sizes)))
    logger.warning(
        "with a fill, %.3g %% of the valid values are lost (%d of %d), because a cell is missing if any of its channels"
        " is. %s. Give the grid window the radius 0 along the %s %s",
        100 * lost_count / valid_count, lost_count, valid_count, advice, axis_word,
        " and ".join(map(str, geometry.channel_axes)),
    )  # fmt: skip
