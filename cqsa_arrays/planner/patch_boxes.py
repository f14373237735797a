"""The size of the boxes of cells from which a GPU makes patches."""

from __future__ import annotations

import math
from bisect import bisect_right

from ..storage.grids.boxes import largest_box
from ..storage.grids.geometry import PatchGeometry

# The most bytes of a box with its margins. Larger boxes would leave too few of a block for the readers to share.
MAX_BOX_BYTES = 4 << 20
# The patches of a box must have at least this size. The host makes fewer in the time that a launch takes.
MIN_PATCH_BYTES = 1 << 20
# They must also be this many times as large as the box.
MIN_GROWTH = 2


def box_bytes(geometry: PatchGeometry, itemsize: int, cells: int) -> int:
    """Return the size of the largest box of up to this many ``cells``, with its margins."""
    return math.prod(geometry.padded_shape(largest_box(geometry.grid, cells))) * itemsize


def box_cells(geometry: PatchGeometry, itemsize: int, block_cells: int, max_bytes: int) -> int:
    """Return the most cells of a box within ``max_bytes``, for blocks of ``block_cells``; 0 if boxes do not pay."""
    counts = range(1, block_cells + 1)
    cells = bisect_right(counts, max_bytes, key=lambda count: box_bytes(geometry, itemsize, count))
    if not cells:
        return 0
    patch_bytes = math.prod(largest_box(geometry.grid, cells)) * geometry.row_length * itemsize
    if patch_bytes < max(MIN_PATCH_BYTES, MIN_GROWTH * box_bytes(geometry, itemsize, cells)):
        return 0
    return cells
