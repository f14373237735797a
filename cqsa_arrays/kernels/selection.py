"""The booleans by which kernels select pairs: an array of the call, or a condition that is computed tile by tile."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any

import numpy as np

from ..scoring.expressions.integers import pair_bytes, values
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from .base import KeyBlock

# A computed tile has whole spans of keys, and whole panels or thread blocks of rows.
TILE_KEYS, HOST_TILE_ROWS, DEVICE_TILE_ROWS = 3072, 192, 1536
# Plans with the smallest query chunks have tiles of at most this area, so that a mask does not raise the least budget.
_LEAN_ROWS, _LEAN_KEYS = 96, 384
LEAN_TILE_BYTES = _LEAN_ROWS * _LEAN_KEYS


def tile_keys(chunk_rows: int) -> int:
    """Return the keys of a computed tile, for query chunks of ``chunk_rows`` rows."""
    return TILE_KEYS if chunk_rows > _LEAN_ROWS else min(TILE_KEYS, _LEAN_ROWS // chunk_rows * _LEAN_KEYS)


def temporary_bytes(tile_bytes: int) -> int:
    """Return the memory for NumPy's temporary arrays, which limits how much of a tile is computed at once."""
    return min(2 * max(tile_bytes, LEAN_TILE_BYTES), 1 << 20)


def part_of(array: Any, rows: slice, keys: slice = slice(None)) -> Any:
    """Return some rows and keys of an array (..., rows, keys). An axis of length 1 is broadcast, and stays."""
    return array[..., rows if array.shape[-2] > 1 else slice(None), keys if array.shape[-1] > 1 else slice(None)]


def computed_tiles(
    mask: Condition,
    rows: Range,
    blocks: Sequence[KeyBlock],
    arrays: Sequence[Any],
    to_host: Callable[[Any], np.ndarray] = np.asarray,
    chunk_rows: int = DEVICE_TILE_ROWS,
    first_key: int = 0,
) -> Iterator[tuple[KeyBlock, np.ndarray]]:
    """Yield the keys and the booleans (rows, keys) of each tile that is not empty. The next tile overwrites them.

    ``arrays`` (rows, keys from ``first_key`` on) are those of the mask. Tiles begin at fixed keys of a block, so the
    sums of a row do not depend on the rows computed with it. ``chunk_rows`` is the query chunk of the plan.
    """
    width = tile_keys(chunk_rows)
    memory = np.empty(len(rows) * min(width, max(len(block.tokens) for block in blocks)), bool)
    runs, pairs_at_once = mask.runs(rows), temporary_bytes(len(memory)) // (1 + pair_bytes(mask.node)[1])
    for block in blocks:
        for keys, live in live_tiles(block.tokens, runs, width):
            shown = memory[: len(rows) * len(keys)].reshape(len(rows), len(keys))
            columns = slice(live.start - first_key, live.stop - first_key)
            shown[:], given = False, [to_host(part_of(array, slice(None), columns)) for array in arrays]
            for some in rows.split(max(1, pairs_at_once // len(live))):
                at = some.within(rows)
                shown[at, live.within(keys)] = values(mask.node, some, live, [part_of(array, at) for array in given])
            if shown.any():
                yield block.part(keys), shown


def live_tiles(tokens: Range, runs: Sequence[Range], width: int) -> Iterator[tuple[Range, Range]]:
    """Yield the tiles of ``tokens`` that meet ``runs``, each with the range from its first such key to its last."""
    parts = (
        (tile := Range(start, start + width) & tokens, tile & run)
        for run in filter(len, (run & tokens for run in runs))
        for start in range(run.start - (run.start - tokens.start) % width, run.stop, width)
    )
    for keys, group in groupby(parts, key=lambda part: part[0]):
        live = [part for _, part in group]
        yield keys, Range(live[0].start, live[-1].stop)
