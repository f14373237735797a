"""Read xarray and pandas arrays in memory like NumPy's. One slice of theirs takes as long as a small call."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from ...system.library_internals import xarray_contents
from ..base.dtypes import SUPPORTED, element_dtype
from ..base.layout import Layout, parse_layout
from ..metadata.conventions import is_read_by_xarray
from ..metadata.shown_numbers import has_unwritten_floats, input_encoding
from .backing import backing_arrays
from .host import HostSource, is_mapped
from .sliced import LIBRARY_BYTES, element_type, is_frame

# A copy of this many elements takes no more memory than reading them by slices.
MAX_COPIED_ELEMENTS = LIBRARY_BYTES // 8
_USUAL_DTYPES = frozenset(SUPPORTED.values())


class LabelledValues(NamedTuple):
    """The ``values`` of an array of xarray or pandas, and the NumPy arrays in it, of which they may be a copy."""

    values: np.ndarray
    originals: list[Any]

    @property
    def is_view(self) -> bool:
        return bool(np.may_share_memory(self.values, self.originals[0]))


def labelled_values(array: Any, argument: str) -> LabelledValues | None:
    """Return the elements of ``array``; None if they must be read by slicing. Raises ArgumentError for their type."""
    if is_frame(array):
        originals = list(backing_arrays(array))
        values = _frame_values(array, originals)
    else:
        values = _xarray_values(array, argument)
        originals = [values]
    if values is None or not originals or any(map(is_mapped, originals)):
        return None
    if _needs_decoding(array, values, argument):
        return None  # only slices are decoded
    element_dtype(values.dtype, argument)
    return LabelledValues(values, originals)


def labelled_source(
    array: Any, argument: str, layout: str | Layout | None, positions: Mapping[str, np.ndarray] | None
) -> HostSource | None:
    """Return a source over the elements of ``array``; None if it needs a ``SlicedSource``, which has these arguments.

    An array that ``positions`` reorder, or whose columns are apart in memory, is copied if it is small.
    """
    labelled = labelled_values(array, argument)
    if labelled is None:
        return None
    values, originals = labelled
    axes = parse_layout(layout, values.ndim, argument)
    if positions:
        if values.size > MAX_COPIED_ELEMENTS:
            return None
        for letter, indices in positions.items():
            values = values.take(indices, axes.name.index(letter))

    source = HostSource(values, axes, argument)
    if not np.may_share_memory(values, originals[0]):
        source.copied_from = originals
        source.held_bytes = values.nbytes
    if positions:
        source.positions = positions
        source.description = f"{argument}, in memory, reordered by its labels"
    return source


def _needs_decoding(array: Any, values: np.ndarray, argument: str) -> bool:
    """Whether some ``values`` of ``array`` may be missing or in doubt."""
    if array.attrs or is_read_by_xarray(array):
        return input_encoding(array, values.dtype, argument, values) is not None
    return not is_frame(array) and has_unwritten_floats(values)


def _xarray_values(array: Any, argument: str) -> np.ndarray | None:
    """Return the NumPy array in a DataArray; None if it holds another kind."""
    values = xarray_contents(array) if hasattr(array, "variable") else None
    if type(values) is not np.ndarray or values.ndim == 0:
        return None
    if values.dtype not in _USUAL_DTYPES and element_type(array, argument) != values.dtype:
        return None
    return values


def _frame_values(frame: Any, originals: list[Any]) -> np.ndarray | None:
    """Return the values of a DataFrame or Series; None unless all its columns hold plain numbers."""
    is_one_array = len(originals) == 1 and originals[0].shape == frame.shape[::-1]
    if frame.ndim == 1:
        dtypes = {frame.dtype}
    elif is_one_array:  # listing the types of the columns takes as long as a small call
        dtypes = {originals[0].dtype}
    else:
        dtypes = set(frame.dtypes.to_numpy())
    if not all(isinstance(dtype, np.dtype) and dtype.kind in "biuf" for dtype in dtypes):
        return None
    common = np.result_type(bool, *dtypes)  # in this machine's byte order
    is_view = is_one_array and dtypes == {common}
    if not is_view and frame.size > MAX_COPIED_ELEMENTS:
        return None
    return frame.to_numpy(common)
