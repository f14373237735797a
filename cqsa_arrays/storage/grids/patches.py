"""Patches as users see them: a lazy array with a row for each cell of a grid."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from numbers import Number
from typing import Any

import numpy as np

from ...scoring.masking.base import Mask
from ...scoring.masking.condition import as_mask
from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.wording import Choice, Phrase
from .. import h5
from ..base.dtypes import element_dtype
from ..base.layout import Layout
from ..base.placement import Indices
from ..base.selection import select
from ..kinds.column import marked
from ..kinds.describe import describe_argument
from ..kinds.hdf5 import is_dataset
from ..opening.disk_array import DiskArray
from ..sources.box_source import BoxSource
from ..sources.flags import flags_error, refuse_flags
from ..sources.inputs import MASKS, PAIRS
from ..sources.source import SourceMaker
from .geometry import PatchGeometry, shape_text
from .source import KEYS, ROWS, PatchSource, copy_lazy_arrays

# The name of the array in errors: that of the argument of ``patches``.
ARRAY = "array"
_MASK_OPERATORS: dict[np.ufunc, Callable[[Mask, Mask], Mask]] = {
    np.bitwise_and: operator.and_,
    np.bitwise_or: operator.or_,
}


@dataclass(frozen=True, eq=False, repr=False)
class Patches(SourceMaker):
    """The patches of an array, returned by `patches`: one row for each cell of a grid, made only when it is read.

    Pass it to `attention`, `log_sum_exp` or `top_k`. To look at some rows, index it like a 2-D NumPy array.
    ``np.asarray`` makes all rows. It can be pickled if its array can. As a mask, it combines with others by ``&`` and
    ``|``, and ``~`` inverts it.
    """

    array: Any
    geometry: PatchGeometry

    @property
    def shape(self) -> tuple[int, int]:
        """The number of cells, and the length of a row."""
        return self.geometry.cell_count, self.geometry.row_length

    @property
    def grid(self) -> tuple[int, ...]:
        """The shape of the grid, as `grid_window` takes it."""
        return self.geometry.grid

    @property
    def dtype(self) -> np.dtype:
        """The dtype of the rows."""
        with closing(self.source()) as source:
            return source.dtype

    @property
    def ndim(self) -> int:
        return 2

    def __len__(self) -> int:
        return self.geometry.cell_count

    def __iter__(self) -> Iterator[np.ndarray]:
        """Yield the rows. Without this method, pandas takes the patches for a single value."""
        for row in range(len(self)):
            yield self[row]

    def __getitem__(self, key: Any) -> np.ndarray:
        with closing(self.source()) as source:
            return select(self.shape, source.dtype, key, lambda wanted: _read_wanted(source, wanted))

    def __array__(self, dtype: np.dtype | None = None, copy: bool | None = None) -> np.ndarray:
        if copy is False:
            raise ValueError("patches are not stored, so they cannot be viewed without a copy")
        return np.asarray(self[...], dtype)

    def __eq__(self, other: object) -> Any:
        if not isinstance(other, Number):
            return NotImplemented  # a NumPy array then makes the comparison
        return self.__array_ufunc__(np.equal, "__call__", self, other)

    def __ne__(self, other: object) -> Any:
        if not isinstance(other, Number):
            return NotImplemented
        return self.__array_ufunc__(np.not_equal, "__call__", self, other)

    __hash__ = object.__hash__  # defining __eq__ would remove it

    def __invert__(self) -> Mask:
        return ~as_mask(self)

    def __and__(self, other: Any) -> Mask:
        return as_mask(self) & other

    def __or__(self, other: Any) -> Mask:
        return as_mask(self) | other

    def __rand__(self, other: Any) -> Mask:
        return as_mask(other) & as_mask(self)

    def __ror__(self, other: Any) -> Mask:
        return as_mask(other) | as_mask(self)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **keywords: Any) -> Any:
        """Apply ``ufunc`` to the rows, except in ``array & patches``: as one column, they would hide queries."""
        combine = _MASK_OPERATORS.get(ufunc)
        if combine is not None and method == "__call__":
            if keywords:  # as in ``array &= patches``
                return NotImplemented
            return combine(*map(as_mask, inputs))
        if any(isinstance(value, Patches) for value in (*keywords.get("out", ()), keywords.get("where"))):
            return NotImplemented
        arrays = (np.asarray(value) if isinstance(value, Patches) else value for value in inputs)
        result = getattr(ufunc, method)(*arrays, **keywords)
        if self.geometry.row_length > 1 or "out" in keywords:
            return result
        if isinstance(result, tuple):
            return tuple(marked(array, len(self)) for array in result)
        return marked(result, len(self))

    def __repr__(self) -> str:
        return f"<Patches {self.shape}: {self.geometry}>"

    def with_array(self, array: Any) -> Patches:
        """Return the same patches of another array with the same axes, such as a copy in a file."""
        return Patches(array, replace(self.geometry, array_shape=tuple(array.shape)))

    def open_cells(self) -> BoxSource:
        """Open its array; the caller closes it. Raises as ``source``."""
        expects_gaps = self.geometry.fill is not None or self.geometry.is_presence
        cells = describe_argument(self.array, ARRAY).boxes(expects_gaps=expects_gaps)
        if cells.shape != self.geometry.array_shape:
            cells.close()
            expected = f"the shape that it had when its patches were made, {shape_text(self.geometry.array_shape)}"
            found = f"the shape {shape_text(cells.shape)}"
            sentence = (
                f"its shape has changed from {shape_text(self.geometry.array_shape)} to {shape_text(cells.shape)} since"
                " its patches were made"
            )
            raise ArgumentError(ARRAY, found, expected, "Call cqsa.patches again.", sentence=sentence)
        return cells

    def source(self, argument: str = ARRAY, layout: str | Layout | None = None) -> PatchSource:
        """Open the source of the input ``argument``; the caller closes it. Raises ArgumentError or StorageError.

        A mask or bias lies along the keys, unless the ``layout`` of a transposed one says otherwise.
        """
        geometry = self.geometry
        is_mask = argument in ("mask", *MASKS)
        own_layout = ROWS
        if is_mask or argument in PAIRS:
            _require_one_element(geometry, argument)
            own_layout = ROWS if layout == Layout("n") else KEYS
        if not is_mask and argument != ARRAY:
            _refuse_flags(self.array, argument)
        cells = self.open_cells()
        array_key = cells.content_key or (self.array.stored if isinstance(self.array, DiskArray) else id(self.array))
        source = PatchSource(cells, geometry, own_layout, array_key=array_key, is_mask=is_mask)
        try:
            element_dtype(source.dtype, argument)
        except ArgumentError as error:  # booleans
            source.close()
            remedy = Phrase.of("Make the patches with ", Choice("dtype", "float32"), ".")
            raise error.with_remedy(remedy) from None
        if geometry.is_presence or (argument == "q" and source.fills_cells):
            source.reserve_missing_cells()
        return source


def _refuse_flags(array: Any, argument: str) -> None:
    """Raise ArgumentError if ``array`` has flags that are stored as an enum or a bit field."""
    if isinstance(array, DiskArray):
        refuse_flags(array.stored, argument)
    elif is_dataset(array) and array and h5.stored.dtype_of_flags(array) is not None:  # a closed one is refused later
        raise flags_error(h5.stored.location_of(array), argument)


def _require_one_element(geometry: PatchGeometry, argument: str) -> None:
    if geometry.row_length > 1 and not geometry.is_presence:
        expected = "patches of size 1 without channels, which have one element for each key"
        remedy = "Pass cqsa.patches(array, 1), where the array has the shape of the grid."
        raise ArgumentError(argument, str(geometry), expected, remedy)


def _read_wanted(source: PatchSource, wanted: Sequence[Indices]) -> np.ndarray:
    """Return the ``wanted`` columns of the wanted rows, which ascend."""
    rows, columns = wanted
    if 2 * len(rows) > source.geometry.cell_count:  # most of the array will be read anyway
        copy_lazy_arrays([source])
    elements = np.empty((len(rows), source.shape[3]), source.dtype)
    if isinstance(rows, range) and rows.step == 1:
        source.read_rows(Range(rows.start, rows.stop), elements)
    else:
        for position, row in enumerate(map(int, rows)):
            source.read_rows(Range(row, row + 1), elements[position : position + 1])
    return elements if len(columns) == source.shape[3] else elements[:, columns]


def cells_of(array: Any) -> Any:
    """Return the array of which ``array`` is the patches, or else ``array`` itself."""
    return array.array if isinstance(array, Patches) else array
