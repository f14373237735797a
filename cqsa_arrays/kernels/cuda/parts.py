"""Parts of the keys for launches with few rows: each block has a part, and a second launch merges their states. And
slices of long values, each of which has a launch.

Source: Dao et al., "Flash-Decoding for long-context inference" (2023).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from .call import PART_UNIT, copy_call, fields_of
from .capabilities import MAX_MULTIPROCESSORS
from .variant import Variant

# Blocks that keep a GPU busy: four for each of 132 multiprocessors. A constant, so that results do not depend on the
# model of the GPU.
ENOUGH_BLOCKS = 528
# More blocks than this are not worth a second launch.
FEW_BLOCKS = 66
# Rows of a block, roughly; the kernels have 16 to 256.
_BLOCK_ROWS = 128


def part_keys(heads: int, rows: int, keys: int) -> int | None:
    """Return how many keys a block takes where ``heads`` key heads have ``rows`` rows each, or None for all ``keys``.

    That depends on nothing else, so that the same call gives the same bits.

    >>> part_keys(heads=8, rows=1, keys=1 << 20), part_keys(heads=8, rows=4096, keys=4096)
    (16128, None)
    """
    blocks = heads * -(-rows // _BLOCK_ROWS)
    parts = min(ENOUGH_BLOCKS // blocks, keys // PART_UNIT) if blocks <= FEW_BLOCKS else 1
    return None if parts < 2 else -(-keys // parts // PART_UNIT) * PART_UNIT


def value_slice(dtype: str, head_dim: int) -> int:
    """Return how many columns of the values a launch computes at most: accumulators have to fit in registers."""
    return 128 if dtype == "float32" and head_dim > 256 else 256


def kept_scores(dtype: str, head_dim: int, value_dim: int, heads: int, rows: int, keys: int) -> int:
    """Return how many scores the first slice of long values keeps for the others. That changes no bit.

    They are those of the rows that a GPU computes at once, where every GPU takes forward.cu.
    """
    if value_dim <= 256 or head_dim <= {"float32": 512, "float64": 256}.get(dtype, 1024):
        return 0
    row_blocks, key_blocks = (-(-count // _BLOCK_ROWS) for count in (rows, keys))
    return min(heads * row_blocks, MAX_MULTIPROCESSORS) * key_blocks * _BLOCK_ROWS**2


def in_waves(
    slices: list[np.ndarray], blocks: int, wave: int, variant: Variant, room: Any
) -> Iterator[tuple[np.ndarray, int]]:
    """Yield the calls of ``slices`` that pass their scores through the array ``room``, with their thread blocks.

    Each slice has ``blocks`` of these, and a launch has a multiple of ``wave``, or all that are left.
    """
    entry, tile, wave = fields_of(slices[0]), variant.block_rows * variant.block_keys, min(wave, blocks)
    lengths = [entry.part_keys] if entry.parts > 1 else [piece.tokens for piece in entry.pieces[: entry.piece_count]]
    tiles = min(sum(-(-length // variant.block_keys) for length in lengths), room.size // (wave * tile))
    for some in Range(0, blocks).split(room.size // (tiles * tile) // wave * wave if tiles else blocks):
        for number, call in enumerate(map(copy_call, slices)):
            entry = fields_of(call)
            entry.kept_scores, entry.kept_tiles, entry.loads_scores = room.data.ptr, tiles, number > 0
            entry.first_block = some.start
            yield call, len(some)


def sliced(call: np.ndarray, width: int, sizes: Mapping[str, int]) -> Iterator[np.ndarray]:
    """Yield ``call`` for each slice of at most ``width`` columns of the values, or unchanged if it has no more.

    ``sizes`` are the bytes of an element of the ``values``, of ``acc`` and of ``out``.
    """
    columns = fields_of(call).value_dim
    if not 0 < width < columns:
        yield call
        return
    for first in range(0, columns, width):
        part = copy_call(call)
        entry = fields_of(part)
        entry.value_dim = min(width, columns - first)
        for piece in entry.pieces[: entry.piece_count]:
            piece.values += first * sizes["values"]
        for name in ("acc", "out"):
            if address := getattr(entry, name):
                setattr(entry, name, address + first * sizes[name])
        yield part


def in_parts(call: np.ndarray, part: int, room: int, itemsize: int) -> tuple[np.ndarray, np.ndarray]:
    """Divide ``call`` into two launches: the kernel with ``part`` keys for each block, and the one that merges.

    ``room`` is the address of memory for the states of all parts, whose numbers have ``itemsize`` bytes.
    """
    first, second = copy_call(call), call
    entry, merging, parts = fields_of(first), fields_of(second), -(-key_count(call) // part)
    batches, heads, rows, dim = entry.batches, entry.heads, entry.query_tokens, entry.value_dim
    states = parts * batches * heads * rows
    entry.parts, entry.part_keys, entry.fresh = parts, part, 1
    entry.acc, entry.m = room, room + states * dim * itemsize
    entry.l = room + states * (dim + 1) * itemsize
    entry.acc_strides = heads * rows * dim, rows * dim, dim
    entry.stat_strides = heads * rows, rows, 1
    entry.out = entry.lse = 0
    merging.partial, merging.merged, merging.piece_count = room, parts, 0
    return first, second


def is_one_run(call: np.ndarray) -> bool:
    """Return whether the keys of ``call`` can be divided: without gaps, and with pieces that end where a part may end.

    Tiles begin at the start of their piece. A part that ended within a tile would leave all of it to both neighbours.
    """
    entry = fields_of(call)
    neighbours = pairwise(entry.pieces[: entry.piece_count])
    return all(a.start + a.tokens == b.start and not a.tokens % PART_UNIT for a, b in neighbours)


def key_count(call: np.ndarray) -> int:
    """Return the number of keys of ``call``."""
    entry = fields_of(call)
    return sum(piece.tokens for piece in entry.pieces[: entry.piece_count])
