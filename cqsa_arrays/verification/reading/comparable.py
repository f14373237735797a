"""Accept a result as an array of real numbers, or refuse it."""

from __future__ import annotations

from typing import Any

from ...storage import describe_argument
from ...system.errors import ArgumentError
from ...system.wording import type_phrase


def comparable(value: Any, argument: str) -> Any:
    """Return ``value`` if it slices to arrays, else an array with its elements. Raises ArgumentError."""
    described = describe_argument(value, argument)
    described.check_open()
    described.check_comparable()
    array = described.sliceable()
    if array.dtype.kind in "cmMOSU" or array.dtype.names:
        found = f"dtype {array.dtype}" if hasattr(value, "dtype") else type_phrase(value)
        raise ArgumentError(argument, found, "real numbers", "Pass an array, or what a call has returned.")
    return array


def check_shape(argument: str, shape: tuple[int, ...], expected: tuple[int, ...]) -> None:
    """Raise ArgumentError unless ``shape`` is the reference's, and has elements."""
    if tuple(shape) != tuple(expected):
        sentence = f"it has the shape {shape}, but the reference has {expected}"
        raise ArgumentError(argument, f"shape {shape}", f"the reference's shape {expected}", sentence=sentence)
    if not shape or 0 in shape:
        wanted = "at least one axis and one element"
        sentence = f"an array of shape {shape} has no rows to compare"
        raise ArgumentError(argument, f"shape {shape}", wanted, sentence=sentence)


def is_integer(array: Any) -> bool:
    """Whether a ``comparable`` array holds integers or booleans."""
    return array.dtype.kind in "biu"
