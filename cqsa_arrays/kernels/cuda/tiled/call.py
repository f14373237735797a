"""Build the second argument of the kernels that are built on block.cuh, its ``struct Arrays``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

# The most blocks of columns in one launch: the kernel's two arguments together are limited to 4 KiB.
TILED_PIECES = 32
TILED_STREAMS = 2  # each compute stream has its own slot of a buffer
# A part has at least _PART_COLUMNS columns. Each part fills a row's state anew, so it also has at least
# _COLUMNS_PER_ENTRY columns for each entry of that state.
_PART_COLUMNS = 384
_COLUMNS_PER_ENTRY = 8
_ARRAY = np.dtype([("data", "u8"), ("strides", "i8", 3)])
_SCALARS = np.dtype([("pieces", "u8", TILED_PIECES), ("strides", "i8", 3)])
ARRAYS = np.dtype(
    [
        ("state", _ARRAY, 2), ("values", _ARRAY), ("acc", _ARRAY), ("scalars", _SCALARS, 3), ("width", "i8"),
        ("heads_per_row", "i4"), ("padding", "i4"),
    ]
)  # fmt: skip


def pack_arrays(
    state: Sequence[Any], values: Any, acc: Any, queries: Sequence[Mapping[str, Any]], column_heads: int
) -> np.ndarray:
    """Return an array of one ``ARRAYS``. ``queries`` has the named arrays of each block, with equal strides."""
    arrays = np.zeros(1, ARRAYS)
    entry = arrays[0]
    for field, array in zip((entry["values"], entry["acc"], *entry["state"]), (values, acc, *state), strict=False):
        if array is not None:
            field["data"] = array.data.ptr
            field["strides"] = _strides(array)
    for field, name in zip(entry["scalars"], ("m", "l", "delta"), strict=True):
        if name in queries[0]:
            field["pieces"][: len(queries)] = [block[name].data.ptr for block in queries]
            (strides,) = {_strides(block[name]) for block in queries}  # raises if they differ
            field["strides"] = strides
    entry["width"] = state[0].shape[-1]
    heads = state[0].shape[1]
    entry["heads_per_row"] = max(1, column_heads // heads)
    return arrays


def max_parts(columns: int, width: int) -> int:
    """Return the largest useful number of parts for ``columns``, if the state of a row has ``width`` entries."""
    return columns // max(_PART_COLUMNS, _COLUMNS_PER_ENTRY * width)


def _strides(array: Any) -> tuple[int, ...]:
    return tuple(stride // array.itemsize for stride in array.strides[:3])
