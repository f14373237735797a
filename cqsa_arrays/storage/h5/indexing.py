"""NumPy indexing for data that need HDF5: the selected elements are read box by box, then indexed in memory."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import h5py
import numpy as np

from ..base.placement import Indices
from ..base.selection import select
from .slabs import fills_unwritten, read_slab


def read_selection(dataset: h5py.Dataset, key: Any, dtype: np.dtype, shape: tuple[int, ...]) -> np.ndarray:
    """Return ``array[key]``, as NumPy does, for the array of ``shape`` in ``dataset``, whose bits are ``dtype``."""
    return select(shape, dtype, key, lambda wanted: read_indices(dataset, wanted, dtype))


def read_indices(dataset: h5py.Dataset, wanted: Sequence[Indices], dtype: np.dtype) -> np.ndarray:
    """Return the elements at the ``wanted`` indices of every axis. Others are read only within their chunks."""
    elements = np.empty([len(indices) for indices in wanted], dtype)
    gaps = dataset.chunks or (1,) * len(wanted)
    runs = [_runs(indices, gap) for indices, gap in zip(wanted, gaps, strict=True)]
    is_filled = fills_unwritten(dataset)
    for box in itertools.product(*runs):
        parts = [indices[run] for indices, run in zip(wanted, box, strict=True)]
        elements[box] = _read_box(dataset, parts, dtype, is_filled=is_filled)
    return elements


def _runs(indices: range | np.ndarray, gap: int) -> list[slice]:
    """Split ascending ``indices`` where the next one is more than ``gap`` away."""
    if isinstance(indices, range):
        return [slice(0, len(indices))]
    cuts = np.flatnonzero(np.diff(indices) > gap) + 1
    return [slice(a, b) for a, b in itertools.pairwise([0, *cuts.tolist(), len(indices)])]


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
