"""Make the results of missing queries missing. Kernels compute these rows like any other, from the fill of q."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..planner import Problem
from ..scoring.ranges import Range
from ..skipping.inputs.file_arrays import Array
from ..storage.grids.missing import UNPACKED_CELLS, MissingCells
from ..storage.grids.source import PatchSource, patches_in
from ..storage.sources.inputs import Inputs
from ..system.gpu_scope import is_cupy, scope_of


def missing_value(dtype: np.dtype) -> Any:
    """Return the element of a missing result: NaN, or -1 among indices."""
    return dtype.type(-1 if dtype.kind == "i" else np.nan)


def filled_queries(inputs: Inputs) -> PatchSource | None:
    """Return q if it is patches with a fill, and may have missing cells. This reads nothing."""
    patches = patches_in(inputs.named.get("q"))
    return patches if patches is not None and patches.fills_cells else None


def missing_queries(inputs: Inputs) -> MissingCells | None:
    """Return the missing cells of q if it is patches with a fill, and has any. This may read its whole array."""
    patches = filled_queries(inputs)
    if patches is None:
        return None
    missing = patches.missing_cells()
    return missing if missing.count else None


@dataclass(frozen=True, slots=True)
class MissingRows:
    """The rows of a run that belong to missing ``cells``. If the run has sorted them, ``order`` has each row's cell."""

    cells: MissingCells
    order: Array | None

    @classmethod
    def of(cls, problem: Problem, inputs: Inputs) -> MissingRows | None:
        """Return the missing rows; None if there are none. The ``inputs`` are those of the caller."""
        cells = missing_queries(inputs)
        if cells is None:
            return None
        return cls(cells, None if problem.order is None else problem.order.queries[0, 0])

    def at(self, rows: np.ndarray) -> np.ndarray:
        """Return which of the ``rows`` are missing."""
        return self.cells.at(rows if self.order is None else self.order.take(rows))

    def blank(self, block: Any, rows: Range) -> None:
        """Overwrite the missing rows of ``block``, a NumPy or CuPy array (1, 1, rows, ...) of the finished ``rows``."""
        xp = sys.modules["cupy"] if is_cupy(block) else np
        bits_dtype = np.dtype(f"u{block.itemsize}")  # CuPy cannot copy every element type
        missing_bits = np.array(missing_value(block.dtype)).view(bits_dtype)[()]
        with scope_of(block):
            bits = block.view(bits_dtype)[0, 0]
            for part in rows.split(UNPACKED_CELLS):
                is_missing = self.within(part)
                if bits.ndim > 1:
                    is_missing = is_missing[:, None]
                xp.copyto(bits[part.within(rows)], missing_bits, where=xp.asarray(is_missing))

    def within(self, rows: Range) -> np.ndarray:
        """Like ``at``, for consecutive ``rows``."""
        if self.order is None:
            return self.cells.within(rows)
        return self.cells.at(self.order[rows.slice])
