"""Which calls of attention the diagonal kernel computes on the CPU, and what it costs. Nothing here compiles code."""

from __future__ import annotations

from collections.abc import Mapping

from ...kernels.cpu.diagonal_tiles import Shape
from ...scoring.attention import Attention
from ...scoring.expressions.tree import nodes_of, of_tokens
from ...scoring.masking.condition import intervals_of
from ...scoring.masking.diagonals import Diagonals, diagonals_of
from ...scoring.masking.grid import GridWindow
from ...storage.inputs import PAIRS


def diagonals_for(attention: Attention, shapes: Mapping[str, tuple[int, ...]], shape: Shape) -> Diagonals | None:
    """Return the diagonals of the mask if that kernel computes inputs of these ``shapes``, and otherwise None.

    The kernels round differently, so the choice depends only on the call.
    """
    if not isinstance(intervals_of(attention.mask), GridWindow):
        return None
    diagonals = diagonals_of(attention.mask)
    differs_by_row = any(shapes[name][2] > 1 for name in PAIRS if name in shapes)
    if diagonals is None or differs_by_row or not _reads_tables_in_order(attention):
        return None
    return diagonals


def _reads_tables_in_order(attention: Attention) -> bool:
    """Whether a diagonal reads each table of the score's formula at one place, or forwards; see ``Program``."""
    formula = attention.score.formula
    for _, index, _ in [] if formula is None else nodes_of(formula, "table"):
        of_query, of_key, _ = of_tokens(index) or (0, 0, 0)
        rise = -(of_query + of_key) if of_query < 0 else of_query + of_key
        if rise not in (0, 1):
            return False
    return True
