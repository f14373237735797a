"""Slice a lazily transposed array of xarray in its stored order, and let NumPy transpose each slice.

xarray itself would compute the indices of every element, which take about 100 bytes.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ...system.library_internals import xarray_vectorized_selection


class TransposedSelection:
    """The elements of a lazy ``variable`` at some ``indices`` for each of its axes, which broadcast to ``shape``.

    Each array of ``indices`` has a single element, or an axis of ``shape`` to itself. A key has a part for each axis.
    """

    def __init__(self, variable: Any, indices: tuple[np.ndarray, ...], shape: tuple[int, ...]) -> None:
        self.shape = shape
        self.dtype = variable.dtype
        self._selected = variable[tuple(map(_simplest_key, indices))]
        self._axes = _long_axes(indices)  # the axis of ``shape`` for each one of ``_selected``

    def __getitem__(self, key: tuple[Any, ...]) -> np.ndarray:
        block = self._selected[tuple(key[axis] for axis in self._axes)].values
        single_axes = tuple(axis for axis in range(len(self.shape)) if axis not in self._axes)
        return np.expand_dims(block.transpose(np.argsort(self._axes)), single_axes)


def transposed_selection(array: Any) -> TransposedSelection | None:
    """Return ``array`` in that form; None unless xarray has transposed it lazily, after any selection by axes."""
    selection = xarray_vectorized_selection(array)
    if selection is None or 0 in array.shape:
        return None
    variable, indices = selection
    axes = _long_axes(indices)
    is_by_axes = all(map(_is_along_one_axis, indices)) and len(set(axes)) == len(axes)
    return TransposedSelection(variable, indices, tuple(array.shape)) if is_by_axes else None


def is_evenly_spaced(indices: np.ndarray) -> bool:
    """Whether ``indices`` lie along one axis, in equal steps."""
    if not _is_along_one_axis(indices):
        return False
    steps = np.diff(indices.ravel())
    return bool((steps == steps[:1]).all())


def _is_along_one_axis(indices: np.ndarray) -> bool:
    return indices.size == max(indices.shape, default=1)


def _long_axes(indices: tuple[np.ndarray, ...]) -> list[int]:
    return [int(np.argmax(of_axis.shape)) for of_axis in indices if of_axis.size > 1]


def _simplest_key(indices: np.ndarray) -> int | slice | np.ndarray:
    """Return a number or a slice if that selects the same ``indices``. Libraries read these faster."""
    flat = indices.ravel()
    first = int(flat[0])
    if len(flat) == 1:
        return first
    if 0 <= first < flat[1] and is_evenly_spaced(flat):
        return slice(first, int(flat[-1]) + 1, int(flat[1]) - first)
    return flat
