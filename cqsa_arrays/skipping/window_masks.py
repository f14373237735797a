"""Narrows the intervals of a mask to a window around each row, with the reaches from ``window_pass.py``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..scoring.masking import tables
from ..scoring.masking.intervals import PiecewiseMask, piecewise
from ..scoring.masking.table_parts import distinct
from ..scoring.scores.bias import DistanceBias

# The reach of rows that skip nothing.
UNBOUNDED = -1
# The relative margin for the rounding of biases, which are float32. It equals 256 rounding errors.
BIAS_SLACK = 2**-16


class _Pieces(NamedTuple):
    """The rows of a table of ``tables``: row r sees the keys ``low + low_slope * r <= j < high + high_slope * r``."""

    start: np.ndarray
    low: np.ndarray
    low_slope: np.ndarray
    high: np.ndarray
    high_slope: np.ndarray

    @property
    def is_empty(self) -> np.ndarray:
        return self.low == tables.END


def narrow_layer(
    layer: PiecewiseMask, reaches: Sequence[int], borders: np.ndarray, bias: DistanceBias, rows: int, keys: int
) -> PiecewiseMask:
    """Return the part of a ``layer`` that lies within the window of each row.

    Each block of rows has one of the ``reaches``. All blocks but the first begin at the ``borders``.

    The *centre* of a window holds the distances (key - row) of the bias's table, from ``bias.first`` to ``bias.last``.
    If that lies outside of the row's interval of keys, the nearer end of the interval is the centre. The window extends
    by the reach on each side.
    """
    pieces = _cut_pieces(layer, borders, bias, rows, keys)
    reach = np.take(reaches, borders.searchsorted(pieces.start, "right"))
    window = _window_table(pieces, reach, bias, rows, keys)
    return piecewise(tables.common(layer.table, window), layer.sizes[2:])


def _cut_pieces(layer: PiecewiseMask, borders: np.ndarray, bias: DistanceBias, rows: int, keys: int) -> _Pieces:
    """Return the pieces of a ``layer``, cut so that the window has straight bounds in each.

    The window's bounds jump where a block of rows begins. They bend where the window reaches a constant end of the
    interval of keys.
    """
    existing_keys = np.array([[-tables.END, 0, 0, keys, 0]]).T  # one piece, in which every row sees all keys
    table = tables.common(layer.table, existing_keys)
    uncut = _Pieces(*table)

    passes_high = (uncut.high - bias.first)[uncut.high_slope == 0]
    passes_low = (uncut.low - bias.last)[uncut.low_slope == 0]
    bends = np.concatenate([passes_high, passes_low])
    bends = bends[(bends > 0) & (bends < rows)]

    starts = distinct(uncut.start, borders, bends)
    origins = uncut.start.searchsorted(starts, "right") - 1
    return _Pieces(*table[:, origins])._replace(start=starts)


def _window_table(pieces: _Pieces, reach: np.ndarray, bias: DistanceBias, rows: int, keys: int) -> tables.Table:
    """Return the table of the window, for ``pieces`` that each have one ``reach``."""
    last_rows = np.append(pieces.start[1:], rows) - 1
    end_rows = np.stack([pieces.start, last_rows]).clip(0, rows - 1)

    # How far the bias's table lies outside of the interval of keys, at the first and the last row of each piece.
    first_key = pieces.low + pieces.low_slope * end_rows
    last_key = pieces.high + pieces.high_slope * end_rows - 1
    before_first_key = first_key - (end_rows + bias.last)
    past_last_key = end_rows + bias.first - last_key

    # Biases grow with that distance, and so do their rounding errors. It is linear, so it is largest at an end.
    distance = np.maximum(past_last_key, before_first_key).max(axis=0).clip(0)
    distance = np.where(pieces.is_empty, 0, distance)
    rounding_tokens = np.ceil(distance * BIAS_SLACK).astype(np.int64)
    width = np.where(reach == UNBOUNDED, keys, reach) + rounding_tokens

    # The centre moves with the row, unless it rests at an end of the interval.
    is_past = (past_last_key[0] > 0) & ~pieces.is_empty
    is_before = (before_first_key[0] > 0) & ~pieces.is_empty
    window = _Pieces(
        start=pieces.start,
        low=np.where(is_past, pieces.high - 1, bias.first) - width,
        low_slope=np.where(is_past, pieces.high_slope, 1),
        high=np.where(is_before, pieces.low, bias.last) + width + 1,
        high_slope=np.where(is_before, pieces.low_slope, 1),
    )
    return tables.simplified(np.stack(window))
