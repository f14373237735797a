"""The result of a ufunc on patches of one element, which a call must not take for a mask or bias."""

from __future__ import annotations

from typing import Any, SupportsIndex

import numpy as np

from .argument import Argument


class CellColumn(np.ndarray):
    """An array of shape (cells, 1) that behaves like any other, but may be ``is_from_patches``.

    As a mask or bias, patches apply to the keys, but a column applies to the queries. So the meaning of a column that
    was computed from patches is unclear. That holds after ``astype`` and further ufuncs too, but not for other arrays
    made from it, such as ``.T`` or ``.reshape``, which say where the cells go.
    """

    is_from_patches = False

    def astype(self, *arguments: Any, **keywords: Any) -> Any:
        converted = np.asarray(self).astype(*arguments, **keywords)
        return marked(converted, len(self)) if self.is_from_patches else converted

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = False, /) -> Any:
        if return_scalar or not array.ndim:
            return array[()]
        if self.is_from_patches:
            return marked(array, len(self))
        return array

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        return np.asarray(self).__reduce_ex__(protocol)

    def __repr__(self) -> str:
        return repr(np.asarray(self))


def marked(result: Any, cell_count: int) -> Any:
    """Mark the ``result`` of a ufunc as ``is_from_patches``, if it is a NumPy array of shape (cells, 1)."""
    if type(result) is not np.ndarray or result.shape != (cell_count, 1):
        return result
    column = result.view(CellColumn)
    column.is_from_patches = True
    return column


class ResultOfUfunc(Argument):
    """A CellColumn."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return isinstance(given, CellColumn)
