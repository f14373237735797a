"""Arrays of pandas and xarray, whose labels can reorder them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...scoring.recipes import has_labels
from ...system.disks import absolute_path
from ...system.library_internals import is_lazy_in_xarray, is_of_scipy_engine, scipy_engine_variable
from ..base.layout import Layout
from ..boxes.memory import HostBoxes
from ..coordinates.stored_labels import StoredLabels, UnreadableLabelsError, as_labels
from ..libraries.dask_arrays import dask_array_in, loaded
from ..libraries.labelled import labelled_source, labelled_values
from ..libraries.sliced import is_frame
from ..metadata.conventions import library_of
from ..sources.box_source import BoxSource
from ..sources.source import TokenSource
from .argument import Argument
from .regions import FileRegion

# A longer coordinate without an index is not loaded, because it would take memory outside the budget.
MAX_LOADED_LABELS = 1 << 20
# It is read in blocks of this many labels, because each read of a lazy array has a fixed cost.
BLOCK_LABELS = 1 << 16


class LabelledArray(Argument):
    """An array with the methods of pandas. If it holds plain numbers in memory, they are used without slices."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return has_labels(given)

    @property
    def has_indexes(self) -> bool:
        return has_labels(self.given)  # a Variable of xarray has none

    def _open_tokens(self, layout: str | Layout | None) -> TokenSource:
        source = labelled_source(self.given, self.role, layout, self.positions) if self.has_indexes else None
        return super()._open_tokens(layout) if source is None else source

    def boxes(self, *, expects_gaps: bool = False) -> BoxSource:
        labelled = labelled_values(self.given, self.role) if self.has_indexes else None
        if labelled is None:
            return super().boxes(expects_gaps=expects_gaps)
        return HostBoxes(labelled.values, self.role, () if labelled.is_view else labelled.originals)


class Frame(LabelledArray):
    """A DataFrame or a Series."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return is_frame(given)

    @property
    def dimensions(self) -> tuple[Any, ...] | None:
        return None

    @property
    def indexes(self) -> list[Any]:
        return list(self.given.axes)

    @property
    def can_mark_missing_flags(self) -> bool:
        return bool(self.given.ndim == 1 and self.given.dtype != np.bool_)


class XarrayArray(LabelledArray):
    """A DataArray or a Variable, in memory, in a file or of Dask."""

    @staticmethod
    def accepts(given: Any) -> bool:
        xarray = sys.modules.get("xarray")
        is_proxy = xarray is not None and isinstance(given, xarray.DataArray)
        return is_proxy or library_of(given) == "xarray"

    @property
    def indexes(self) -> list[Any]:
        if not hasattr(type(self.given), "xindexes"):
            return []
        return [labels_of_dimension(self.given, name) for name in self.dimensions or ()]

    @property
    def coordinates(self) -> Mapping[Any, Any] | None:
        return self.given.coords if isinstance(self.given, sys.modules["xarray"].DataArray) else None

    @property
    def is_computed(self) -> bool:
        return self.given.chunks is not None  # it holds an array of Dask

    @property
    def reads_only_its_files(self) -> bool:
        return is_lazy_in_xarray(self.given)

    @property
    def place(self) -> FileRegion | None:
        if not is_of_scipy_engine(self.given):  # others wrap an array of the library that reads them
            return None
        file, name = scipy_engine_variable(self.given)
        # Without a map, SciPy has read all of it.
        return FileRegion(absolute_path(file.filename), f"/{name}") if file.use_mmap else None

    @property
    def is_copied(self) -> bool:
        return hasattr(self.given, "dtype")  # a Dataset has none


class CoordinateLabels(StoredLabels):
    """The labels of a coordinate of xarray that is too long or unfit for a pandas index. They reorder nothing."""

    def __init__(self, coordinate: Any) -> None:
        self._coordinate = coordinate
        lazy = dask_array_in(coordinate)
        self.place = f"coordinate {id(coordinate)}" if lazy is None else lazy.name
        self.dimension = coordinate.dims[0]
        self._block: tuple[Range, np.ndarray] | None = None

    def __len__(self) -> int:
        return len(self._coordinate)

    def __getitem__(self, part: slice) -> np.ndarray:
        start, stop, _ = part.indices(len(self))
        block = self._block
        if block is None or start < block[0].start or stop > block[0].stop:
            block = self._read(Range(start, min(len(self), max(stop, start + BLOCK_LABELS))))
            self._block = block
        indices, labels = block
        return labels[start - indices.start : stop - indices.start]

    def _read(self, indices: Range) -> tuple[Range, np.ndarray]:
        try:
            labels = np.asarray(loaded(self._coordinate[indices.slice]).values)
        except Exception as error:  # a lazy array may run any code
            raise UnreadableLabelsError(f"the coordinate {self.dimension!r} cannot be read: {error!r}") from error
        return indices, as_labels(labels, {}) if labels.dtype.kind in "SU" else labels

    @property
    def reordering_advice(self) -> str:
        by_label = f"To pair them by label, give the coordinate an index, with set_xindex({self.dimension!r})."
        return f"{by_label} To pair them by position, pass .values."


def pandas_index(array: Any, dimension: Any) -> Any:
    """Return the pandas index of a dimension of a DataArray; None if it has no index, or one of another kind."""
    index = array.xindexes.get(dimension)
    if index is None:
        return None
    try:
        return index.to_pandas_index()
    except TypeError:
        return None


def labels_of_dimension(array: Any, dimension: Any) -> Any:
    """Return the labels of a dimension of a DataArray, from its index or else its coordinate; None if it has none."""
    index = pandas_index(array, dimension)
    if index is not None:
        return index
    coordinate = array.coords.variables.get(dimension)
    if coordinate is None or coordinate.dims != (dimension,):
        return None
    if len(coordinate) > MAX_LOADED_LABELS:
        return CoordinateLabels(coordinate)
    try:
        index = loaded(coordinate).to_index().to_flat_index()
        if index.dtype == object:
            hash(tuple(index))  # labels must be hashable to be matched
    except Exception:  # noqa: BLE001 - labels may be any objects, and must not end a call that needs none
        return CoordinateLabels(coordinate)
    return index
