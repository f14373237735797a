"""Labels in files: the coordinate variables of netCDF and Zarr, and the dimension scales of HDF5.

They can be as long as the tokens, so they are only read in slices.
"""

from __future__ import annotations

import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import StorageError
from ..libraries.sliced import NETCDF_LOCK, read_errors
from ..opening.inspection import Locking, opened
from ..stored_array import StoredArray
from ..zarr import store as zarr_store
from .calendar_dates import as_dates
from .placeholders import is_placeholder
from .times import time_unit

logger = logging.getLogger("cqsa_arrays")

# The attribute in which a copy of a MultiIndex keeps the names of its levels.
LEVELS = "cqsa_levels"


class StoredLabels(ABC):
    """The labels of one axis, in one file or in several. Those with the same ``place`` are the same."""

    place: str
    gaps: Sequence[Range] = ()  # the indices that have no labels, which slices leave out
    restarts: Sequence[int] = ()  # the indices at which a numbering begins again
    is_in_output: bool = False  # whether this package wrote any of them

    @abstractmethod
    def __len__(self) -> int:
        """The length of the axis."""

    @abstractmethod
    def __getitem__(self, part: slice) -> np.ndarray:
        """Read labels as numbers, dates, or text in an array of objects."""

    def part_at(self, index: int) -> str:
        """Return the name of the part that has this label; "" if the array has no parts."""
        return ""


@dataclass(frozen=True, eq=False)
class Coordinate(StoredLabels):
    """The labels of one axis: the ``variable`` at ``place``, with its ``attributes``."""

    place: str
    variable: Any
    attributes: Mapping[str, Any]
    is_in_output: bool = False

    def __len__(self) -> int:
        return self.variable.shape[0]

    @property
    def names(self) -> list[Any]:
        """The names of the levels, if the labels are a copy of a MultiIndex."""
        names = self.attributes.get(LEVELS)
        return names if isinstance(names, list) else []

    def __getitem__(self, part: slice) -> np.ndarray:
        with read_errors(self.place, part), NETCDF_LOCK:
            labels = np.asarray(self.variable[part])
        if labels.dtype.kind not in "iufMm":
            return np.array([_text(label) for label in labels], object)
        # Convert times to dates, because each file counts from its own origin.
        unit = time_unit(self.attributes)
        if unit is not None and unit.origin and labels.dtype.kind in "iuf":
            with np.errstate(invalid="ignore"):
                since_origin = (labels.astype(np.float64) * (unit.step_ns / 1000)).round().astype("m8[us]")
                return as_dates(np.timedelta64(unit.origin_ns // 1000, "us") + since_origin, unit.calendar)
        if unit is not None and labels.dtype.kind == "i" and "timedelta64" in str(self.attributes.get("dtype")):
            return labels * np.timedelta64(unit.step_ns, "ns")  # each file has its own step, too
        return labels


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def is_output(root_attributes: Mapping[str, Any]) -> bool:
    """Whether a file with these attributes is an output of this package."""
    return _text(root_attributes.get("creator", "")).startswith("cqsa_arrays ")


def coordinates_in_file(stored: StoredArray, locking: Locking, stack: ExitStack) -> list[Coordinate | None]:
    """Return the coordinate that the file of ``stored`` has for each axis; ``stack`` closes that file."""
    if stored.transposed:
        return coordinates_in_file(stored.as_stored, locking, stack)[::-1]
    if not stored.dimensions:
        return [None] * len(stored.shape)
    if stored.kind in zarr_store.KINDS:
        return fitting([coordinate_in_zarr(stored.path, stored.name, name) for name in stored.dimensions], stored.shape)
    from ..h5.links import encoded

    dataset = stack.enter_context(opened(stored.path, locking))[encoded(stored.name)]
    return fitting([coordinate_of_scale(axis[0]) for axis in dataset.dims], stored.shape)


def fitting(coordinates: Sequence[Coordinate | None], shape: Sequence[int]) -> list[Coordinate | None]:
    """Return ``coordinates`` with None for those that do not have the length of their axis."""
    pairs = zip(coordinates, shape, strict=False)
    return [labels if labels is not None and labels.variable.shape == (length,) else None for labels, length in pairs]


def coordinate_of_scale(scale: Any) -> Coordinate | None:
    """Return the labels in a dimension scale of h5py."""
    # External and virtual scales would open other files, and a placeholder has no labels.
    if scale.external or scale.is_virtual or is_placeholder(scale):
        return None
    from ..h5.filters import missing_filters

    file = scale.file
    place = f"{file.filename}:{scale.name}"
    obstacle = missing_filters(scale)
    if obstacle is not None:
        logger.warning("the labels %s are ignored, because %s", place, obstacle)
        return None
    return Coordinate(place, scale, scale.attrs, is_output(file.attrs))


def coordinate_in_zarr(file: str, array_name: str, name: str) -> Coordinate | None:
    """Return the labels ``name`` beside the array ``array_name`` of ``file``."""
    place = zarr_store.sibling(file, array_name, name)
    if place is None:
        return None
    with suppress(StorageError):  # zarr does not read every type of labels, such as pickled objects
        variable = zarr_store.open_array(*place, name)
        group_attributes = zarr_store.root_attributes(os.path.dirname(os.path.dirname(place[0])))
        return Coordinate(":".join(place), variable, variable.attrs, is_output(group_attributes))
    return None
