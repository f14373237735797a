"""Masks in NumPy's functions: ``np.where`` refuses one as its condition, and all else takes it for a plain object."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np


class ArrayFunction:
    """The ``__array_function__`` of masks, which only their class has.

    NumPy looks for it there. xarray looks at the instance, and would take a mask that has it for an array.
    """

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is not None:
            raise AttributeError("__array_function__")
        return _call_function


def _call_function(
    _mask: object, function: Any, types: Iterable[type], arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> Any:
    """Return what the NumPy ``function`` would if masks had no ``__array_function__``."""
    if function is np.where and _is_mask_type(type(arguments[0])):
        raise TypeError(
            "np.where cannot take a mask as its condition, because a mask is no array of booleans. Pass it as mask,"
            " and combine masks with &."
        )
    if not isinstance(function, type(np.where)):  # it creates arrays, and has got the mask as ``like``
        return NotImplemented

    # Dask and others decline a call that has a type that they do not know, so ask them again without the masks.
    other_types = tuple(kind for kind in types if not _is_mask_type(kind))
    operands = {type(operand): operand for operand in _flattened([*arguments, *keywords.values()])}
    arrays = [operands[kind] for kind in other_types if kind in operands]
    if not arrays:
        return np.empty(0).__array_function__(function, (), arguments, keywords)  # NumPy's own implementation
    for array in arrays:
        result = array.__array_function__(function, other_types, arguments, keywords)
        if result is not NotImplemented:
            return result
    return NotImplemented


def _is_mask_type(kind: type) -> bool:
    return getattr(kind, "__array_function__", None) is _call_function


def _flattened(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the ``values``, with the items of lists and tuples in their place."""
    for value in values:
        if isinstance(value, (list, tuple)):
            yield from _flattened(value)
        else:
            yield value
