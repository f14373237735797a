"""Compare the labels of two axes of equal length: pandas indexes, or coordinates in files."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ..libraries.dask_arrays import dask_array_in, loaded
from .calendar_dates import with_numpy_dates
from .stored_labels import StoredLabels, as_labels

logger = logging.getLogger("cqsa_arrays")

# Labels that are compared at a time.
WINDOW = 1 << 14
# Labels that a message shows.
PREVIEW = 5
# Labels differ only by rounding if the difference is within this share of the distance to their nearest neighbours,
# and for numbers also within this share of the largest label. That covers grids that were printed with a few digits.
ROUNDING_OF_STEP = 1e-2
ROUNDING_OF_TIME_STEP = 1e-3
ROUNDING_OF_SIZE = 1e-4
# The same for a single number, and for a coordinate of several axes, whose neighbours may be equal.
ROUNDING_OF_NUMBER = 1e-12
ROUNDING_OF_FLOAT32 = 2.0**-22


@dataclass(frozen=True, slots=True)
class Unindexed:
    """The name of an index that was made from a coordinate of xarray without one.

    Such labels never stop a call, because releases up to 0.10.7 ignored them. Unless they ``may_reorder`` an input,
    they only cause warnings.
    """

    may_reorder: bool


class CoordinateEnds(StoredLabels):
    """The labels of a long coordinate of xarray without an index, which may not fit in memory.

    Only a window at each end is compared, so they never reorder an input.
    """

    name = Unindexed(may_reorder=False)

    def __init__(self, coordinate: Any) -> None:
        self._coordinate = coordinate
        lazy = dask_array_in(coordinate)
        self.place = f"coordinate {id(coordinate)}" if lazy is None else lazy.name
        self.gaps = [Range(WINDOW, len(coordinate) - WINDOW)]

    def __len__(self) -> int:
        return len(self._coordinate)

    def __getitem__(self, part: slice) -> np.ndarray:
        return np.asarray(loaded(self._coordinate[part]).to_index().to_flat_index())


def are_unindexed(labels: Any) -> bool:
    """Whether these are the labels of a coordinate of xarray that has no pandas index."""
    return isinstance(getattr(labels, "name", None), Unindexed)


def _may_reorder(labels: Any) -> bool:
    return labels.name.may_reorder if are_unindexed(labels) else hasattr(labels, "get_indexer")


def permutation(labels: Any, wanted: Any) -> np.ndarray | None:
    """Return the index of each ``wanted`` label in ``labels``.

    Returns None unless both are pandas indexes that may reorder an input, with the same labels, each once.
    """
    if not (_may_reorder(labels) and _may_reorder(wanted)) or len(labels) != len(wanted):
        return None
    labels = _in_level_order(labels, wanted)
    labels, wanted = _in_one_precision(_flat_native(labels), _flat_native(wanted))
    if not (labels.is_unique and wanted.is_unique):
        return None
    indices = labels.get_indexer(wanted)
    return indices if (indices >= 0).all() else None


def _flat_native(index: Any) -> Any:
    """Return a pandas index with one level, and in this machine's byte order: pandas cannot hash any other."""
    flat = index.to_flat_index()
    is_swapped = isinstance(flat.dtype, np.dtype) and not flat.dtype.isnative
    return flat.astype(flat.dtype.newbyteorder("=")) if is_swapped else flat


def _in_level_order(labels: Any, wanted: Any) -> Any:
    """Return a MultiIndex with its levels in the order of those of ``wanted``, if they have the same names."""
    names = _level_names(labels)
    wanted_names = _level_names(wanted)
    are_the_same = len(names) == len(wanted_names) == len(set(names)) and set(names) == set(wanted_names)
    if not are_the_same or names == wanted_names or not hasattr(labels, "reorder_levels"):
        return labels
    return labels.reorder_levels(wanted_names)


def _level_names(labels: Any) -> list[Any]:
    return list(getattr(labels, "names", ()))


def check_levels(labels: Any, wanted: Any, argument: str, partner: str) -> None:
    """Raise ArgumentError if both indexes have a level of one name in different places, and cannot be matched."""
    names = _level_names(_in_level_order(labels, wanted))
    wanted_names = _level_names(wanted)
    if len(names) != len(wanted_names):  # no label is in both
        return
    pairs = zip(names, wanted_names, strict=True)
    if any(name is not None and name != other and name in wanted_names for name, other in pairs):
        found = f"an index with the levels {tuple(_level_names(labels))}"
        remedy = f"Stack both in one order of levels, with the same names, or pass {argument}.values for positions."
        sentence = (
            f"its index has the levels {tuple(_level_names(labels))}, but that of {partner} has {tuple(wanted_names)}"
        )
        raise ArgumentError(argument, found, f"those of {partner}, {tuple(wanted_names)}", remedy, sentence=sentence)


def are_equal(labels: Any, wanted: Any) -> bool:
    """Whether ``labels`` is a pandas index with the labels of the index ``wanted``, in their order."""
    return bool(wanted.equals(_in_level_order(labels, wanted)))


def first_difference(labels: Any, wanted: Any) -> Range | None:
    """Return the first window in which the labels differ; None if they are equal, apart from rounding."""
    places = [index.place for index in (labels, wanted) if isinstance(index, StoredLabels)]
    if len(places) == 2 and places[0] == places[1]:  # the same variable of the same file
        return None
    if not places and are_equal(labels, wanted):
        return None
    for window in _windows(labels, wanted, Range(0, len(labels))):
        if not labels_agree(*_read(labels, wanted, [window])).all():
            return window
    return None


def _windows(labels: Any, wanted: Any, indices: Range) -> Iterator[Range]:
    """Yield windows of those ``indices`` for which both axes have labels."""
    gaps = sorted(gap for index in (labels, wanted) if isinstance(index, StoredLabels) for gap in index.gaps)
    start = indices.start
    for gap in (*gaps, Range(indices.stop, indices.stop)):
        stop = min(gap.start, indices.stop)
        for first in range(start, stop, WINDOW):
            yield Range(first, min(first + WINDOW, stop))
        start = max(start, gap.stop)


def labels_agree(actual: np.ndarray, expected: np.ndarray) -> np.ndarray:
    """Return for each pair of labels whether they are the same, apart from rounding. Missing labels are the same.

    This is the only rule of equality: for the axes of inputs, for their parts, and for the coordinates of outputs.
    """
    actual, expected = _in_one_type(actual, expected)
    try:
        is_equal = (actual == expected) | ((actual != actual) & (expected != expected))
    except TypeError:  # pandas.NA is neither equal nor unequal
        return np.zeros(actual.shape, bool)
    kinds = {actual.dtype.kind, expected.dtype.kind}
    are_numbers = "f" in kinds and kinds <= set("iuf")
    if np.all(is_equal) or not (are_numbers or kinds == {"M"}):
        return np.asarray(is_equal)
    with np.errstate(invalid="ignore", over="ignore"):
        return np.asarray(is_equal | (np.abs(actual - expected) <= _rounding_of(expected)))


def _rounding_of(labels: np.ndarray) -> Any:
    """Return the largest difference from these numbers or dates that counts as rounding."""
    distinct = np.unique(labels[np.isfinite(labels)])
    if labels.dtype.kind == "M":
        return np.diff(distinct).min() * ROUNDING_OF_TIME_STEP if len(distinct) > 1 else np.timedelta64(0, "s")
    distinct = distinct.astype(np.float64)
    largest = np.abs(distinct).max(initial=0)
    if len(distinct) > 1 and labels.ndim == 1:
        return min(np.diff(distinct).min() * ROUNDING_OF_STEP, largest * ROUNDING_OF_SIZE)
    return largest * (ROUNDING_OF_FLOAT32 if labels.dtype.name == "float32" else ROUNDING_OF_NUMBER)


def first_unequal_labels(labels: Any, wanted: Any) -> tuple[str, str] | None:
    """Return some labels of both axes for a message, from where they first differ; None if they are equal."""
    window = first_difference(labels, wanted)
    if window is None:
        return None
    # Also read some labels before the window, so that the preview does not take its start for that of the axis.
    windows = list(_windows(labels, wanted, Range(max(0, window.start - PREVIEW), window.stop)))
    sample, wanted_sample = _read(labels, wanted, windows)
    start = _first_unequal(sample, wanted_sample)
    return _preview(sample, start), _preview(wanted_sample, start)


def are_positions(labels: Any) -> bool:
    """Whether a pandas index is 0, 1, 2, ..., as the default one is."""
    return np.array_equal(labels, np.arange(len(labels)))


def are_in_output(labels: Any) -> bool:
    """Whether these are the labels of an output file, which may cause a warning, but never change or stop a call.

    Outputs had no labels until version 0.6.0, so programs rely on their being paired by position.
    """
    return isinstance(labels, StoredLabels) and labels.is_in_output


def never_refuse(labels: Any) -> bool:
    """Whether a contradiction with these labels causes only a warning, because earlier releases accepted it."""
    return are_in_output(labels) or are_unindexed(labels)


def check_positions(labels: Any, wanted: Any, argument: str, partner: str, *, of_features: bool = False) -> None:
    """Log the ``position_warning`` of two axes, or raise its error."""
    warning = position_warning(labels, wanted, argument, partner, of_features=of_features)
    if warning:
        logger.warning("%s", warning)


def position_warning(labels: Any, wanted: Any, argument: str, partner: str, *, of_features: bool = False) -> str:
    """Return a warning if axes that are paired by position differ in labels. Raises ArgumentError if these contradict.

    Labels contradict the positions if the axes have the same label in different places. A constant lag is allowed,
    because keys x[:-1] with values x[1:] are a forecast, but not in the names ``of_features``. A numbering that
    restarts in each part contradicts only one that restarts in the same places. See also ``never_refuse``.
    """
    window = first_difference(labels, wanted)
    if window is None:
        return ""
    # Also read the end: if one axis is reversed, the first labels of the other are there.
    last = Range(max(window.stop, len(labels) - WINDOW), len(labels))
    sample, wanted_sample = _read(labels, wanted, [window, *_windows(labels, wanted, last)])
    position = {label: i for i, label in enumerate(sample.tolist())}
    for missing in (None, ""):  # NaT, and a text that was never written, may be anywhere
        position.pop(missing, None)
    # For each label that both samples have: how far apart its two places are.
    shifts = {position[label] - i for i, label in enumerate(wanted_sample.tolist()) if label in position}
    start = _first_unequal(sample, wanted_sample)
    place = _in_part(labels, window.start + start, argument)
    found = _preview(sample, start) + place
    expected = _preview(wanted_sample, start) + _in_part(wanted, window.start + start, partner)
    are_feature_names = of_features and sample.dtype == object  # names are strings, which pandas stores as objects
    has_other_numbering = getattr(labels, "restarts", ()) != getattr(wanted, "restarts", ())
    warning = f"{argument} has the labels {found}, but {partner} has {expected}. They are paired by position"
    if shifts <= {0} or has_other_numbering:  # no label has moved, or their places mean nothing
        return warning
    if (len(shifts) == 1 and not are_feature_names) or _has_constant_lag(sample, wanted_sample):
        return f"the labels of {argument}{place} are those of {partner}, shifted. They are paired by position"
    if are_unindexed(labels) or are_unindexed(wanted):
        return f"{warning}. To pair them by label, give the coordinate an index, with set_xindex()"
    if are_in_output(labels) or are_in_output(wanted):
        return warning
    remedy = f"Align the two first, as with reindex(), or pass {argument}.values to pair them by position."
    for axis in (wanted, labels):
        if isinstance(axis, StoredLabels):
            order = f"one order of {axis.dimension!r}"
            remedy = f"Files are not reordered. Pass the variables that xarray opens, or save them in {order}."
    # Functions may rename the argument of an error, so its text names the part in any case.
    found = _preview(sample, start) + _in_part(labels, window.start + start, "")
    sentence = f"its labels {found} do not match those of {partner}, {expected}"
    raise ArgumentError(
        argument, f"the labels {found}", f"those of {partner}, each once: {expected}", remedy, sentence=sentence
    )


def _in_part(labels: Any, index: int, subject: str) -> str:
    """Return the words that name the part with this label, unless the ``subject`` of the message does."""
    part = labels.part_at(index) if isinstance(labels, StoredLabels) else ""
    return "" if part in subject else f" in the part {part}"


def _first_unequal(labels: np.ndarray, wanted: np.ndarray) -> int:
    unequal = np.flatnonzero(~labels_agree(labels, wanted)).tolist()
    return next((i for i in unequal if str(labels[i]) != str(wanted[i])), 0)


def _preview(labels: np.ndarray, index: int) -> str:
    """Format some labels for a message: the first ones, unless these end before ``index``."""
    start = 0 if index < PREVIEW else index
    before = "..., " if start else ""
    after = ", ..." if len(labels) > start + PREVIEW else ""
    return f"[{before}{', '.join(map(str, labels[start : start + PREVIEW]))}{after}]"


def has_same_labels(labels: Any, wanted: Any) -> bool:
    """Whether two short axes have the same labels, in any order."""
    actual, expected = _read(labels, wanted, [Range(0, len(labels))])
    return set(actual.tolist()) == set(expected.tolist())


def warn_of_moved_labels(labels: Any, wanted: Any, argument: str, partner: str) -> None:
    """Warn if two short axes that are paired by position have a label in different places."""
    actual, expected = (index.tolist() for index in _read(labels, wanted, [Range(0, len(labels))]))
    position = {label: i for i, label in enumerate(actual)}
    moved = [label for i, label in enumerate(expected) if position.get(label, i) != i]
    if moved:
        text = "%s has the label %r in another place than %s. They are paired by position"
        logger.warning(text, argument, moved[0], partner)


def warn_of_incomparable_labels(argument: str, partner: str, error: Exception) -> None:
    """Warn that two axes are paired by position, because comparing their labels has raised ``error``."""
    text = "the labels of %s cannot be compared with those of %s (%s). They are paired by position"
    logger.warning(text, argument, partner, error)


def _has_constant_lag(labels: np.ndarray, wanted: np.ndarray) -> bool:
    try:
        return len(set(labels - wanted)) == 1
    except TypeError:
        return False


def _read(labels: Any, wanted: Any, windows: list[Range]) -> tuple[np.ndarray, np.ndarray]:
    """Read these ``windows`` of both axes, in types that can be compared."""
    labels = _in_level_order(labels, wanted)
    actual = concatenated([np.asarray(labels[window.slice]) for window in windows])
    expected = concatenated([np.asarray(wanted[window.slice]) for window in windows])
    return _in_one_type(_with_text(actual), _with_text(expected))


def _with_text(labels: np.ndarray) -> np.ndarray:
    """Return the bytes that xarray makes of characters as text, which ``StoredLabels`` have."""
    has_bytes = labels.dtype == object and len(labels) and isinstance(labels[0], bytes)
    return as_labels(labels, {}) if has_bytes else labels


def _in_one_type(actual: np.ndarray, expected: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    if actual.dtype.kind == "M" or expected.dtype.kind == "M":
        actual = with_numpy_dates(actual)
        expected = with_numpy_dates(expected)
    if actual.dtype.kind == expected.dtype.kind == "M":
        unit = np.result_type(actual, expected)
        return actual.astype(unit), expected.astype(unit)
    return _in_one_precision(actual, expected)


def concatenated(labels: Sequence[np.ndarray]) -> np.ndarray:
    """Join slices of labels, as text if they are dates in one part and numbers in another."""
    with suppress(TypeError):
        return np.concatenate(labels)
    return np.concatenate([piece.astype(str).astype(object) for piece in labels])


def _in_one_precision(labels: Any, wanted: Any) -> tuple[Any, Any]:
    """Round both to float32 if one is float32 and the other float64, as the same latitudes often are in two files."""
    if {labels.dtype.name, wanted.dtype.name} == {"float32", "float64"}:
        return labels.astype(np.float32), wanted.astype(np.float32)
    return labels, wanted
