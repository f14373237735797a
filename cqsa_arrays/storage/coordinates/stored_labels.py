"""The labels of an axis in a file: a view of its coordinate, with elements that can be compared with any others.

They can be as long as the tokens, so they are only read in slices.
"""

from __future__ import annotations

import posixpath
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import CqsaError, StorageError
from ..lookup.inspection import Locking
from ..metadata.calendar_dates import as_dates
from ..metadata.coordinate_variable import BLOCK_OBJECTS, ExternalLabelsError, Variable, plain_value
from ..metadata.times import GREGORIAN, NOT_A_TIME, TimeUnit, time_unit
from ..sources.stored_array import StoredArray
from .file_variables import FileVariable, opened_variable
from .reading import Coordinates

# The attribute in which a copy of a MultiIndex keeps the names of its levels.
LEVELS = "cqsa_levels"


class UnreadableLabelsError(StorageError):
    """The labels of an axis cannot be read."""


class StoredLabels(ABC):
    """The labels of one axis, in one file or in several. Those with the same ``place`` are the same."""

    place: str
    dimension: str = ""
    gaps: Sequence[Range] = ()  # the indices that are not compared, such as those without labels
    restarts: Sequence[int] = ()  # the indices at which a numbering begins again

    @abstractmethod
    def __len__(self) -> int:
        """The length of the axis."""

    @abstractmethod
    def __getitem__(self, part: slice) -> np.ndarray:
        """Read labels as ``as_labels`` returns them."""

    def part_at(self, index: int) -> str:
        """Return the name of the part that has this label; "" if the array has no parts."""
        return ""

    @property
    def reordering_advice(self) -> str:
        """What to do if these labels contradict others; "" for the same as with labels in memory."""
        order = f"one order of {self.dimension!r}"
        return f"Files are not reordered. Pass the variables that xarray opens, or save them in {order}."


class UnreadableLabels(StoredLabels):
    """Labels that cannot be read for a ``reason``. They stop only a call that has others to compare them with."""

    def __init__(self, place: str, length: int, reason: str) -> None:
        self.place = place
        self._length = length
        self.reason = reason

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, part: slice) -> np.ndarray:
        raise UnreadableLabelsError(self.reason)


class VariableLabels(StoredLabels):
    """The labels in a ``variable`` of one axis."""

    def __init__(self, variable: Variable) -> None:
        self._variable = variable
        self.place = variable.place
        self.dimension = variable.name
        levels = variable.attributes.get(LEVELS)
        self.names = levels if isinstance(levels, list) else []  # as a MultiIndex has them

    def __len__(self) -> int:
        return self._variable.shape[0]

    def __getitem__(self, part: slice) -> np.ndarray:
        start, stop, _ = part.indices(len(self))
        return as_labels(self._variable.read((slice(start, stop),)), self._variable.attributes)


def as_labels(block: np.ndarray, attributes: Mapping[str, Any]) -> np.ndarray:
    """Return a block of a coordinate as numbers, dates, durations, or text in an array of objects.

    Times are converted because each file has its own origin and step. Missing labels are NaN or NaT.
    """
    if block.dtype.kind in "Mm":
        return block
    if block.dtype.kind not in "iuf":
        return np.array([str(plain_value(label)) for label in block.flat], object).reshape(block.shape)
    unit = time_unit(attributes)
    if unit is not None and unit.origin:
        return _as_dates(block, unit)
    if unit is not None and "timedelta64" in str(attributes.get("dtype")):
        return _as_durations(block, unit.step_ns, "ns")
    return np.ma.filled(block.astype(np.float64), np.nan) if np.ma.is_masked(block) else np.asarray(block)


def _as_dates(times: np.ndarray, unit: TimeUnit) -> np.ndarray:
    # Nanoseconds reach only 292 years from 1970, so they serve only files that count them.
    if unit.step_ns % 1000 and unit.calendar == GREGORIAN and abs(unit.origin_ns) < -NOT_A_TIME:
        return np.datetime64(unit.origin_ns, "ns") + _as_durations(times, unit.step_ns, "ns")
    since_origin = _as_durations(times, unit.step_ns, "us")
    return as_dates(np.timedelta64(unit.origin_ns // 1000, "us") + since_origin, unit.calendar)


def _as_durations(times: np.ndarray, step_ns: int, tick: str) -> np.ndarray:
    """Return numbers of steps as durations in ticks of "ns" or "us". Whole numbers of ticks are exact."""
    tick_ns = 1000 if tick == "us" else 1
    numbers = np.asarray(times)
    ticks: np.ndarray
    with np.errstate(invalid="ignore", over="ignore"):
        if numbers.dtype.kind == "f" or step_ns % tick_ns:
            ticks = (numbers.astype(np.float64) * (step_ns / tick_ns)).round()
        else:
            ticks = numbers.astype(np.int64) * (step_ns // tick_ns)
        is_missing = np.ma.getmaskarray(times) | (numbers == NOT_A_TIME)
        return np.where(is_missing, np.array("NaT", f"m8[{tick}]"), np.asarray(ticks).astype(f"m8[{tick}]"))


def labels_of_variable(owner: FileVariable, shape: tuple[int, ...]) -> list[StoredLabels | None]:
    """Return the labels of each axis of ``owner``, which is read with this ``shape``."""
    coordinates = Coordinates(owner, shape)
    return [labels_of_axis(coordinates, axis, length) for axis, length in enumerate(shape)]


def labels_of_axis(coordinates: Coordinates, axis: int, length: int | None = None) -> StoredLabels | None:
    """Return the coordinate that has the name of the dimension ``axis``, if there is one.

    One that cannot be read counts only if the ``length`` of the axis is given.
    """
    if axis >= len(coordinates.dimensions):
        return None
    name, group = coordinates.dimensions[axis]
    try:
        variable = coordinates.read(name)
    except ExternalLabelsError:  # a virtual dataset takes the labels of its sources instead
        return None
    except CqsaError as error:
        place = f"{coordinates.file}:{posixpath.join(group, name)}"
        return None if length is None else UnreadableLabels(place, length, f"{place} cannot be read, because {error}")
    return VariableLabels(variable) if variable is not None and variable.dimensions == (name,) else None


def identifiers_of_axis(coordinates: Coordinates, axis: int) -> StoredLabels | None:
    """Return the first auxiliary coordinate that tells the indices of ``axis`` apart, as the names of stations do."""
    names = tuple(dimension.name for dimension in coordinates.dimensions)
    for reference in coordinates.references():
        with suppress(CqsaError):  # an output that lacks the coordinate says why
            if reference in names or not coordinates.may_identify(reference):
                continue
            variable = coordinates.read(reference)
            if variable is None or not variable.dimensions or variable.dimensions != names[axis : axis + 1]:
                continue
            labels = VariableLabels(variable)
            sample = labels[:BLOCK_OBJECTS].tolist()
            if len(set(sample)) == len(sample):
                return labels
    return None


def labels_in_file(stored: StoredArray, locking: Locking) -> list[StoredLabels | None]:
    """Return the labels that the file of ``stored`` has for each axis."""
    if stored.transposed:
        return labels_in_file(stored.as_stored, locking)[::-1]
    if not stored.dimensions:
        return [None] * len(stored.shape)
    with opened_variable(stored, locking) as variable:
        return labels_of_variable(variable, stored.shape)
