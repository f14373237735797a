"""Which calls of attention the diagonal kernel computes on the CPU. Nothing here compiles code.

The kernels round differently, so the choice depends only on the call. Its constants are frozen: changing one changes
the bits of results. The planner's estimates have their own, which may be fitted again.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...planner.window_cost import WindowCosts
from ...scoring.attention import Attention
from ...scoring.expressions.tree import nodes_of, of_tokens
from ...scoring.masking.condition import grid_of, is_computed
from ...scoring.masking.diagonals import Diagonals, diagonals_of, mask_obstacle
from ...scoring.masking.grid import GridWindow
from ...storage.sources.inputs import MASKS, PAIRS

# In a line, the diagonal kernel gains by its lower cost for each row, so only with few keys and short vectors. A value
# takes about four times as long as a coordinate of a key. The gain must also repay a plan, which a whole call avoids.
MAX_LINE_KEYS = 32
MAX_LINE_DIM = 32
VALUE_WEIGHT = 4
MIN_LINE_ROWS = 1 << 16
# In a grid, this model compares it with the panels.
CHOICE_COSTS = WindowCosts(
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
PANEL_SOFTMAX_FLOPS = 52
# The model's operations are those of panels with AVX-512. With narrower vectors, panels lose this factor.
NARROW_VECTORS_SLOWDOWN = 1.6

# The shape (batch, heads, tokens, elements) of each input.
Shapes = Mapping[str, tuple[int, ...]]


def diagonals_for(attention: Attention, shapes: Shapes, value_dim: int) -> Diagonals | None:
    """Return the diagonals of the mask if that kernel computes inputs of these ``shapes``, and otherwise None."""
    if grid_of(attention.mask) is not None:
        return None if diagonal_obstacle(attention, shapes, value_dim) else diagonals_of(attention.mask)
    _, _, rows, head_dim = shapes["q"]
    if rows < MIN_LINE_ROWS or head_dim + VALUE_WEIGHT * value_dim > MAX_LINE_DIM:
        return None
    diagonals = diagonals_of(attention.mask)
    differs_by_row = any(shapes[name][2] > 1 for name in PAIRS if name in shapes)
    if diagonals is None or differs_by_row or not _reads_tables_in_order(attention):
        return None
    return diagonals if diagonals.window_width <= MAX_LINE_KEYS else None


def diagonal_obstacle(attention: Attention, shapes: Shapes, value_dim: int) -> str:
    """Return why the diagonal kernel does not compute a mask that has a window in a grid; "" if it does."""
    mask = attention.mask
    grid = grid_of(mask)
    diagonals = diagonals_of(mask)
    if grid is None or diagonals is None:
        return mask_obstacle(mask)
    if "bias" in shapes and shapes["bias"][2] > 1:
        return "the bias array differs from query to query"
    mask_shapes = [shapes[name] for name in MASKS if name in shapes]
    if any(queries > 1 and keys > 1 for _, _, queries, keys in mask_shapes):
        return "a mask array has an element for each pair"
    if not _reads_tables_in_order(attention):
        return "the score reads a table out of order"
    _, _, _, head_dim = shapes["q"]
    if not is_computed(mask) and _panels_are_faster(attention, grid, diagonals, head_dim, value_dim):
        return "panels suit so wide a window with such long rows better"
    return ""


def _panels_are_faster(
    attention: Attention, grid: GridWindow, diagonals: Diagonals, head_dim: int, value_dim: int
) -> bool:
    pair_flops = 2 * (head_dim + value_dim) + attention.score.extra_flops(head_dim)
    panel_flops = NARROW_VECTORS_SLOWDOWN * (pair_flops + PANEL_SOFTMAX_FLOPS) * CHOICE_COSTS.panel_slowdown(grid)
    return panel_flops < CHOICE_COSTS.diagonal_flops(diagonals, head_dim, value_dim)


def _reads_tables_in_order(attention: Attention) -> bool:
    """Whether a diagonal reads each table of the score's formula at one place, or forwards; see ``Program``."""
    formula = attention.score.formula
    if formula is None:
        return True
    for _, index, _ in nodes_of(formula, "table"):
        of_query, of_key, _ = of_tokens(index) or (0, 0, 0)
        rise = -(of_query + of_key) if of_query < 0 else of_query + of_key
        if rise not in (0, 1):
            return False
    return True
