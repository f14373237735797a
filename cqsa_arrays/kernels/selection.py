"""The booleans by which kernels select pairs: an array of the call, or a condition that is computed tile by tile."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any

import numpy as np

from ..scoring.expressions.integers import pair_bytes, values
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from .base import KeyBlock

# A computed tile is a whole number of spans of keys, and of panels of rows.
TILE_KEYS = 3072
HOST_TILE_ROWS = 192
# Plans with the smallest query chunks have tiles of at most this area, so that a mask does not raise the least budget.
_LEAN_ROWS, _LEAN_KEYS = 96, 384
LEAN_TILE_BYTES = _LEAN_ROWS * _LEAN_KEYS


def tile_keys(chunk_rows: int) -> int:
    """Return the keys of a computed tile, for query chunks of ``chunk_rows`` rows."""
    if chunk_rows > _LEAN_ROWS:
        return TILE_KEYS
    return min(TILE_KEYS, _LEAN_ROWS // chunk_rows * _LEAN_KEYS)


def temporary_bytes(tile_bytes: int) -> int:
    """Return the memory allowed for NumPy's temporary arrays. It limits how much of a tile is computed at once."""
    return min(2 * max(tile_bytes, LEAN_TILE_BYTES), 1 << 20)


def part_of(array: Any, rows: slice, keys: slice = slice(None)) -> Any:
    """Return a slice of the rows and keys of an array (..., rows, keys). A broadcast axis keeps its length of 1."""
    row_index = rows if array.shape[-2] > 1 else slice(None)
    key_index = keys if array.shape[-1] > 1 else slice(None)
    return array[..., row_index, key_index]


def computed_tiles(
    mask: Condition,
    rows: Range,
    blocks: Sequence[KeyBlock],
    arrays: Sequence[Any],
    chunk_rows: int,
) -> Iterator[tuple[KeyBlock, np.ndarray]]:
    """Yield the keys and the booleans (rows, keys) of each tile with a visible pair. The next tile overwrites them.

    ``arrays`` are the boolean arrays that the mask refers to, (rows, keys). Tiles begin at fixed keys of a block, so
    the sums of a row do not depend on the rows computed with it. ``chunk_rows`` is the length of the plan's query
    chunks.
    """
    width = tile_keys(chunk_rows)
    memory = np.empty(len(rows) * min(width, max(len(block.tokens) for block in blocks)), bool)
    runs = mask.runs(rows)  # the mask's intervals hide all other keys from these rows
    _, peak_pair_bytes = pair_bytes(mask.node)
    pairs_at_once = temporary_bytes(len(memory)) // (1 + peak_pair_bytes)
    for block in blocks:
        for keys, live in live_tiles(block.tokens, runs, width):
            shown = memory[: len(rows) * len(keys)].reshape(len(rows), len(keys))
            shown[:] = False
            # Evaluate the condition on the ``live`` keys, in strips of rows whose temporary arrays fit.
            for strip in rows.split(max(1, pairs_at_once // len(live))):
                index = strip.within(rows)
                parts = [part_of(array, index, live.slice) for array in arrays]
                shown[index, live.within(keys)] = values(mask.node, strip, live, parts)
            if shown.any():
                yield block.part(keys), shown


def live_tiles(tokens: Range, runs: Sequence[Range], width: int) -> Iterator[tuple[Range, Range]]:
    """Divide ``tokens`` into tiles of ``width`` keys, and yield (tile, live range) for those that overlap ``runs``.

    The live range reaches from the tile's first key in a run to its last.
    """

    def overlaps() -> Iterator[tuple[Range, Range]]:
        for run in runs:
            inside = run & tokens
            if len(inside):
                first_tile = inside.start - (inside.start - tokens.start) % width
                for start in range(first_tile, inside.stop, width):
                    tile = Range(start, start + width) & tokens
                    yield tile, tile & inside

    for tile, group in groupby(overlaps(), key=itemgetter(0)):
        live = [overlap for _, overlap in group]
        yield tile, Range(live[0].start, live[-1].stop)
