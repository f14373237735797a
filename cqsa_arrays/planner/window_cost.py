"""What a narrow window costs on a CPU, in floating-point operations of the panel kernel under a full mask.

The constants are fitted to ``benchmarks/cpu/grids.py``. They give estimates, and never choose a kernel.
"""

from __future__ import annotations

from typing import NamedTuple

from ..kernels.cpu.diagonal_tiles import RUN_DIAGONALS
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import intervals_of, is_computed, windows_in
from ..scoring.masking.diagonals import Diagonals, diagonals_of
from ..scoring.masking.grid import GridWindow
from ..scoring.masking.intervals import Full
from ..system.arithmetic import ceil_div, round_up

# NumPy evaluates any other condition for all keys between the lines of a window, which takes this much longer again.
CONDITION_SLOWDOWN = 10
# Testing the interval and the segment of each pair makes the diagonal kernel take this many times as long.
SELECTION_SLOWDOWN = 1.3
# A step takes Python this many times as long: it lists the runs of a window, and counts its pairs axis by axis.
STEP_SLOWDOWN = 4
# The Numba kernel takes this many times as long for a pair if each row has its own keys.
PAIRED_SLOWDOWN = 8


class WindowCosts(NamedTuple):
    """The constants of a model of both vector kernels under a window."""

    # The diagonal kernel loads an unaligned vector for each coordinate of a key or value, which limits its speed.
    key_flops: float
    value_flops: float
    softmax_flops: float
    # Each run of diagonals updates the totals of its queries.
    run_flops: float
    # Starting a run, for one line of a tile, which has at most about ``line_cells`` cells.
    line_flops: float
    line_cells: int
    # Transposing one coordinate of a key or value.
    transpose_flops: float
    # Lines are computed in vectors of about this many queries.
    vector_width: int
    # For each line of a window, a panel takes as long as if it were this many keys wider.
    panel_hidden_keys: int

    def diagonal_flops(self, diagonals: Diagonals, head_dim: int, value_dim: int) -> float:
        """Return the cost of a pair of the window in the diagonal kernel."""
        width = diagonals.window_width
        pair_flops = self.key_flops * head_dim + self.value_flops * value_dim + self.softmax_flops
        runs_per_pair = ceil_div(width, RUN_DIAGONALS) / width
        pair_flops += self.run_flops * runs_per_pair
        # The last vector of a line is incomplete, and a window that wraps computes the vectors at both ends twice.
        length = diagonals.line.length
        computed_cells = round_up(length, self.vector_width)
        wraps = len(diagonals.line.differences) > 1
        if wraps:
            computed_cells += self.vector_width
        # A transposed key serves the queries of its plane.
        uses = width * len(diagonals.leading_axes[-1].offsets)
        transpose_flops = self.transpose_flops * (head_dim + value_dim) / uses
        start_flops = self.line_flops * runs_per_pair / min(length, self.line_cells)
        return pair_flops * computed_cells / length + transpose_flops + start_flops

    def panel_slowdown(self, grid: GridWindow) -> float:
        """Return how many pairs a panel kernel computes for each visible pair of a window in a grid."""
        return 1 + self.panel_hidden_keys / grid.line_keys


FITTED = WindowCosts(
    key_flops=6.5,
    value_flops=12.0,
    softmax_flops=60.0,
    run_flops=150.0,
    line_flops=6000.0,
    line_cells=128,
    transpose_flops=60.0,
    vector_width=8,
    panel_hidden_keys=64,
)


def diagonal_flops(diagonals: Diagonals, head_dim: int, value_dim: int) -> float:
    """Return the cost of a pair of the window in the diagonal kernel, which computes hidden pairs too."""
    flops = FITTED.diagonal_flops(diagonals, head_dim, value_dim)
    return flops * SELECTION_SLOWDOWN if diagonals.selects_pairs else flops


def grid_slowdown(mask: Mask, *, uses_numba: bool) -> float:
    """Return the time of a visible pair under ``mask``, relative to a full mask, in a panel or Numba kernel.

    Only windows in a grid make it differ from 1: these kernels also compute hidden pairs around each line of a window.
    """
    windows = windows_in(mask)
    if not windows:
        return 1.0
    if isinstance(intervals_of(mask), Full):  # as for an inverted window: the plan already counts all pairs
        return 1.0
    if uses_numba and diagonals_of(mask):  # Numba computes only the keys in each row's window
        return PAIRED_SLOWDOWN
    # The first window is the one that bounds the mask, if any does. It stands for the others in this estimate.
    slowdown = FITTED.panel_slowdown(windows[0])
    if is_computed(mask):
        slowdown *= CONDITION_SLOWDOWN
    return slowdown
