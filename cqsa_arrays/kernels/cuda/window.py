"""Which windows in a grid the kernel window.cu walks, its variants, and its second argument."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from ...scoring.attention import Attention
from ...scoring.masking.diagonals import ALL_BANDS, KeyFlags
from ...scoring.masking.grid import GridWindow
from ...scoring.masking.grid_axes import Axis
from ...scoring.masking.intervals import Full
from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from .call import STRIDES, counted_from_key_0
from .score import hook_of
from .variant import WINDOW, Variant

# The kernels round differently, so these limits must not follow from the rates of a GPU.
# The longest rows. Longer ones are faster in tiles, whose rows share each key that is loaded.
MAX_DIM = 160
# With this many keys in each line, a window fills the tiles of the other kernels.
TILE_LINE_KEYS = 128
# Tiles also win if the products of one line of the window have this many terms, over all walks of a thread. At this
# limit, ``gpu_rates`` estimates that a walk takes up to twice as long.
MAX_LINE_TERMS = 10_000
# The room in ``struct Window``.
MAX_AXES = 6
MAX_BANDS = 8
MAX_FLAGS = 8
# The kernel holds this much of a vector in registers.
SLICE_BYTES = 128
_FLOAT32_SLICE = SLICE_BYTES // 4
# UNIT of plain.cuh, which suffices for all keys of a launch.
_MAX_UNIT_BITS = 36
_WARPS = 4
_SINGLE_CELL = Axis(1, Range(0, 1), wraps=False)

_AXIS = np.dtype([(name, "i8") for name in ("length", "stride", "low", "high", "wraps")])
_BAND = np.dtype([("low", "i8"), ("high", "i8")])
_FLAGS = np.dtype([("bytes", "u8"), ("strides", STRIDES), ("keys", "i8"), ("is_inverted", "i8")])
WINDOW_RECORD = np.dtype(
    [("axes", _AXIS, MAX_AXES), ("bands", _BAND, MAX_BANDS), ("flags", _FLAGS, MAX_FLAGS)]
    + [(name, "i8") for name in ("band_count", "flag_count", "first_query", "first_key", "unit_bits")]
)


class WalkedWindow(NamedTuple):
    """A mask as the kernel takes it.

    A pair in the window of ``grid`` is visible if its key minus its query lies in one of the ``bands``, and all
    ``flags`` show it.
    """

    grid: GridWindow
    bands: tuple[Range, ...] = ALL_BANDS
    flags: tuple[KeyFlags, ...] = ()

    @property
    def cells(self) -> int:
        """The most keys that a row walks."""
        return math.prod(len(axis.offsets) for axis in self.grid.axes)

    def obstacle(self, head_dim: int, value_dim: int) -> str:
        """Say why the tiled kernels compute this window, for rows of these lengths; "" if window.cu does."""
        if max(head_dim, value_dim) > MAX_DIM:
            return f"its rows have more than {MAX_DIM} elements"
        if self.grid.line_keys >= TILE_LINE_KEYS:
            return f"it fills the tiles of the other kernels, being at least {TILE_LINE_KEYS} cells wide"
        walks = max(1, ceil_div(value_dim, _FLOAT32_SLICE))
        if self.grid.line_keys * head_dim * walks > MAX_LINE_TERMS:
            return f"tiles are faster for such long rows under a window that is {self.grid.line_keys} cells wide"
        if len(self.grid.axes) > MAX_AXES:
            return f"it has more than {MAX_AXES} axes"
        if len(self.bands) > MAX_BANDS or len(self.flags) > MAX_FLAGS:
            return f"it is joined with more than {MAX_BANDS} bands or {MAX_FLAGS} arrays"
        return ""


def window_variant(dtype: str, head_dim: int, value_dim: int, attention: Attention, pairs: str | None) -> Variant:
    """Return the kernel for the score of ``attention`` and a bias array of dtype ``pairs``. It serves all windows."""
    hook = hook_of(replace(attention, mask=Full()), pairs)
    return Variant(
        WINDOW, dtype, head_dim, value_dim, block_rows=32 * _WARPS, block_keys=1, warps=_WARPS, shared_bytes=0,
        hook=hook,
    )  # fmt: skip


def pack_window(window: WalkedWindow, masks: Sequence[Any], first_key: int = 0) -> np.ndarray:
    """Return the kernel's second argument, an array of one ``WINDOW_RECORD``.

    ``masks`` are the device arrays (batch, heads, rows, keys) to which the flags refer. Their keys are contiguous, and
    begin at ``first_key``. Axes of length 1 are broadcast.
    """
    argument = np.zeros(1, WINDOW_RECORD)
    record = argument[0]
    grid = window.grid
    padding = (_SINGLE_CELL,) * (MAX_AXES - len(grid.axes))  # the kernel always walks MAX_AXES axes
    stride = grid.cells
    for number, axis in enumerate(padding + grid.axes):
        stride //= axis.length
        record["axes"][number] = axis.length, stride, axis.offsets.start, axis.offsets.stop, axis.wraps
    for number, band in enumerate(window.bands):
        record["bands"][number] = band.start, band.stop
    for number, flags in enumerate(window.flags):
        array = masks[flags.number]
        strides = tuple(array.strides[axis] if array.shape[axis] > 1 else 0 for axis in range(3))
        address, keys = counted_from_key_0(array, first_key)
        record["flags"][number] = address, strides, keys, flags.is_inverted
    record["band_count"] = len(window.bands)
    record["flag_count"] = len(window.flags)
    record["first_query"] = grid.first_query
    record["first_key"] = grid.first_key
    # A weight is less than 4 units. No smaller unit is taken, because tiny values would underflow in its products.
    record["unit_bits"] = min(window.cells.bit_length() + 2, _MAX_UNIT_BITS)
    return argument
