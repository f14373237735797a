"""NumPy indexing for data that need HDF5: the selected elements are read box by box, then indexed in memory."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import Any

import h5py
import numpy as np

from ...system.arithmetic import round_up
from ..base.placement import Indices
from ..base.selection import select
from ..base.tiles import tile_shape
from .slabs import fills_unwritten, read_slab

# The largest box that is read for some of its elements, unless one compressed chunk is larger.
MAX_BOX_BYTES = 4 << 20
# A chunk up to this size takes less time to read than a further call of HDF5.
SMALL_CHUNK_BYTES = 64 << 10


def read_selection(dataset: h5py.Dataset, key: Any, dtype: np.dtype, shape: tuple[int, ...]) -> np.ndarray:
    """Return ``array[key]``, as NumPy does, for the array of ``shape`` in ``dataset``, whose bits are ``dtype``."""
    return select(shape, dtype, key, lambda wanted: read_indices(dataset, wanted, dtype))


def read_indices(dataset: h5py.Dataset, wanted: Sequence[Indices], dtype: np.dtype) -> np.ndarray:
    """Return the elements at the ``wanted`` indices of every axis. Others are read only within their chunks."""
    elements = np.empty([len(indices) for indices in wanted], dtype)
    runs = _runs_of_axes(dataset, wanted, dtype.itemsize)
    is_filled = fills_unwritten(dataset)
    for box in itertools.product(*runs):
        parts = [indices[run] for indices, run in zip(wanted, box, strict=True)]
        elements[box] = _read_box(dataset, parts, dtype, is_filled=is_filled)
    return elements


def _runs_of_axes(dataset: h5py.Dataset, wanted: Sequence[Indices], itemsize: int) -> list[list[slice]]:
    """Split the ``wanted`` indices of each axis, so that one run of each makes a small box. No two share a chunk.

    Only a large chunk without filters is divided, because HDF5 reads just the wanted part of it.
    """
    if all(isinstance(indices, range) for indices in wanted):  # the box has nothing but the wanted elements
        return [[slice(0, len(indices))] for indices in wanted]
    chunk = dataset.chunks or (1,) * len(wanted)
    chunk_bytes = math.prod(chunk) * itemsize
    if chunk_bytes > MAX_BOX_BYTES and not dataset.id.get_create_plist().get_nfilters():
        tile = tile_shape(chunk, itemsize, max_bytes=MAX_BOX_BYTES)
    else:
        ends = [round_up(int(indices[-1]) + 1, length) for indices, length in zip(wanted, chunk, strict=True)]
        tile = tile_shape(tuple(ends), itemsize, chunk, max_bytes=MAX_BOX_BYTES)
    joins_chunks = chunk_bytes <= SMALL_CHUNK_BYTES
    return [_runs(*axis, joins_chunks=joins_chunks) for axis in zip(wanted, chunk, tile, strict=True)]


def _runs(indices: Indices, chunk_length: int, tile_length: int, *, joins_chunks: bool) -> list[slice]:
    """Split ascending ``indices`` between tiles, and an array of them also at gaps that are longer than a chunk.

    If it ``joins_chunks``, a gap counts only if it has a whole chunk.
    """
    if isinstance(indices, range):
        borders = range(round_up(indices[0] + 1, tile_length), indices[-1] + 1, tile_length)
        cuts = sorted({bisect_left(indices, border) for border in borders})
    else:
        is_far = np.diff(indices // chunk_length) > 1 if joins_chunks else np.diff(indices) > chunk_length
        cuts = (np.flatnonzero(is_far | (np.diff(indices // tile_length) > 0)) + 1).tolist()
    return [slice(a, b) for a, b in itertools.pairwise([0, *cuts, len(indices)])]


def _read_box(
    dataset: h5py.Dataset, parts: list[range | np.ndarray], dtype: np.dtype, *, is_filled: bool
) -> np.ndarray:
    """Read the elements at ``parts`` of every axis, without conversion, in one read of the box around them."""
    steps = [part.step if isinstance(part, range) else 1 for part in parts]
    start = tuple(int(part[0]) for part in parts)
    count = tuple((int(part[-1]) - int(part[0])) // step + 1 for part, step in zip(parts, steps, strict=True))
    box = np.empty(count, dtype)
    read_slab(dataset, start, box, step=steps, is_filled=is_filled)
    if all(isinstance(part, range) for part in parts):
        return box
    in_box = [
        np.arange(length) if isinstance(part, range) else part - part[0]
        for part, length in zip(parts, count, strict=True)
    ]
    return box[np.ix_(*in_box)]
