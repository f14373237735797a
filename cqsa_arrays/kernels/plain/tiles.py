"""The tiles of the Numba kernel and their memory. The planner imports this module, which does not import Numba."""

from __future__ import annotations

from ...scoring.attention import Attention
from ...scoring.expressions.integers import pair_bytes
from ...scoring.expressions.tree import depth_of
from ...scoring.masking.condition import Condition

# Each side of a tile has at most so many elements, unless that leaves too few tokens to repay its merging.
MAX_TILE_ELEMENTS = 1 << 17
MIN_TILE_ROWS, MAX_TILE_ROWS, MIN_TILE_KEYS, MAX_TILE_KEYS = 8, 32, 32, 1024
# Scores, weights and booleans of a pair, with the temporaries of a bias array; and those of a bias by distance.
_PAIR_BYTES, _DISTANCE_BIAS_BYTES = 36, 56


def tile_shape(head_dim: int, value_dim: int) -> tuple[int, int]:
    """Return the numbers of rows and keys in a tile."""
    tokens = MAX_TILE_ELEMENTS // max(1, head_dim + value_dim)
    return min(MAX_TILE_ROWS, max(MIN_TILE_ROWS, tokens)), min(MAX_TILE_KEYS, max(MIN_TILE_KEYS, tokens))


def thread_bytes(attention: Attention, rows: int, head_dim: int, value_dim: int) -> int:
    """Return a bound on the memory that a thread allocates for query chunks of so many ``rows``."""
    (tile_rows, keys), mask = tile_shape(head_dim, value_dim), attention.mask
    rows = min(rows, tile_rows)
    of_pair = _PAIR_BYTES + 16 * depth_of(attention.score.node) + _DISTANCE_BIAS_BYTES * (attention.bias is not None)
    of_pair += pair_bytes(mask.node)[1] if isinstance(mask, Condition) else 0
    # Keys and then values, each also transposed; queries; means and their temporaries, and the sums of the spans.
    vectors = 2 * keys * max(head_dim, value_dim) + rows * (2 * head_dim + (6 + -(-keys // 256)) * value_dim)
    return rows * keys * of_pair + 8 * vectors + 64 * rows * len(mask.layers)
