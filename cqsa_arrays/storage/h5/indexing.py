"""NumPy indexing for data that need HDF5: the selected elements are read box by box, then indexed in memory."""

from __future__ import annotations

import itertools
import operator
from typing import Any

import h5py
import numpy as np

from .slabs import read_slab

_Index = Any
"""The part of a key for one axis: an int, a slice or an array of ints."""


def read_selection(dataset: h5py.Dataset, key: Any, dtype: np.dtype) -> np.ndarray:
    """Return ``array[key]``, as NumPy does, for the array in ``dataset``. Its stored bits are elements of ``dtype``.

    On each axis, only the selected indices are read, and those between them in the same chunks. Accepts every key that
    NumPy accepts, and raises IndexError for the same ones.
    """
    shape = dataset.shape
    selected = np.broadcast_to(np.uint8(0), shape)[key]  # NumPy checks the key; takes a byte per selected element
    if selected.size == 0:
        return np.empty(selected.shape, dtype)
    # Split the key in two: the indices to read on each axis, and a key that selects the result from what was read.
    wanted: list[range | np.ndarray] = []
    key_in_memory = []
    for part in _expand_key(key, len(shape)):
        if _consumes_no_axis(part):
            key_in_memory.append(part)
            continue
        axis = len(wanted)
        indices, part_in_memory = _split_index(part, shape[axis])
        wanted.append(indices)
        key_in_memory.append(part_in_memory)
    return _read(dataset, wanted, dtype)[tuple(key_in_memory)]


def _expand_key(key: Any, rank: int) -> list[Any]:
    """Expand ``key`` to one part per axis: masks become indices, an ellipsis and missing parts become full slices."""
    parts: list[Any] = []
    for part in key if isinstance(key, tuple) else (key,):
        if _consumes_no_axis(part) or isinstance(part, slice):
            parts.append(part)
            continue
        array = np.asarray(part)
        if array.dtype == bool:
            parts += array.nonzero() if array.ndim else [array[()]]
        else:
            parts.append(array.astype(np.intp) if array.ndim else operator.index(array[()]))
    indexed_axes = len([part for part in parts if not _consumes_no_axis(part)])
    rest = [slice(None)] * (rank - indexed_axes)
    ellipsis_index = next((i for i, part in enumerate(parts) if part is Ellipsis), len(parts))
    return parts[:ellipsis_index] + rest + parts[ellipsis_index:]


def _consumes_no_axis(part: _Index) -> bool:
    """Whether ``part`` is None, a single boolean or an ellipsis.

    An ellipsis in the key is kept, because it makes a difference for an array of rank 0.
    """
    return part is None or part is Ellipsis or isinstance(part, (bool, np.bool_))


def _split_index(part: _Index, length: int) -> tuple[range | np.ndarray, _Index]:
    """Return the ascending indices to read on an axis of ``length``, and the key that selects ``part`` from them."""
    if isinstance(part, slice):
        wanted = range(length)[part]
        return (wanted, slice(None)) if wanted.step > 0 else (wanted[::-1], slice(None, None, -1))
    if isinstance(part, int):
        index = range(length)[part]
        return range(index, index + 1), 0
    indices, inverse = np.unique(np.where(part < 0, part + length, part), return_inverse=True)
    return indices, inverse.reshape(part.shape)


def _read(dataset: h5py.Dataset, wanted: list[range | np.ndarray], dtype: np.dtype) -> np.ndarray:
    """The elements of ``dataset`` at the ``wanted`` indices of every axis."""
    elements = np.empty([len(indices) for indices in wanted], dtype)
    gaps = dataset.chunks or (1,) * len(wanted)
    runs = [_runs(indices, gap) for indices, gap in zip(wanted, gaps, strict=True)]
    for box in itertools.product(*runs):
        parts = [indices[run] for indices, run in zip(wanted, box, strict=True)]
        elements[box] = _read_box(dataset, parts, dtype)
    return elements


def _runs(indices: range | np.ndarray, gap: int) -> list[slice]:
    """Split ascending ``indices`` where the next one is more than ``gap`` away."""
    if isinstance(indices, range):
        return [slice(0, len(indices))]
    cuts = np.flatnonzero(np.diff(indices) > gap) + 1
    return [slice(a, b) for a, b in itertools.pairwise([0, *cuts.tolist(), len(indices)])]


def _read_box(dataset: h5py.Dataset, parts: list[range | np.ndarray], dtype: np.dtype) -> np.ndarray:
    """Read the elements at ``parts`` of every axis, without conversion, in one read of the box around them."""
    steps = [part.step if isinstance(part, range) else 1 for part in parts]
    start = tuple(int(part[0]) for part in parts)
    count = tuple((int(part[-1]) - int(part[0])) // step + 1 for part, step in zip(parts, steps, strict=True))
    box = np.empty(count, dtype)
    read_slab(dataset, start, box, step=steps)
    if all(isinstance(part, range) for part in parts):
        return box
    in_box = [
        np.arange(length) if isinstance(part, range) else part - part[0]
        for part, length in zip(parts, count, strict=True)
    ]
    return box[np.ix_(*in_box)]
