"""Compare the labels of two axes of equal length: pandas indexes, or coordinates in files."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..system.errors import ArgumentError
from .coordinates import Coordinate

logger = logging.getLogger("cqsa_arrays")

# Labels that are compared at a time.
WINDOW = 1 << 14


def permutation(labels: Any, wanted: Any) -> np.ndarray | None:
    """Return the index of each ``wanted`` label in ``labels``, if both are in memory and have the same labels once."""
    if not all(hasattr(index, "get_indexer") for index in (labels, wanted)) or len(labels) != len(wanted):
        return None
    labels, wanted = _in_one_precision(labels.to_flat_index(), wanted.to_flat_index())
    if not (labels.is_unique and wanted.is_unique):
        return None
    indices = labels.get_indexer(wanted)
    return indices if (indices >= 0).all() else None


def first_difference(labels: Any, wanted: Any) -> Range | None:
    """Return the first window in which the labels differ; None if they are equal."""
    in_files = [index.place for index in (labels, wanted) if isinstance(index, Coordinate)]
    if (len(in_files) == 2 and in_files[0] == in_files[1]) or (not in_files and labels.equals(wanted)):
        return None
    for window in Range(0, len(labels)).split(WINDOW):
        own, other = _read(labels, wanted, [window])
        with suppress(TypeError):  # pandas.NA is neither equal nor unequal
            if ((own == other) | ((own != own) & (other != other))).all():
                continue
        return window
    return None


def check_positions(labels: Any, wanted: Any, argument: str, partner: str, *, of_features: bool = False) -> None:
    """Check axes that are paired by position. Warn if their labels differ; raise ArgumentError if they contradict it.

    A constant lag is no contradiction, except in the names of features: keys x[:-1] with values x[1:] are a forecast.
    """
    if (window := first_difference(labels, wanted)) is None:
        return
    last = Range(max(window.stop, len(labels) - WINDOW), len(labels))  # has the first labels of a reversed axis
    own, other = _read(labels, wanted, [window, last] if len(last) else [window])
    position = {label: i for i, label in enumerate(own.tolist())}
    shifts = {position[label] - i for i, label in enumerate(other.tolist()) if label in position}
    found, expected = (f"[{', '.join(map(str, index[:5]))}{', ...' * (len(index) > 5)}]" for index in (own, other))
    if shifts <= {0}:
        logger.warning("%s has the labels %s, but %s has %s: paired by position", argument, found, partner, expected)
    elif (len(shifts) == 1 and not (of_features and own.dtype == object)) or _has_constant_lag(own, other):
        logger.warning("the labels of %s are those of %s, shifted: paired by position", argument, partner)
    else:
        remedy = f"Align the two first, as with reindex(), or pass {argument}.values to pair them by position."
        if isinstance(labels, Coordinate) or isinstance(wanted, Coordinate):
            remedy = "Files are not reordered. Pass the variables that xarray opens, or save them in one order."
        raise ArgumentError(argument, f"the labels {found}", f"those of {partner}, each once: {expected}", remedy)


def has_same_labels(labels: Any, wanted: Any) -> bool:
    """Whether two short axes have the same labels, in any order."""
    own, other = _read(labels, wanted, [Range(0, len(labels))])
    return set(own.tolist()) == set(other.tolist())


def warn_of_moved_labels(labels: Any, wanted: Any, argument: str, partner: str) -> None:
    """Warn if two short axes that are paired by position have a label in different places."""
    own, other = (index.tolist() for index in _read(labels, wanted, [Range(0, len(labels))]))
    position = {label: i for i, label in enumerate(own)}
    if moved := [label for i, label in enumerate(other) if position.get(label, i) != i]:
        logger.warning("%s has the label %r in another place than %s: paired by position", argument, moved[0], partner)


def _has_constant_lag(labels: np.ndarray, wanted: np.ndarray) -> bool:
    try:
        return len(set(labels - wanted)) == 1
    except TypeError:
        return False


def _read(labels: Any, wanted: Any, windows: list[Range]) -> tuple[np.ndarray, np.ndarray]:
    own, other = (np.concatenate([np.asarray(index[part.slice]) for part in windows]) for index in (labels, wanted))
    if own.dtype.kind == other.dtype.kind == "M":
        unit = np.result_type(own, other)
        return own.astype(unit), other.astype(unit)
    return _in_one_precision(own, other)


def _in_one_precision(labels: Any, wanted: Any) -> tuple[Any, Any]:
    """The same latitudes are often float32 in one file and float64 in another."""
    if {labels.dtype.name, wanted.dtype.name} == {"float32", "float64"}:
        return labels.astype(np.float32), wanted.astype(np.float32)
    return labels, wanted
