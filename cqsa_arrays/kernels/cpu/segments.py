"""Few rows against many keys: threads share the keys, and what they find is merged in the order of the tokens.

How keys are divided depends on shapes alone, not on the number of threads: so do the bits of the result.
"""

from __future__ import annotations

from .tiles import Tile

# A problem has at most one segment for every ``LEAST_KEYS`` keys. With ``MOST_ITEMS`` work items, there is no need to
# divide the keys. The statistics of all segments take at most ``MOST_BYTES``.
LEAST_KEYS, MOST_ITEMS, MOST_BYTES = 1 << 15, 64, 1 << 20
# Segments are shorter if a step has only some of the keys.
MIN_SEGMENT_KEYS = 1 << 12


def segment_keys(tile: Tile, heads: int, rows: int, value_dim: int, key_tokens: int, step_keys: int) -> int:
    """Return the number of keys of a segment, for a step with ``step_keys`` of the problem's ``key_tokens`` keys.

    >>> tile = Tile("avx2", "float32", lanes=8, vectors=3, keys=4)
    >>> [segment_keys(tile, heads, 1, 64, 10**7, keys) for heads, keys in ((1, 10**7), (1, 10**5), (64, 10**5))]
    [156672, 4608, 100000]
    """
    items, state_bytes = heads * -(-rows // tile.rows), heads * rows * (value_dim + 2) * tile.itemsize
    segments = min(key_tokens // LEAST_KEYS, step_keys // MIN_SEGMENT_KEYS)
    segments = min(segments, MOST_ITEMS // items, MOST_BYTES // state_bytes)
    return -(-step_keys // segments // 512) * 512 if segments > 1 else max(step_keys, 1)
