"""Compare the names of the columns of two sets of points. Both axes must have the same length.

Other labels may differ and still be paired by position. But [lon, lat] beside [latitude, longitude] would give wrong
scores, so columns with text names must have the same ones, apart from their case.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.wording import Advice, Phrase
from .labels import as_lists, first_unequal_labels, has_same_labels
from .stored_labels import StoredLabels

_RENAMING = "Give both the same names. If they are in the same order, you can pass its .values instead."
_RENAMING_IN_FILES = Advice(
    "Give both the same names. If they are in the same order, pass one without its names: cqsa.open(name)[...], or"
    " dask.array.from_array(cqsa.open(name), '1MiB') if it is large.",
    "Save both with the same names. If they are in the same order, pass --as-matched.",
)


def is_in_file(*axes: Any) -> bool:
    """Whether the labels of any of the ``axes`` are those of a file, which is never reordered."""
    return any(isinstance(labels, StoredLabels) for labels in axes)


def order_without_case(labels: Any, wanted: Any) -> np.ndarray | None:
    """Return the index of each ``wanted`` name in ``labels``, without regard to case.

    Returns None unless both have the same text names, and each of them once.
    """
    if len(labels) != len(wanted) or not (_is_text(labels) and _is_text(wanted)):
        return None
    names, wanted_names = as_lists(labels, wanted)
    index_by_name = {_without_case(name): index for index, name in enumerate(names)}
    wanted_names = list(map(_without_case, wanted_names))
    if len(index_by_name) < len(names) or index_by_name.keys() != set(wanted_names):
        return None
    return np.array([index_by_name[name] for name in wanted_names], np.intp)


def is_reordering(order: np.ndarray | None) -> bool:
    """Whether ``order`` has indices that move a column."""
    return order is not None and not np.array_equal(order, np.arange(len(order)))


def check_column_order(labels: Any, wanted: Any, argument: str, partner: str) -> None:
    """Raise ArgumentError if columns that are paired by position have the same names in another case and order."""
    if is_reordering(order_without_case(labels, wanted)):
        found, expected = first_unequal_labels(labels, wanted) or ("", "")
        sentence = f"its columns {found} are in another order than those of {partner}, {expected}"
        remedy = "Give both their columns in one order."
        raise ArgumentError(argument, f"the columns {found}", f"those of {partner}", remedy, sentence=sentence)


def check_column_names(labels: Any, wanted: Any, argument: str, partner: str, trusts_files: Callable[[], bool]) -> None:
    """Raise ArgumentError if the columns of two arrays have text names that differ in more than their case and order.

    ``trusts_files`` says whether names in files may differ all the same. It is asked only if they do.
    """
    if len(labels) == 1 or not (_is_text(labels) and _is_text(wanted)):  # one column has no order
        return
    if has_same_labels(labels, wanted) or order_without_case(labels, wanted) is not None:
        return
    if is_in_file(labels, wanted) and trusts_files():
        return
    found, expected = first_unequal_labels(labels, wanted) or ("", "")
    sentence = f"its columns {found} have other names than those of {partner}, {expected}"
    remedy = Phrase.of(_RENAMING_IN_FILES if is_in_file(labels, wanted) else _RENAMING)
    raise ArgumentError(argument, f"the columns {found}", f"those of {partner}", remedy, sentence=sentence)


def _is_text(labels: Any) -> bool:
    """Whether each index of the axis has a label, and that is text in all levels."""
    if isinstance(labels, StoredLabels):
        return not labels.gaps and labels[:1].dtype == object
    names = np.ravel(np.array(list(labels), object))
    return all(isinstance(name, (str, bytes)) for name in names)


def _without_case(name: Any) -> Any:
    """Return a text, or the texts in the levels of a MultiIndex, in one case."""
    if isinstance(name, tuple):
        return tuple(map(_without_case, name))
    return name.casefold() if isinstance(name, str) else name
