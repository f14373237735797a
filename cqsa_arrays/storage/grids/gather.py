"""Copy the patches of a padded box to rows. NumPy's loops would be only as long as a patch is wide."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from ...system.lazy_loading import once
from ...system.limits import has_room_for_compiler
from .geometry import Shape

# NumPy copies fewer elements than these in the time that it takes to prepare the compiled loop.
MIN_ELEMENTS = 1 << 12
# The loops copy in moves of one of these sizes, for this many cells of a line at once.
MOVE_BYTES = (2, 4, 8, 16, 32)
CELLS_AT_ONCE = 8


def gather_patches(padded: np.ndarray, sizes: Shape, out: np.ndarray) -> None:
    """Write the patch of each inner cell of ``padded`` to a row of ``out``, which has the same dtype.

    ``padded`` is C-contiguous, with an axis for each of the ``sizes`` and a last one for the channels. Its margins are
    half a patch wide. The rows of ``out`` are contiguous.
    """
    rank = len(sizes)
    channels = padded.shape[-1]
    inner = tuple(length - size + 1 for length, size in zip(padded.shape, sizes, strict=False))
    cell_bytes = channels * out.itemsize
    run_bytes = sizes[-1] * cell_bytes  # these are adjacent both in the box and in a row
    move_bytes = 1 << (min(run_bytes, MOVE_BYTES[-1]).bit_length() - 1)
    loop = None
    if out.size >= MIN_ELEMENTS and math.prod(sizes) > 1 and inner[-1] >= CELLS_AT_ONCE:
        loop = load_gather_loops().get(move_bytes)
    if loop is None:
        windows = sliding_window_view(padded, sizes, tuple(range(rank)))
        out.reshape((*inner, *sizes, channels), copy=False)[...] = np.moveaxis(windows, rank, -1)
        return
    lines = _byte_offsets(inner[:-1], padded.strides)
    moves = _moves(_byte_offsets(sizes[:-1], padded.strides), run_bytes, move_bytes)
    loop(
        padded.ctypes.data, lines.ctypes.data, len(lines), inner[-1], cell_bytes, moves.ctypes.data, len(moves),
        out.ctypes.data, out.strides[0],
    )  # fmt: skip


def _moves(run_offsets: np.ndarray, run_bytes: int, move_bytes: int) -> np.ndarray:
    """Return the offsets of each move in a patch and in its row. The last move of a run overlaps the one before it."""
    within_run = np.minimum(np.arange(0, run_bytes, move_bytes), run_bytes - move_bytes)
    in_patch = np.add.outer(run_offsets, within_run)
    in_row = np.add.outer(np.arange(len(run_offsets)) * run_bytes, within_run)
    return np.stack([in_patch.ravel(), in_row.ravel()], axis=1).astype(np.int64)


def _byte_offsets(shape: Shape, strides: Shape) -> np.ndarray:
    """Return the offset of each index of ``shape``, in C order, in an array whose first axes have these strides."""
    offsets = np.zeros(1, np.int64)
    for length, stride in zip(shape, strides, strict=False):
        offsets = np.add.outer(offsets, np.arange(length) * stride).ravel()
    return offsets


@once
def load_gather_loops() -> dict[int, Callable[..., None]]:
    """Load the loops by the bytes of their moves; none if memory is tight. Calls do so before their budget counts."""
    if not has_room_for_compiler():
        return {}
    try:
        from .gather_loops import load_loops

        return load_loops(MOVE_BYTES, CELLS_AT_ONCE)
    except (ImportError, RuntimeError, MemoryError):  # as while the interpreter shuts down
        return {}
