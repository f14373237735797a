"""The tiles of the Numba kernel and their memory. The planner imports this module, which does not import Numba."""

from __future__ import annotations

from ...scoring.attention import Attention
from ...scoring.expressions.integers import pair_bytes
from ...scoring.expressions.tree import Node
from ...scoring.masking.condition import Condition

TILE_ROWS = 32
# A tile has at most so many keys, and so many elements of keys and values.
MAX_TILE_KEYS, MAX_TILE_ELEMENTS = 1024, 1 << 17
# Scores, weights and booleans of a pair, with the temporaries of a bias array; and those of a bias by distance.
_PAIR_BYTES, _DISTANCE_BIAS_BYTES = 36, 56


def tile_keys(head_dim: int, value_dim: int) -> int:
    """Return the number of keys in a tile."""
    return min(MAX_TILE_KEYS, max(1, MAX_TILE_ELEMENTS // max(1, head_dim + value_dim)))


def thread_bytes(attention: Attention, rows: int, head_dim: int, value_dim: int) -> int:
    """Return a bound on the memory that a thread allocates for query chunks of so many ``rows``."""
    rows, keys, mask = min(rows, TILE_ROWS), tile_keys(head_dim, value_dim), attention.mask
    of_pair = _PAIR_BYTES + 16 * _depth(attention.score.node) + _DISTANCE_BIAS_BYTES * (attention.bias is not None)
    of_pair += pair_bytes(mask.node)[1] if isinstance(mask, Condition) else 0
    vectors = (2 * keys + 10 * rows) * (head_dim + value_dim)  # also transposed, and the sums of the spans
    return rows * keys * of_pair + 8 * vectors + 64 * rows * len(mask.layers)


def _depth(node: Node) -> int:
    return 1 + max(map(_depth, node[1:])) if isinstance(node, tuple) else 0
