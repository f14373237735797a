"""The variants for decoding, which read many keys for few rows at memory bandwidth, and for merging parts."""

from __future__ import annotations

from functools import lru_cache

from ...system.arithmetic import ceil_div, round_up
from .variant import FEW, FEW_PLAIN, MERGE, Variant

# The most rows per key head. With more, the kernels for many rows are as fast.
MAX_ROWS = {"float16": 32, "bfloat16": 32, "float32": 64, "float64": 64}
# The longest vectors, by type or by the rows of a block.
LONGEST_HALF = {16: 192, 32: 128}
LONGEST_PLAIN = {"float32": 256, "float64": 128}
_WARPS = 4


@lru_cache
def few_variant(dtype: str, head_dim: int, value_dim: int, rows: int | None) -> Variant | None:
    """Return the kernel for ``rows`` rows per key head; None if there are too many, or no kernel fits the vectors."""
    itemsize = {"float32": 4, "float64": 8}.get(dtype, 2)
    if rows is None or rows > MAX_ROWS[dtype] or head_dim * itemsize % 16 or value_dim * itemsize % 16:
        return None
    if itemsize == 2:
        return _half(dtype, head_dim, value_dim, rows)
    return _plain(dtype, max(head_dim, value_dim), rows)


def _half(dtype: str, head_dim: int, value_dim: int, rows: int) -> Variant | None:
    """Return the kernel on tensor cores, whose products have 16 rows."""
    block_rows = 16 if rows <= 16 else 32
    padded_head = round_up(head_dim, 32)
    padded_value = max(1, ceil_div(value_dim, 64)) * 64
    if max(padded_head, padded_value) > LONGEST_HALF[block_rows]:
        return None
    shared_bytes = max(2 * block_rows * (padded_head + 32), _WARPS * block_rows * (2 * padded_value + 16))
    # Thread blocks per multiprocessor.
    if padded_head + padded_value > 256:
        blocks = 1
    elif padded_head + padded_value > 128 or block_rows == 32:
        blocks = 2
    else:
        blocks = 4
    return Variant(FEW, dtype, padded_head, padded_value, block_rows, 16, _WARPS, shared_bytes, blocks)


def _plain(dtype: str, dim: int, rows: int) -> Variant | None:
    """Return the kernel without tensor cores. Each lane holds 16 bytes of a vector, padded to a power of 2."""
    lane_elements = 4 if dtype == "float32" else 2
    width = max(8 * lane_elements, 1 << (dim - 1).bit_length())
    if width > LONGEST_PLAIN[dtype]:
        return None
    lanes = min(32, width // lane_elements)
    block_rows = min(1 << (rows - 1).bit_length(), lanes, 16 if width // lane_elements <= 32 else 8)
    # Thread blocks per multiprocessor.
    if block_rows <= 4:
        blocks = 4
    elif block_rows == 8 and dtype == "float32" and width <= 128:
        blocks = 3
    else:
        blocks = 2
    shared_bytes = _WARPS * block_rows * (width + 2) * 16 // lane_elements
    block_keys = 256 * lane_elements // width
    return Variant(FEW_PLAIN, dtype, width, width, block_rows, block_keys, _WARPS, shared_bytes, blocks)


@lru_cache
def merge_variant(dtype: str) -> Variant:
    """Return the kernel that merges the states of parts of the keys."""
    return Variant(MERGE, dtype, head_dim=0, value_dim=0, block_rows=1, block_keys=1, warps=8, shared_bytes=0)
