"""The booleans by which kernels select pairs: an array of the call, or a condition that is computed tile by tile."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any

import numpy as np

from ..scoring.expressions.integers import pair_bytes, values
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.masking.head_masks import HeadMasks
from ..scoring.masking.segment_ids import Segments, entry_segments_of
from ..scoring.ranges import Range
from .base import KeyBlock

# A computed tile is a whole number of spans of keys, and of panels of rows.
TILE_KEYS = 3072
HOST_TILE_ROWS = 192
# Plans with the smallest query chunks have tiles of at most this area, so that a mask does not raise the least budget.
_LEAN_ROWS, _LEAN_KEYS = 96, 384
LEAN_TILE_BYTES = _LEAN_ROWS * _LEAN_KEYS
# The bounds of a row may take as many bytes as this number of booleans.
_MIN_COUNTED_KEYS = 48
# Looking up an id takes its index, its value as a float, and that as an integer.
_ID_BYTES = 3 * 8


def tile_keys(chunk_rows: int) -> int:
    """Return the keys of a computed tile, for query chunks of ``chunk_rows`` rows."""
    if chunk_rows > _LEAN_ROWS:
        return TILE_KEYS
    return min(TILE_KEYS, _LEAN_ROWS // chunk_rows * _LEAN_KEYS)


def rows_of_narrow_tile(mask: Mask, keys: int) -> int:
    """Return how many rows a tile of so few ``keys`` may have, in multiples of ``HOST_TILE_ROWS``; 0 if they are many.

    Python's time for each tile would exceed that of its pairs. Every thread has memory for the area of a lean tile.
    """
    if _compared_ids(mask) is not None:  # its tiles have several batch entries instead
        return 0
    return LEAN_TILE_BYTES // max(keys, _MIN_COUNTED_KEYS) // HOST_TILE_ROWS * HOST_TILE_ROWS


def tile_entries(mask: Mask, queries: int, keys: int) -> int:
    """Return for how many batch entries of this size a tile on the CPU may have booleans.

    Short entries share a tile if their condition only compares ids, as that of scattered segments does.
    """
    if _compared_ids(mask) is None:
        return 1
    return max(1, HOST_TILE_ROWS * TILE_KEYS // max(1, queries * keys))


def _compared_ids(mask: Mask) -> Segments | None:
    """Return the ids that a condition compares within the intervals of each batch entry; None for other masks."""
    if not isinstance(mask, Condition) or not isinstance(mask.intervals, HeadMasks) or mask.intervals.by_head:
        return None
    return entry_segments_of(mask.node)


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
    first_key: int,
    chunk_rows: int,
) -> Iterator[tuple[KeyBlock, np.ndarray]]:
    """Yield the keys and the booleans (rows, keys) of each tile with a visible pair. The next tile overwrites them.

    ``arrays`` are the boolean arrays that the mask refers to, (rows, keys from ``first_key`` on). Tiles begin at fixed
    keys of a block, so the sums of a row do not depend on the rows computed with it. ``chunk_rows`` is the length of
    the plan's query chunks. If ``mask`` has several batch entries (see ``tile_entries``), the booleans are
    (entries, 1, rows, keys).
    """
    width = tile_keys(chunk_rows)
    segments = _compared_ids(mask)
    if segments is not None:
        yield from _tiles_of_ids(mask, segments, rows, blocks, width)
        return
    memory = np.empty(len(rows) * min(width, max(len(block.tokens) for block in blocks)), bool)
    runs = mask.runs(rows)  # the mask's intervals hide all other keys from these rows
    _, peak_pair_bytes = pair_bytes(mask.node)
    pairs_at_once = temporary_bytes(len(memory)) // (1 + peak_pair_bytes)
    for block in blocks:
        for keys, live in live_tiles(block.tokens, runs, width):
            shown = memory[: len(rows) * len(keys)].reshape(len(rows), len(keys))
            shown[:] = False
            columns = live.shifted(-first_key).slice
            # Evaluate the condition on the ``live`` keys, in strips of rows whose temporary arrays fit.
            for strip in rows.split(max(1, pairs_at_once // len(live))):
                index = strip.within(rows)
                parts = [part_of(array, index, columns) for array in arrays]
                shown[index, live.within(keys)] = values(mask.node, strip, live, parts)
            if shown.any():
                yield block.part(keys), shown


def _tiles_of_ids(
    mask: Condition, segments: Segments, rows: Range, blocks: Sequence[KeyBlock], width: int
) -> Iterator[tuple[KeyBlock, np.ndarray]]:
    """Yield ``computed_tiles`` for all batch entries of a ``mask`` that compares the ids of these ``segments``."""
    entries = Range(0, mask.sizes[0].start)
    memory = np.empty(len(entries) * len(rows) * min(width, max(len(block.tokens) for block in blocks)), bool)
    runs = mask.runs(rows)
    for block in blocks:
        for keys, _ in live_tiles(block.tokens, runs, width):
            shown = memory[: len(entries) * len(rows) * len(keys)].reshape(len(entries), len(rows), len(keys))
            entry_bytes = _ID_BYTES * (len(rows) + len(keys))
            for some in entries.split(max(1, temporary_bytes(len(memory)) // entry_bytes)):
                query_ids = segments.queries.of_entries(some, rows)
                key_ids = segments.keys.of_entries(some, keys)
                np.equal(query_ids[:, :, None], key_ids[:, None], out=shown[some.slice])
            yield block.part(keys), shown[:, None]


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
