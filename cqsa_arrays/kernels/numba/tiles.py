"""The tiles of the Numba kernel and their memory. The planner imports this module, which does not import Numba."""

from __future__ import annotations

from ...scoring.attention import Attention
from ...scoring.expressions.integers import pair_bytes
from ...scoring.expressions.tree import depth_of
from ...scoring.masking.condition import Condition
from ...system.arithmetic import ceil_div

# Each side of a tile has at most this many elements, unless that leaves too few tokens to be worth merging.
MAX_TILE_ELEMENTS = 1 << 17
MIN_TILE_ROWS = 8
MAX_TILE_ROWS = 32
MIN_TILE_KEYS = 32
MAX_TILE_KEYS = 1024
# Bytes for each pair: its score, weight and boolean with the temporaries of a bias array; and those of a distance bias.
_PAIR_BYTES = 36
_DISTANCE_BIAS_BYTES = 56


def tile_shape(head_dim: int, value_dim: int) -> tuple[int, int]:
    """Return the numbers of rows and keys in a tile."""
    tokens = MAX_TILE_ELEMENTS // max(1, head_dim + value_dim)
    return min(MAX_TILE_ROWS, max(MIN_TILE_ROWS, tokens)), min(MAX_TILE_KEYS, max(MIN_TILE_KEYS, tokens))


def thread_bytes(attention: Attention, rows: int, head_dim: int, value_dim: int) -> int:
    """Return a bound on the memory that a thread allocates for query chunks of ``rows`` rows."""
    tile_rows, keys = tile_shape(head_dim, value_dim)
    mask = attention.mask
    rows = min(rows, tile_rows)
    per_pair = _PAIR_BYTES + 16 * depth_of(attention.score.node)
    if attention.bias is not None:
        per_pair += _DISTANCE_BIAS_BYTES
    if isinstance(mask, Condition):
        _, peak_bytes = pair_bytes(mask.node)
        per_pair += peak_bytes
    # Keys and then values, each also transposed.
    key_elements = 2 * keys * max(head_dim, value_dim)
    # Queries; means and their temporaries, and the sums of the spans.
    spans = ceil_div(keys, 256)
    row_elements = rows * (2 * head_dim + (6 + spans) * value_dim)
    return rows * keys * per_pair + 8 * (key_elements + row_elements) + 64 * rows * len(mask.layers)
