"""The tiles of the Numba kernel and their memory. The planner imports this module, which does not import Numba."""

from __future__ import annotations

from typing import NamedTuple

from ...scoring.attention import Attention
from ...scoring.expressions.integers import pair_bytes
from ...scoring.expressions.tree import depth_of
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition, grid_of
from ...scoring.masking.diagonals import diagonals_of

# Each side of a tile has at most this many elements, unless that leaves too few tokens to be worth merging.
MAX_TILE_ELEMENTS = 1 << 17
MIN_TILE_ROWS = 8
MAX_TILE_ROWS = 128
# Tiles grow by this many rows at a time, as long as each thread gets a few of them.
TILE_ROW_STEP = 32
TILES_PER_THREAD = 4
MIN_TILE_KEYS = 32
MAX_TILE_KEYS = 1024
# Bytes for each pair: its score, weight and boolean with the temporaries of a bias array; and those of a distance bias.
_PAIR_BYTES = 36
_DISTANCE_BIAS_BYTES = 56
# Under a window in a grid, a tile has only the keys of each row, unless its lines are wider than this.
MAX_GRID_WIDTH = 256
MAX_GRID_ROWS = 2048
GRID_TILE_PAIRS = 1 << 15
# Such a pair also has its key as a token and as an index in its block, with a temporary array.
_INDEX_BYTES = 24


class GridTile(NamedTuple):
    """A tile has ``rows`` rows, each with ``width`` keys in each of so many ``layers`` of the mask."""

    rows: int
    layers: int
    width: int


def tile_shape(rows: int, threads: int, head_dim: int, value_dim: int, *, lean: bool) -> tuple[int, int]:
    """Return the numbers of rows and keys in a tile, if ``threads`` share ``rows``. Only its keys affect the bits.

    A ``lean`` tile does not grow, because the budget has no room for that.
    """
    tokens = MAX_TILE_ELEMENTS // max(1, head_dim + value_dim)
    steps = 1 if lean else min(MAX_TILE_ROWS, tokens, rows // (TILES_PER_THREAD * threads)) // TILE_ROW_STEP
    tile_rows = min(max(1, steps) * TILE_ROW_STEP, max(MIN_TILE_ROWS, tokens))
    return tile_rows, min(MAX_TILE_KEYS, max(MIN_TILE_KEYS, tokens))


def grid_tile_shape(mask: Mask, head_dim: int, value_dim: int) -> GridTile | None:
    """Return the tile in which each row has its own keys, for a narrow window in a grid; None for other masks."""
    grid = grid_of(mask)
    if grid is None or diagonals_of(mask) is None:
        return None
    width = max(map(len, grid.reaches[-1].differences))
    if width > MAX_GRID_WIDTH:
        return None
    # At most one plane of the window, because a block of keys often has no other.
    plane_layers = len(grid.reaches[-1].differences) * (len(grid.axes[-2].offsets) if len(grid.axes) > 1 else 1)
    layers = min(plane_layers, MAX_TILE_KEYS // width)
    rows = min(GRID_TILE_PAIRS // (layers * width), MAX_TILE_ELEMENTS // (head_dim + value_dim), MAX_GRID_ROWS)
    return GridTile(max(1, rows), layers, width)


def thread_bytes(attention: Attention, rows: int, threads: int, head_dim: int, value_dim: int, *, lean: bool) -> int:
    """Return a bound on the memory that each of the ``threads`` allocates for query chunks of ``rows`` rows."""
    tile_rows, keys = tile_shape(rows, threads, head_dim, value_dim, lean=lean)
    mask = attention.mask
    grid_tile = grid_tile_shape(mask, head_dim, value_dim)
    if grid_tile:
        tile_rows = grid_tile.rows
        keys = grid_tile.layers * grid_tile.width
    rows = min(rows, tile_rows)
    per_pair = _PAIR_BYTES + 16 * depth_of(attention.score.node)
    if attention.bias is not None:
        per_pair += _DISTANCE_BIAS_BYTES
    if isinstance(mask, Condition):
        _, peak_bytes = pair_bytes(mask.node)
        per_pair += peak_bytes
    # Keys and then values, each also transposed.
    key_elements = 2 * keys * max(head_dim, value_dim)
    # Queries; means and their temporaries, and the sums of a span.
    row_elements = rows * (2 * head_dim + 7 * value_dim)
    if grid_tile:  # keys are read in place
        return rows * keys * (per_pair + _INDEX_BYTES) + 8 * row_elements + 128 * rows * grid_tile.layers
    return rows * keys * per_pair + 8 * (key_elements + row_elements) + 64 * rows * len(mask.layers)
