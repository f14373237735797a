"""What a narrow window costs on a CPU, in floating-point operations of the panel kernel under a full mask.

The constants are fitted to ``benchmarks/cpu/grids.py``.
"""

from __future__ import annotations

from ..kernels.cpu.diagonal_tiles import RUN_DIAGONALS
from ..scoring.masking.diagonals import Diagonals
from ..scoring.masking.grid import GridWindow
from ..system.arithmetic import ceil_div, round_up
from .machine import Rates

# The diagonal kernel loads an unaligned vector for each coordinate of a key or value, which limits its speed.
KEY_FLOPS = 6.5
VALUE_FLOPS = 12.0
SOFTMAX_FLOPS = 60.0
# Each run of diagonals updates the totals of its queries.
RUN_FLOPS = 150.0
# Transposing one coordinate of a key or value.
TRANSPOSE_FLOPS = 60.0
# Lines are computed in vectors of about this many queries.
LANES = 8
# For each line of a window, a panel takes as long as if it were this many keys wider.
PANEL_HIDDEN_KEYS = 48
# The reference rates are those of AVX-512. With narrower vectors, panels lose this factor beside the diagonal kernel.
NARROW_VECTORS_SLOWDOWN = 1.9
# The Numba kernel takes this many times as long for a pair if each row has its own keys.
PAIRED_SLOWDOWN = 3.5


def diagonal_flops(diagonals: Diagonals, head_dim: int, value_dim: int) -> float:
    """Return the cost of a visible pair in the diagonal kernel."""
    width = diagonals.window_width
    pair_flops = KEY_FLOPS * head_dim + VALUE_FLOPS * value_dim + SOFTMAX_FLOPS
    pair_flops += RUN_FLOPS * ceil_div(width, RUN_DIAGONALS) / width
    # The last vector of a line is incomplete, and a window that wraps computes the vectors at both ends twice.
    length = diagonals.line.length
    computed_cells = round_up(length, LANES) + LANES * (len(diagonals.line.differences) > 1)
    # A transposed key serves the queries of its plane.
    uses = width * len(diagonals.leading_axes[-1].offsets)
    return pair_flops * computed_cells / length + TRANSPOSE_FLOPS * (head_dim + value_dim) / uses


def panel_slowdown(grid: GridWindow) -> float:
    """Return how many pairs a panel kernel computes for each visible pair of a window in a grid."""
    return 1 + PANEL_HIDDEN_KEYS / len(grid.axes[-1].offsets)


def panel_flops(grid: GridWindow, pair_flops: int) -> float:
    """Return the cost of a visible pair in the panel kernel of attention, to compare with ``diagonal_flops``."""
    return NARROW_VECTORS_SLOWDOWN * (pair_flops + Rates().float32_softmax_flops) * panel_slowdown(grid)
