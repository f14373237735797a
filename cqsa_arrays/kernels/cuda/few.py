"""The kernels for few rows against many keys, at the rate at which these can be read, and the one that merges parts."""

from __future__ import annotations

from functools import lru_cache

from .variant import FEW, FEW_PLAIN, MERGE, Variant

# At most this many rows of the heads that share keys. With more, the kernels for many rows are as fast.
MOST_ROWS = {"float16": 32, "bfloat16": 32, "float32": 64, "float64": 64}
# The longest vectors, by type or by the rows of a block.
LONGEST_HALF = {16: 192, 32: 128}
LONGEST_PLAIN = {"float32": 256, "float64": 128}
_WARPS = 4


@lru_cache
def few_variant(dtype: str, head_dim: int, value_dim: int, rows: int | None) -> Variant | None:
    """Return the kernel for ``rows`` rows for each key head; None if they are many, or none fits the vectors."""
    size = {"float32": 4, "float64": 8}.get(dtype, 2)
    if rows is None or rows > MOST_ROWS[dtype] or head_dim * size % 16 or value_dim * size % 16:
        return None
    return _half(dtype, head_dim, value_dim, rows) if size == 2 else _plain(dtype, max(head_dim, value_dim), rows)


def _half(dtype: str, head_dim: int, value_dim: int, rows: int) -> Variant | None:
    """Return the kernel on tensor cores, whose products have 16 rows."""
    block_rows = 16 if rows <= 16 else 32
    head, value = -(-head_dim // 32) * 32, max(1, -(-value_dim // 64)) * 64
    if max(head, value) > LONGEST_HALF[block_rows]:
        return None
    shared = max(2 * block_rows * (head + 32), _WARPS * block_rows * (2 * value + 16))
    blocks = 1 if head + value > 256 else 2 if head + value > 128 else 6 - 2 * block_rows // 16
    return Variant(FEW, dtype, head, value, block_rows, 16, _WARPS, shared, blocks)


def _plain(dtype: str, dim: int, rows: int) -> Variant | None:
    """Return the kernel by plain arithmetic: a lane has 16 bytes of a vector, whose length is rounded up."""
    word = 4 if dtype == "float32" else 2
    width = max(8 * word, 1 << (dim - 1).bit_length())
    if width > LONGEST_PLAIN[dtype]:
        return None
    lanes = min(32, width // word)
    block_rows = min(1 << (rows - 1).bit_length(), lanes, 16 if width // word <= 32 else 8)
    blocks = 4 if block_rows <= 4 else 3 if block_rows == 8 and word == 4 and width <= 128 else 2
    shared = _WARPS * block_rows * (width + 2) * 16 // word
    return Variant(FEW_PLAIN, dtype, width, width, block_rows, 256 * word // width, _WARPS, shared, blocks)


@lru_cache
def merge_variant(dtype: str) -> Variant:
    """Return the kernel that merges the states of parts of the keys."""
    return Variant(MERGE, dtype, head_dim=0, value_dim=0, block_rows=1, block_keys=1, warps=8, shared_bytes=0)
