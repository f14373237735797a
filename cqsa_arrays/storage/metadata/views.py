"""The lazy views of h5py, and arrays whose slices take only their first axes."""

from __future__ import annotations

from typing import Any

import numpy as np

from ...system.library_internals import h5py_viewed


def viewed_dataset(array: object) -> Any:
    """Return the dataset of a view of h5py, such as ``dataset.astype("f8")``; None for everything else."""
    if not type(array).__module__.startswith("h5py."):
        return None
    return h5py_viewed(array)


def element_shape(array: Any) -> tuple[int, ...]:
    """Return the axes that the type of ``array`` holds besides its shape, as in PyTables' arrays of vectors."""
    dtype = getattr(array, "dtype", None)
    return dtype.shape if isinstance(dtype, np.dtype) else ()


class RowSliced:
    """Gives NumPy's shape, type and slicing to an ``array`` of vectors that slices only its first ``rank`` axes.

    Examples are the fields of a table in h5py, whose type holds the further axes, and the columns of PyTables.
    """

    def __init__(self, array: Any, rank: int) -> None:
        dtype = np.dtype(array.dtype)
        self._array = array
        self._rank = rank
        self.dtype = dtype.base
        # A column of PyTables names the axes of its vectors twice.
        self.shape = (*array.shape[:rank], *(dtype.shape or array.shape[rank:]))

    def __getitem__(self, key: tuple[int | slice, ...]) -> np.ndarray:
        key = (*key, *[slice(None)] * (len(self.shape) - len(key)))
        rows = self._array[key[0] if self._rank == 1 else key[: self._rank]]
        return np.asarray(rows)[..., *key[self._rank :]]
