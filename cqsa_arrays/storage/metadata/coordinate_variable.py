"""A decoded coordinate of an input, which is compared with others and copied to output files."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from ...system.errors import CqsaError
from ...system.text import as_text
from .times import NOT_A_TIME, counts_time
from .valid_range import Limit

logger = logging.getLogger("cqsa_arrays")

TEXT = np.dtype(object)
"""The type of a variable whose elements are ``str``."""

# Elements that are copied at a time. A text or a date of cftime is an object of about 100 bytes.
BLOCK_NUMBERS = 1 << 15
BLOCK_OBJECTS = 1 << 11

Key = tuple[slice, ...]


class UnfitCoordinateError(CqsaError):
    """A coordinate cannot be stored. The message says why."""


class ExternalLabelsError(UnfitCoordinateError):
    """A coordinate is a virtual dataset, or has external storage."""


class Bounds(NamedTuple):
    """The role of the cell bounds of a ``coordinate``, which names them in this ``attribute``."""

    coordinate: str
    attribute: str


class GridMapping(NamedTuple):
    """The role of a variable whose attributes define the projection of these ``dimensions``.

    The data may list ``coordinates`` for it, and may also count it among their own coordinates.
    """

    dimensions: tuple[str, ...]
    coordinates: tuple[str, ...]
    is_coordinate: bool


@dataclass(frozen=True, slots=True, eq=False)
class Variable:
    """A coordinate, whose elements ``read`` returns for a slice of each axis. It raises CqsaError if it cannot.

    Blocks have ``block_elements``: more than usual if the chunks of the input have, so that each is decoded once.
    Missing floats are NaN. Missing integers are masked, until ``without_masks`` has found a type that holds them.
    ``place`` names the variable of a file from which it is read. Cell bounds and grid mappings have a ``role``.
    Labels beyond the ``limits`` of its valid range are read like any others.
    """

    name: str
    dimensions: tuple[str, ...]
    shape: tuple[int, ...]
    dtype: np.dtype
    attributes: Mapping[str, Any]
    read: Callable[[Key], np.ndarray]
    block_elements: int
    place: str = ""
    role: Bounds | GridMapping | None = None
    limits: tuple[Limit, ...] = ()

    @property
    def is_coordinate(self) -> bool:
        return self.role is None or (isinstance(self.role, GridMapping) and self.role.is_coordinate)

    @property
    def axes(self) -> tuple[str, ...]:
        """The dimensions of the data that it describes. The last dimension of bounds counts the vertices of a cell."""
        if isinstance(self.role, Bounds):
            return self.dimensions[:-1]
        if isinstance(self.role, GridMapping):
            return (*self.dimensions, *self.role.dimensions)
        return self.dimensions

    def blocks(self) -> Iterator[Key]:
        return blocks_of(self.shape, self.block_elements)

    def mapped(self, change: Callable[[np.ndarray], np.ndarray], dtype: Any, **attributes: Any) -> Variable:
        """Return the variable with ``change`` applied to each block, which gives it ``dtype``."""

        def read(key: Key) -> np.ndarray:
            try:
                return np.asarray(change(self.read(key)), dtype)
            except CqsaError:
                raise
            except Exception as error:
                raise _unfit(error) from error

        return replace(self, dtype=np.dtype(dtype), attributes={**self.attributes, **attributes}, read=read)


def without_masks(variable: Variable) -> Variable:
    """Return ``variable`` with NOT_A_TIME for missing times, and as floats if other integers are missing."""
    if variable.dtype.kind not in "iu":
        return variable
    first = variable.read(tuple(slice(0, 1) for _ in variable.shape))
    may_have_gaps = isinstance(first, np.ma.MaskedArray)
    if not may_have_gaps or not any(np.ma.is_masked(variable.read(key)) for key in variable.blocks()):
        return variable.mapped(np.asarray, variable.dtype)
    if counts_time(variable.attributes):
        return variable.mapped(lambda block: np.ma.filled(block.astype(np.int64), NOT_A_TIME), np.int64)
    return variable.mapped(lambda block: np.ma.filled(block.astype(np.float64), np.nan), np.float64)


def plain_value(attribute: Any) -> Any:
    """Return the value of an attribute as netCDF's library does. HDF5 may hold a text as bytes, or in an array."""
    if isinstance(attribute, np.ndarray) and attribute.size == 1:
        attribute = attribute.flat[0]
    return as_text(attribute)


def block_elements(dtype: np.dtype, chunks: Sequence[int] | None) -> int:
    """Return the size of the blocks of a variable that is stored in these ``chunks``."""
    return max(BLOCK_NUMBERS if dtype.kind in "biufmM" else BLOCK_OBJECTS, math.prod(chunks or ()))


def blocks_of(shape: Sequence[int], max_elements: int) -> Iterator[Key]:
    """Yield blocks of at most ``max_elements`` that follow each other in C order.

    >>> [key[0].stop for key in blocks_of((5, 2), 4)]
    [2, 4, 5]
    """
    steps = [max(1, min(length, max_elements // math.prod(shape[axis + 1 :]))) for axis, length in enumerate(shape)]
    for corner in product(*(range(0, length, step) for length, step in zip(shape, steps, strict=True))):
        yield tuple(map(slice, corner, np.minimum(np.add(corner, steps), shape).tolist()))


def auxiliary_names(dimensions_by_name: Mapping[str, Sequence[str]], dimensions: Sequence[str]) -> str:
    """Return the attribute ``coordinates`` of an array: those on its ``dimensions`` that are not named after one."""
    return " ".join(
        name for name, own in sorted(dimensions_by_name.items()) if name not in own and set(own) <= set(dimensions)
    )


def warn_of_omission(name: str, reason: object, role: Bounds | GridMapping | None = None) -> None:
    """Warn that the coordinate ``name``, or the variable with this ``role``, is left out."""
    kind = "coordinate"
    if role is not None:
        kind = "cell bounds" if isinstance(role, Bounds) else "grid mapping"
    logger.warning("the output lacks the %s %r: %s", kind, name, reason)


def _unfit(error: Exception) -> UnfitCoordinateError:
    """Describe an error of any class. Labels may be any objects, and Dask may compute them with the user's code."""
    return UnfitCoordinateError(f"its labels cannot be read or converted ({error!r})")


class omitted_on_error(AbstractContextManager[None]):
    """Turn an error in reading the coordinate ``name`` into a warning: the result is worth more than its labels.

    It is a class for the same reason as ``as_storage_error``.
    """

    def __init__(self, name: str, role: Bounds | GridMapping | None = None) -> None:
        self._name = name
        self._role = role

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        reason = error if isinstance(error, CqsaError) else _unfit(error)
        warn_of_omission(self._name, reason, self._role)
        return True
