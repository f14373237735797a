"""Name the cells of a grid in reports and warnings."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ..arguments.dimensions import is_generated
from ..kinds.describe import describe_argument
from .patches import Patches


def grid_dimensions(patches: Patches) -> tuple[str, ...]:
    """Return the names of the axes of the grid; none if its array has none, or if a program has made any up."""
    names = describe_argument(patches.array).own_dimensions
    if not names:
        return ()
    grid_names = [names[axis] for axis in patches.geometry.axes]
    if any(map(is_generated, grid_names)):
        return ()
    return tuple(map(str, grid_names))


def cell_text(token: int, grid: Sequence[int], dimensions: Sequence[str]) -> str:
    """Return the indices of the cell that is this ``token``.

    >>> cell_text(23, (4, 10), ("lat", "lon")), cell_text(23, (4, 10), ())
    ('(lat=2, lon=3)', '(2, 3)')
    """
    indices = [str(index) for index in np.unravel_index(token, grid)]
    if dimensions:
        indices = [f"{name}={index}" for name, index in zip(dimensions, indices, strict=True)]
    return f"({', '.join(indices)})"
