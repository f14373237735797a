"""The tiles of symmetric.cu, its memory, and the order of its launches."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

import numpy as np

from ...scoring.attention import Attention
from ...scoring.ranges import Range
from .call import copy_call, fields_of
from .score import hook_of
from .variant import SYMMETRIC_SOURCE, Variant
from .variants import LONGEST_ROW

# Tiles along a side of a rectangle, at most. Its 4096 blocks keep a GPU busy while the host launches the next.
SIDE_TILES = 64
PAIR, ADD, END = range(3)
_WARPS = 4
_INTEGERS = "stage", "head", "first_a", "count_a", "first_b", "count_b"
_RECTANGLE = np.dtype([("totals", "u8"), *((name, "i4") for name in _INTEGERS)])


def symmetric_variant(dtype: str, head_dim: int, value_dim: int, attention: Attention) -> Variant | None:
    """Return the kernel, or None if two points with their values and sums do not fit the registers of a thread."""
    itemsize, sums = 8 if dtype == "float64" else 4, value_dim + 1
    if (row_bytes := (head_dim + 3 * sums) * itemsize) > 192 or head_dim > LONGEST_ROW[dtype]:
        return None
    tile, words = 32 * _WARPS * (4 if row_bytes <= 80 else 2), -(-(head_dim + sums) * itemsize // 16) | 1
    shared_bytes, hook = tile * (16 * words + sums * itemsize), hook_of(attention, None)
    return Variant(SYMMETRIC_SOURCE, dtype, head_dim, value_dim, tile, tile, _WARPS, shared_bytes, hook=hook)


def symmetric_numbers(variant: Variant, heads: int, tokens: int) -> int:
    """Return the length of the workspace, in the type of the states: totals of two numbers, and a rectangle's sums."""
    tiles = -(-tokens // variant.block_keys)
    return 2 * (heads * tiles + min(tiles, SIDE_TILES) ** 2) * (variant.value_dim + 1) * variant.block_keys


class Schedule:
    """Orders the launches for calls whose rows are some of their keys. ``room`` is the address of the workspace.

    Each total gets its terms in the order of the tiles, so the bits of a row do not depend on how calls divide the
    rows. What earlier rows have added to later ones stays in the totals, which are not saved: a job that resumes
    computes all pairs of its remaining rows.
    """

    def __init__(self, variant: Variant, room: int, side_tiles: int = SIDE_TILES) -> None:
        self._variant, self._room, self._side_tiles = variant, room, side_tiles
        self._mirrored_rows = 0  # these have added to the totals of all others

    def launches(self, call: np.ndarray) -> Iterator[tuple[int, np.ndarray, np.ndarray]]:
        """Yield the number of blocks and both arguments of each launch. They must follow those of earlier calls."""
        variant, entry = self._variant, fields_of(call := copy_call(call))
        rows, heads = Range(entry.query_start, entry.query_start + entry.query_tokens), entry.batches * entry.heads
        tiles, tile_sums = (
            -(-entry.pieces[0].tokens // variant.block_keys),
            (variant.value_dim + 1) * variant.block_keys,
        )
        head_bytes = 2 * tiles * tile_sums * (8 if variant.element == "float64" else 4)
        entry.partial, rectangles = self._room + heads * head_bytes, self._rectangles(rows, tiles) if tiles else []

        def launch(blocks: int, stage: int, head: int, *sides: int) -> tuple[int, np.ndarray, np.ndarray]:
            return (
                blocks,
                call,
                np.array([(self._room + head * head_bytes, stage, head, *sides)], _RECTANGLE).view("V32"),
            )

        for head in range(heads):
            for a, b in rectangles:
                sides, count = (a.start, len(a), b.start, len(b)), len(a) if a == b else len(a) + len(b)
                yield launch(len(a) * len(b), PAIR, head, *sides)
                yield launch(count * tile_sums // variant.threads, ADD, head, *sides)
            yield launch(-(-len(rows) // variant.threads), END, head, 0, 0, 0, 0)

    def _rectangles(self, rows: Range, tiles: int) -> list[tuple[Range, Range]]:
        """Return the rectangles of tiles that complete the totals of ``rows``."""
        tile, is_next = self._variant.block_keys, rows.start in (0, self._mirrored_rows)
        self._mirrored_rows = rows.stop if is_next else 0
        own = Range(-(-rows.start // tile) if is_next else rows.start // tile, -(-rows.stop // tile))
        earlier = product(self._sides(Range(0, 0 if is_next else own.start)), self._sides(own))
        return [*earlier, *((a, b) for a in self._sides(own) for b in (a, *self._sides(Range(a.stop, tiles))))]

    def _sides(self, tiles: Range) -> list[Range]:
        """Cut ``tiles`` evenly: a thin rectangle would leave the GPU idle."""
        count = -(-len(tiles) // self._side_tiles)
        return tiles.split(-(-len(tiles) // count)) if count else []
