"""NumPy indexing for data that need HDF5: the selected elements are read box by box, then indexed in memory.

This module imports h5py, so it is imported only when an HDF5 file is opened.
"""

from __future__ import annotations

import itertools
import operator
from dataclasses import dataclass
from typing import Any

import h5py
import numpy as np

from .slabs import read_slab

_Index = Any
"""The part of a key for one axis: an int, a slice or an array of ints."""


@dataclass(frozen=True, slots=True)
class _Selection:
    """The ascending ``indices`` to read along one axis, and the ``key`` that selects from what was read."""

    indices: range | np.ndarray
    key: _Index


def read_selection(dataset: h5py.Dataset, key: Any, dtype: np.dtype) -> np.ndarray:
    """Return ``array[key]``, as NumPy does, for the array in ``dataset``. Its stored bits are elements of ``dtype``.

    On each axis, only the selected indices are read, and those between them in the same chunks. Accepts every key that
    NumPy accepts, and raises IndexError for the same ones.
    """
    shape = dataset.shape
    selected = np.broadcast_to(np.uint8(0), shape)[key]  # NumPy checks the key; takes a byte per selected element
    if selected.size == 0:
        return np.empty(selected.shape, dtype)
    axes: list[_Selection] = []
    parts: list[Any] = []
    for part in _expanded(key, len(shape)):
        if _consumes_no_axis(part):
            parts.append(part)
            continue
        axes.append(_axis(part, shape[len(axes)]))
        parts.append(axes[-1].key)
    return _read(dataset, [axis.indices for axis in axes], dtype)[tuple(parts)]


def _expanded(key: Any, rank: int) -> list[Any]:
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
    rest = [slice(None)] * (rank - sum(not _consumes_no_axis(part) for part in parts))
    at = next((i for i, part in enumerate(parts) if part is Ellipsis), len(parts))
    return parts[:at] + rest + parts[at:]


def _consumes_no_axis(part: _Index) -> bool:
    """Whether ``part`` is None, a single boolean or an ellipsis.

    An ellipsis in the key is kept, because it makes a difference for an array of rank 0.
    """
    return part is None or part is Ellipsis or isinstance(part, (bool, np.bool_))


def _axis(part: _Index, length: int) -> _Selection:
    """What ``part`` of a key selects on an axis of ``length``."""
    if isinstance(part, slice):
        wanted = range(length)[part]
        return _Selection(wanted, slice(None)) if wanted.step > 0 else _Selection(wanted[::-1], slice(None, None, -1))
    if isinstance(part, int):
        index = range(length)[part]
        return _Selection(range(index, index + 1), 0)
    indices, inverse = np.unique(np.where(part < 0, part + length, part), return_inverse=True)
    return _Selection(indices, inverse.reshape(part.shape))


def _read(dataset: h5py.Dataset, wanted: list[range | np.ndarray], dtype: np.dtype) -> np.ndarray:
    """The elements of ``dataset`` at the ``wanted`` indices of every axis."""
    found = np.empty([len(indices) for indices in wanted], dtype)
    gaps = dataset.chunks or (1,) * len(wanted)
    runs = [_runs(indices, gap) for indices, gap in zip(wanted, gaps, strict=True)]
    for box in itertools.product(*runs):
        parts = [indices[run] for indices, run in zip(wanted, box, strict=True)]
        found[box] = _read_box(dataset, parts, dtype)
    return found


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
    return box[np.ix_(*(np.arange(n) if isinstance(p, range) else p - p[0] for p, n in zip(parts, count, strict=True)))]
