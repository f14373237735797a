"""Refuse arrays that are paired by position, if their names or labels contradict that.

``matching`` reorders the inputs of an operation by their labels. Functions that cannot do so call these instead.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ...system.errors import ArgumentError
from ...system.wording import Phrase
from ..coordinates.column_names import check_column_order
from ..coordinates.labels import advice_for_default_index, are_positions, check_levels, check_positions, comparing
from ..kinds.describe import describe_argument
from .dimensions import is_generated


class Axis(NamedTuple):
    """The ``name`` of a dimension, and its ``labels``: a pandas index or ``StoredLabels``. Either may be None."""

    name: Any = None
    labels: Any = None

    def is_comparable_with(self, other: Axis) -> bool:
        """Whether both have labels, and equally many."""
        return self.labels is not None and other.labels is not None and len(self.labels) == len(other.labels)


def axes_of(array: Any) -> list[Axis]:
    """Return each axis of ``array``, or of its record; no axes if it has neither names nor labels."""
    argument = describe_argument(array)
    names = argument.dimensions
    if not names:
        return [Axis(None, labels) for labels in argument.indexes]
    labels = argument.indexes or argument.stored_labels or [None] * len(names)
    return [Axis(*pair) for pair in zip(names, labels, strict=True)]


def check_labels(
    axis: Axis, partner_axis: Axis, argument: str, partner: str, remedy: str | Phrase = "", *, of_features: bool = False
) -> None:
    """Raise ArgumentError if the labels of an axis of ``argument`` contradict those of the axis of ``partner``.

    Axes without labels, or of different lengths, are not compared. A ``remedy`` replaces the usual advice.
    """
    if not axis.is_comparable_with(partner_axis):
        return
    if _is_default_index(axis, partner_axis) or _is_default_index(partner_axis, axis):
        return
    try:
        with comparing(argument, partner):
            check_levels(axis.labels, partner_axis.labels, argument, partner)
            check_positions(axis.labels, partner_axis.labels, argument, partner, of_features=of_features)
            if of_features:
                check_column_order(axis.labels, partner_axis.labels, argument, partner)
    except ArgumentError as error:
        remedy = advice_for_default_index(axis.labels, partner_axis.labels) or remedy
        raise error.with_remedy(remedy or error.remedy) from None


def _is_default_index(axis: Axis, other: Axis) -> bool:
    """Whether ``axis`` has the default index of pandas, which is no label beside a dimension of xarray or a file."""
    return axis.name is None and other.name is not None and are_positions(axis.labels)


def check_axes(axes: list[Axis], partner_axes: list[Axis], argument: str, partner: str, remedy: str = "") -> None:
    """Like ``check_labels``, for all axes of two arrays. A dimension in two different places is a contradiction too."""
    if len(axes) != len(partner_axes):
        return
    names = tuple(axis.name for axis in axes)
    partner_names = tuple(axis.name for axis in partner_axes)
    for name, partner_name in zip(names, partner_names, strict=True):
        if name is not None and name != partner_name and name in partner_names and not is_generated(name):
            remedy = remedy or "Transpose one of the two, or pass its .values to pair them by position."
            expected = f"the order of {partner}, {partner_names}"
            sentence = f"it has the dimensions {names}, but {partner} has {partner_names}"
            raise ArgumentError(argument, f"the dimensions {names}", expected, remedy, sentence=sentence)
    for axis, partner_axis in zip(axes, partner_axes, strict=True):
        check_labels(axis, partner_axis, argument, partner, remedy)
