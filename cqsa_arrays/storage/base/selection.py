"""NumPy indexing for arrays that are not in memory: the selected elements are read, and then indexed in memory."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

import numpy as np

from .placement import Indices

_Index = Any
"""The part of a key for one axis: an int, a slice or an array of ints."""


def select(
    shape: tuple[int, ...], dtype: np.dtype, key: Any, read: Callable[[list[Indices]], np.ndarray]
) -> np.ndarray:
    """Return ``array[key]`` as NumPy does. ``read`` returns the elements at some indices of every axis of the array.

    Accepts every key that NumPy accepts, and raises IndexError for the same ones.
    """
    selected = np.broadcast_to(np.uint8(0), shape)[key]  # NumPy checks the key; takes a byte per selected element
    if selected.size == 0:
        return np.empty(selected.shape, dtype)
    # Split the key in two: the indices to read on each axis, and a key that selects the result from what was read.
    wanted: list[Indices] = []
    key_in_memory = []
    for part in _expand_key(key, len(shape)):
        if _consumes_no_axis(part):
            key_in_memory.append(part)
            continue
        axis = len(wanted)
        indices, part_in_memory = _split_index(part, shape[axis])
        wanted.append(indices)
        key_in_memory.append(part_in_memory)
    return read(wanted)[tuple(key_in_memory)]


def gathers_rows(key: Any, rank: int) -> bool:
    """Whether ``key`` has indices that are no vector, and takes whole slices of an array of ``rank`` for each.

    >>> gathers_rows([[3, 1]], 2), gathers_rows([3, 1], 2), gathers_rows(([[3, 1]], [[0, 0]]), 2)
    (True, False, False)
    """
    parts = key if isinstance(key, tuple) else (key,)
    arrays = [np.asarray(part) for part in parts if not (_consumes_no_axis(part) or isinstance(part, (slice, int)))]
    return len(arrays) < rank and any(array.ndim != 1 and array.dtype.kind in "iu" for array in arrays)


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


def _split_index(part: _Index, length: int) -> tuple[Indices, _Index]:
    """Return the ascending indices to read on an axis of ``length``, and the key that selects ``part`` from them."""
    if isinstance(part, slice):
        wanted = range(length)[part]
        return (wanted, slice(None)) if wanted.step > 0 else (wanted[::-1], slice(None, None, -1))
    if isinstance(part, int):
        index = range(length)[part]
        return range(index, index + 1), 0
    indices, inverse = np.unique(np.where(part < 0, part + length, part), return_inverse=True)
    return indices, inverse.reshape(part.shape)
