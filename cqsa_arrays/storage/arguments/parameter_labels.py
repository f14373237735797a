"""Keep the labels of ids, bandwidths and other small arrays in files, until a call compares them with its inputs."""

from __future__ import annotations

import copy
import inspect
import os
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple

import numpy as np

from ...scoring.recipes import Recipe, keeps_labels
from ...system.errors import ArgumentError, CqsaError
from ..base.kept_files import keeps_files
from ..coordinates.file_variables import file_variable
from ..coordinates.stored_labels import StoredLabels, UnreadableLabelsError
from ..kinds.labelled import MAX_LOADED_LABELS
from ..kinds.stored import joined_along_tokens
from ..opening.disk_array import DiskArray
from ..opening.named import Opener
from ..opening.references import parse_reference
from .meanings import is_stored
from .pairing import Axis, axes_of

_UNLABELLED = frozenset((int, float, type(None), list, tuple, np.ndarray))


class Parameter(NamedTuple):
    """The ``axes`` of an ``argument`` that is used by position, and their ``partners`` as a Recipe names them."""

    argument: str
    axes: list[Axis]
    partners: tuple[str, ...]


class KeptLabels(StoredLabels):
    """The labels of an ``axis`` of ``array``. They outlast its open file, and can be pickled.

    Very many stay in the file, which is opened again if need be.
    """

    def __init__(self, labels: StoredLabels, array: Any, axis: int) -> None:
        self.place = labels.place
        self.dimension = labels.dimension
        self.gaps = labels.gaps
        self.restarts = labels.restarts
        self.names = getattr(labels, "names", [])
        self._length = len(labels)
        self._axis = axis
        variable = file_variable(array)
        self._source = array if variable is None else f"{variable.file}:{variable.path}"
        self._labels: StoredLabels | np.ndarray | None = labels
        if len(labels) <= MAX_LOADED_LABELS and not labels.gaps:
            with suppress(CqsaError):  # they stop only a call that has others
                self._labels = np.array(labels[:])
                self._source = None

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, part: slice) -> np.ndarray:
        if self._labels is not None:
            with suppress(CqsaError):  # the caller may have closed the file
                return self._labels[part]
        axes = axes_of(_opened(self._source, "array"))
        labels: StoredLabels | None = axes[self._axis].labels if self._axis < len(axes) else None
        if labels is None or len(labels) != len(self):
            raise UnreadableLabelsError(f"{self.place} cannot be read any more")
        self._labels = labels
        return labels[part]

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) if self._source is None else vars(self) | {"_labels": None}


def kept_axes(values: Any, argument: str) -> list[Axis]:
    """Return the axes of ``values``, whose values have been read; no axes if none has labels."""
    if type(values) in _UNLABELLED:
        return []
    array = _opened(values, argument)
    axes = axes_of(array)
    if all(axis.labels is None for axis in axes):
        return []
    return [
        Axis(name, KeptLabels(labels, array, number) if isinstance(labels, StoredLabels) else labels)
        for number, (name, labels) in enumerate(axes)
    ]


def _opened(values: Any, argument: str) -> Any:
    """Return the array that ``values`` is or names; None for a name that gives no DiskArray, and so has no labels."""
    if isinstance(values, (str, os.PathLike)):
        try:
            values = Opener(argument=argument, follow_links=True).array(parse_reference(os.fspath(values)))
        except CqsaError:
            return None
    if isinstance(values, DiskArray):
        with suppress(ArgumentError):
            return joined_along_tokens(values, argument)
    return values


def with_file_labels[T](operand: T, parameters: list[Parameter]) -> T:
    """Return a mask or score like ``operand``, for which a call checks the labels of these ``parameters``."""
    result = copy.copy(operand)
    vars(result)["_label_recipe"] = Recipe(with_file_labels, {"operand": operand, "parameters": parameters}, {})
    return result


def keeps_all_labels[**P, T](**settings: Any) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Like ``keeps_labels``, but also for the arguments in files. Their labels are compared, and reorder nothing."""
    partners = {name: value for name, value in settings.items() if isinstance(value, tuple)}

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        with_recipe = keeps_labels(**settings)(function)

        @wraps(function)
        def build(*args: P.args, **kwargs: P.kwargs) -> T:
            if _UNLABELLED.issuperset(map(type, (*args, *kwargs.values()))):
                return function(*args, **kwargs)
            return build_with_labels(*args, **kwargs)

        @keeps_files
        def build_with_labels(*args: P.args, **kwargs: P.kwargs) -> T:
            result = with_recipe(*args, **kwargs)
            in_files = {id(value) for value in (*args, *kwargs.values()) if is_stored(value)}
            if not in_files:
                return result
            given = inspect.signature(function).bind(*args, **kwargs).arguments
            axes = {name: kept_axes(given[name], name) for name in partners if id(given.get(name)) in in_files}
            parameters = [Parameter(name, axes[name], partners[name]) for name in axes if axes[name]]
            if axes.get("query_ids") and given.get("key_ids") is None:  # they also serve the keys
                parameters.append(Parameter("query_ids", axes["query_ids"], partners["key_ids"]))
            return with_file_labels(result, parameters) if parameters else result

        return build

    return decorate
