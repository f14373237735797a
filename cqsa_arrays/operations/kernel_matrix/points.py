"""A matrix's own copy of its points, so that the caller may change, close or delete the originals."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from ...calls.request import Pass
from ...scoring.ranges import Range
from ...skipping.bounds.token_tables import with_tokens
from ...skipping.inputs.reading import each_block, read_block
from ...skipping.inputs.scratch import ScratchFile, ScratchSource
from ...storage import HostSource, Layout, TokenSource
from ...storage.base.dtypes import block_rows
from ...storage.sources.inputs import Inputs
from ...system.maps import allocate

# The share of the host's budget for the copy of each set of points. A larger set is copied to a file.
POINTS_SHARE = 1 / 16
_ONLY_HEAD = (0, 0)


def copy_of(
    points: TokenSource, dtype: str, name: str, room_bytes: int, scratch: str | None, chosen: np.ndarray | None = None
) -> TokenSource:
    """Return a copy of ``points`` as ``dtype``: in memory if it fits ``room_bytes``, or else in a file in ``scratch``.

    ``chosen`` has a flag for each point, if only some are copied. Raises StorageError if the points cannot be read, or
    the file cannot be written.
    """
    _, _, count, dim = points.shape
    blocks = blocks_of(points, dtype)
    if chosen is not None:
        count = int(np.count_nonzero(chosen))
        blocks = _chosen_blocks(blocks, chosen)
    point_bytes = dim * np.dtype(dtype).itemsize
    if count * point_bytes <= room_bytes:
        array = allocate((count, dim), dtype)
        for some, block in blocks:
            array[some.slice] = block
        return HostSource(array, Layout("nd"), name)
    file = ScratchFile(scratch)
    file.require_space(count * point_bytes)
    for some, block in blocks:
        file.write(np.ascontiguousarray(block), some.start * point_bytes)
    copy = ScratchSource(file, (1, 1, count, dim), np.dtype(dtype), name)
    copy.content_key = file  # by which a plan sees that q is k
    return copy


def part_of(
    checked: Pass, rows: np.ndarray, keys: np.ndarray, budget_bytes: int, held_bytes: int, scratch: str | None
) -> Pass:
    """Return the pass of the flagged ``rows`` and ``keys``, within what ``held_bytes`` leave of the budget."""
    dtype = checked.rows.dtype.name
    room_bytes = int((budget_bytes - held_bytes) * POINTS_SHARE)
    q = copy_of(checked.inputs.q, dtype, "x", room_bytes, scratch, rows)
    k = checked.inputs.k
    if not keys.all():
        k = copy_of(k, dtype, "y", room_bytes, scratch, keys)
    request = checked.request.with_state(earlier_bytes=held_bytes + 2 * room_bytes)
    score = with_tokens(checked.attention.score, np.flatnonzero(rows), np.flatnonzero(keys))
    attention = replace(checked.attention, score=score)
    return replace(checked, request=request, inputs=Inputs(q=q, k=k), rows=q, attention=attention)


def _chosen_blocks(
    blocks: Iterator[tuple[Range, np.ndarray]], chosen: np.ndarray
) -> Iterator[tuple[Range, np.ndarray]]:
    start = 0
    for some, block in blocks:
        kept = block[chosen[some.slice]]
        if len(kept):
            yield Range(start, start + len(kept)), kept
        start += len(kept)


def are_equal(x: TokenSource, y: TokenSource, dtype: str) -> bool:
    """Whether both have the same points. They are read up to the first difference, unless they are one array."""
    if x.shape != y.shape:
        return False
    if x.content_key is not None and x.content_key == y.content_key:
        return True
    for some, of_x in blocks_of(x, dtype):
        of_y = read_block(y, _ONLY_HEAD, some, dtype)
        if not np.array_equal(of_x, of_y, equal_nan=True):
            return False
    return True


def blocks_of(points: TokenSource, dtype: str | np.dtype) -> Iterator[tuple[Range, np.ndarray]]:
    """Yield the rows and the coordinates of each block of ``points``."""
    _, _, count, dim = points.shape
    for some in each_block(Range(0, count), block_rows(8 * dim)):
        yield some, read_block(points, _ONLY_HEAD, some, dtype)
