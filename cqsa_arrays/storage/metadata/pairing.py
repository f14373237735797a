"""Warn when arrays are paired by position although their labels differ.

``matching`` reorders the inputs of an operation by their labels. Functions that cannot do so call these instead.
"""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

from ..libraries.sliced import is_frame
from .dimensions import dimension_names, indexes_of, is_generated, stored_labels_of
from .labels import are_positions, are_unindexed, first_unequal_labels, warn_of_incomparable_labels

logger = logging.getLogger("cqsa_arrays")


class Axis(NamedTuple):
    """The ``name`` of a dimension, and its ``labels``: a pandas index or ``StoredLabels``. Either may be None."""

    name: Any = None
    labels: Any = None


def axes_of(array: Any) -> list[Axis]:
    """Return each axis of ``array``; no axes if it has neither names nor labels."""
    if is_frame(array):
        return [Axis(None, labels) for labels in indexes_of(array)]
    names = dimension_names(array)
    if not names:
        return []
    labels = indexes_of(array) or stored_labels_of(array) or [None] * len(names)
    return [Axis(*pair) for pair in zip(names, labels, strict=True)]


def warn_of_other_labels(axis: Axis, partner_axis: Axis, argument: str, partner: str) -> bool:
    """Warn if an axis of ``argument`` has other labels than the axis of ``partner`` that it is paired with.

    Return whether they differ. Axes without labels, or of different lengths, are not compared.
    """
    if axis.labels is None or partner_axis.labels is None or len(axis.labels) != len(partner_axis.labels):
        return False
    if _is_default_index(axis, partner_axis) or _is_default_index(partner_axis, axis):
        return False
    try:
        unequal = first_unequal_labels(axis.labels, partner_axis.labels)
    except Exception as error:  # labels without an index may be any objects, and long ones are read only now
        if not (are_unindexed(axis.labels) or are_unindexed(partner_axis.labels)):
            raise
        warn_of_incomparable_labels(argument, partner, error)
        return False
    if unequal is None:
        return False
    found, expected = unequal
    text = "%s has the labels %s, but %s has %s. They are paired by position. To pair by label, reindex one"
    logger.warning(text, argument, found, partner, expected)
    return True


def _is_default_index(axis: Axis, other: Axis) -> bool:
    """Whether ``axis`` has the default index of pandas, which is no label beside a dimension of xarray or a file."""
    return axis.name is None and other.name is not None and are_positions(axis.labels)


def warn_of_other_axes(axes: list[Axis], partner_axes: list[Axis], argument: str, partner: str) -> bool:
    """Like ``warn_of_other_labels``, for all axes of two arrays, and with at most one warning.

    A dimension that the two have in different places is a difference too.
    """
    if len(axes) != len(partner_axes):
        return False
    names = tuple(axis.name for axis in axes)
    partner_names = tuple(axis.name for axis in partner_axes)
    for name, partner_name in zip(names, partner_names, strict=True):
        if name is not None and name != partner_name and name in partner_names and not is_generated(name):
            text = "%s has the dimensions %s, but %s has %s. They are paired by position"
            logger.warning(text, argument, names, partner, partner_names)
            return True
    pairs = zip(axes, partner_axes, strict=True)
    return any(warn_of_other_labels(axis, partner_axis, argument, partner) for axis, partner_axis in pairs)
