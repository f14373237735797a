"""What is added to the scores of a panel: biases by distance, and those that an array has for each pair."""

from __future__ import annotations

import numpy as np

from ...system.compiled import inner
from .intrinsics import block_bias, block_key_bias, panel_rows
from .tiles import BLOCK_KEYS


@inner
def new_biases(scratch, distances, nearest, pairs):
    """Return the argument ``biases`` of ``add_biases``; see ``attend_group`` for the others."""
    return distances, nearest, pairs, np.empty(BLOCK_KEYS * panel_rows(scratch), scratch.dtype)


@inner
def add_biases(biases, scratch, first_row, first_key, count, scores_at, maxima_at):
    """Add the biases to the scores of a panel and ``count`` keys, and update the maxima of its rows."""
    distances, nearest, pairs, room = biases
    rows = panel_rows(scratch)
    if distances.size:
        _set_diagonals(room[: count + rows - 1], distances, first_key - first_row - nearest, count)
        last = room.ctypes.data + (count - 1) * room.itemsize
        block_bias(scratch, scores_at, count, last, -1, maxima_at)
    if pairs.size and pairs.shape[0] == 1:
        step = pairs.strides[1]
        block_key_bias(
            scratch, scores_at, count, pairs.ctypes.data + first_key * step, step // pairs.itemsize, maxima_at
        )
    elif pairs.size:
        _set_pairs(room[: count * rows].reshape((count, rows)), pairs, first_row, first_key)
        block_bias(scratch, scores_at, count, room.ctypes.data, rows, maxima_at)


@inner
def _set_diagonals(diagonals, distances, distance, count):
    """Set ``diagonals[count - 1 - key + row]`` to the bias of each pair: along a diagonal it is the same.

    ``distances`` has what each token adds before the table and after it, then the table. The first key of the block is
    ``distance`` tokens after the first row, counted from the first entry of the table.
    """
    last, farthest = distances.size - 3, distance + count - 1
    if farthest < 0:
        _set_line(diagonals, distances[2], distances[0], -farthest, 1)
        return
    if farthest - diagonals.size >= last:
        _set_line(diagonals, distances[2 + last], distances[1], farthest - last, -1)
        return
    for diagonal in range(diagonals.size):
        at = farthest - diagonal
        outside = distances[0] * max(-at, 0) + distances[1] * max(at - last, 0)
        diagonals[diagonal] = distances[2 + min(max(at, 0), last)] + outside


@inner
def _set_line(diagonals, end, slope, tokens, step):
    """Set ``diagonals`` where all are on one side of the table, the first ``tokens`` from its ``end``."""
    for diagonal in range(diagonals.size):
        diagonals[diagonal] = end + slope * (tokens + step * diagonal)


@inner
def _set_pairs(block, pairs, first_row, first_key):
    """Set ``block`` (keys, rows) to the biases of its pairs. Rows past the end are like the last.

    Each row is read as it is stored: the same column of several rows is often in the same set of the cache.
    """
    for lane in range(block.shape[1]):
        row = pairs[min(first_row + lane, pairs.shape[0] - 1), first_key : first_key + block.shape[0]]
        for key in range(row.size):
            block[key, lane] = row[key]
