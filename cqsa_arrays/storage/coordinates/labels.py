"""Compare the labels of two axes of equal length: pandas indexes, or coordinates in files."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ..metadata.calendar_dates import with_numpy_dates
from .stored_labels import StoredLabels, UnreadableLabelsError, as_labels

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
# An odd number near 2**64 over the golden ratio. A product with it scatters numbers that are close together.
SCATTERING = np.uint64(0x9E3779B97F4A7C15)


class _Sample(NamedTuple):
    """Some ``labels`` of an axis, and their ``indices``."""

    labels: np.ndarray
    indices: np.ndarray


@contextmanager
def comparing(argument: str, partner: str) -> Iterator[None]:
    """Raise ArgumentError if the labels of these two arguments turn out to be unreadable, or unfit for comparison."""
    try:
        yield
    except ArgumentError:
        raise
    except (UnreadableLabelsError, TypeError, ValueError, OverflowError) as error:
        sentence = f"its labels cannot be compared with those of {partner} ({error})"
        remedy = "To pair them by position, pass one without labels: its .values, or cqsa.open(name)[...] for a file."
        raise ArgumentError(argument, "unusable labels", "comparable ones", remedy, sentence=sentence) from error


def permutation(labels: Any, wanted: Any) -> np.ndarray | None:
    """Return the index of each ``wanted`` label in ``labels``.

    Returns None unless both are pandas indexes with the same labels, each once.
    """
    if not (hasattr(labels, "get_indexer") and hasattr(wanted, "get_indexer")) or len(labels) != len(wanted):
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


def _windows(labels: Any, wanted: Any, indices: Range, shift: int = 0) -> Iterator[Range]:
    """Yield windows of those ``indices`` i for which there are both ``labels[i + shift]`` and ``wanted[i]``."""
    gaps = [Range(gap.start - shift, gap.stop - shift) for gap in getattr(labels, "gaps", ())]
    gaps += getattr(wanted, "gaps", ())
    start = indices.start
    for gap in (*sorted(gaps), Range(indices.stop, indices.stop)):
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
    sample, wanted_sample = _read(labels, wanted, [window])
    start = _first_unequal(sample, wanted_sample)
    return _preview(sample, start, window.start), _preview(wanted_sample, start, window.start)


def are_positions(labels: Any) -> bool:
    """Whether a pandas index is 0, 1, 2, ..., as the default one is."""
    return np.array_equal(labels, np.arange(len(labels)))


def advice_for_default_index(labels: Any, wanted: Any) -> str:
    """Return what to do if one of two axes has the default index of pandas; otherwise "".

    Reindexing by it would take the values of other rows. The indexes of xarray have a name, and are no default.
    """
    if not any(getattr(index, "name", "") is None and are_positions(index) for index in (labels, wanted)):
        return ""
    return "If both are in the same order, pass the .values of the one that has the default index (0, 1, 2, ...)."


def check_positions(labels: Any, wanted: Any, argument: str, partner: str, *, of_features: bool = False) -> None:
    """Log the ``position_remark`` of two axes, or raise its error."""
    remark = position_remark(labels, wanted, argument, partner, of_features=of_features)
    if remark:
        logger.info("%s", remark)


def position_remark(labels: Any, wanted: Any, argument: str, partner: str, *, of_features: bool = False) -> str:
    """Return a remark if axes that are paired by position differ in labels. Raises ArgumentError if these contradict.

    Labels contradict the positions if the axes have the same label in different places. A constant lag is allowed,
    because keys x[:-1] with values x[1:] are a forecast, but not in the names ``of_features``. A numbering that
    restarts in each part contradicts only one that restarts in the same places.
    """
    window = first_difference(labels, wanted)
    if window is None:
        return ""
    # Also read the end: if one axis is reversed, the first labels of the other are there.
    last = Range(max(window.stop, len(labels) - WINDOW), len(labels))
    windows = [window, *_windows(labels, wanted, last)]
    sample, wanted_sample = _read(labels, wanted, windows)
    start = _first_unequal(sample, wanted_sample)
    place = _in_part(labels, window.start + start, argument)
    preview = _preview(sample, start, window.start)
    found = preview + place
    expected = _preview(wanted_sample, start, window.start) + _in_part(wanted, window.start + start, partner)
    unrelated = f"{argument} has the labels {found}, but {partner} has {expected}. They are paired by position"
    shifted = f"the labels of {argument}{place} are those of {partner}, shifted. They are paired by position"
    if getattr(labels, "restarts", ()) != getattr(wanted, "restarts", ()):  # their places mean nothing
        return unrelated

    indices = np.concatenate([np.arange(some.start, some.stop) for some in windows])
    shifts = _shifts(_Sample(sample, indices), _Sample(wanted_sample, indices))
    if _has_constant_difference(labels, wanted):
        return unrelated if shifts <= {0} else shifted
    if shifts <= {0} and window.stop < last.start:  # a label may have moved to or from the middle
        shifts |= _shifts(*_common_samples(labels, wanted, Range(window.start, len(labels))))
    if shifts <= {0} and not _are_rounded_and_reordered(sample, wanted_sample):
        return unrelated
    are_feature_names = of_features and sample.dtype == object  # names are strings, which pandas stores as objects
    if len(shifts) == 1 and not are_feature_names and _is_shifted(labels, wanted, shifts.pop()):
        return shifted

    remedy = f"Align the two first, as with reindex(), or pass {argument}.values to pair them by position."
    remedy = advice_for_default_index(labels, wanted) or remedy
    for axis in (wanted, labels):
        if isinstance(axis, StoredLabels):
            remedy = axis.reordering_advice or remedy
    # Functions may rename the argument of an error, so its text names the part in any case.
    found = preview + _in_part(labels, window.start + start, "")
    sentence = f"its labels {found} do not match those of {partner}, {expected}"
    raise ArgumentError(
        argument, f"the labels {found}", f"those of {partner}, each once: {expected}", remedy, sentence=sentence
    )


def _shifts(sample: _Sample, wanted: _Sample) -> set[int]:
    """Return for each label that both samples have how far apart its two places are."""
    position = dict(zip(sample.labels.tolist(), sample.indices.tolist(), strict=True))
    for missing in (None, ""):  # NaT, and a text that was never written, may be anywhere
        position.pop(missing, None)
    places = zip(wanted.labels.tolist(), wanted.indices.tolist(), strict=True)
    return {position[label] - index for label, index in places if label in position}


def _common_samples(labels: Any, wanted: Any, indices: Range) -> tuple[_Sample, _Sample]:
    """Return at most a window of the labels of each axis, from those ``indices`` at which the two differ.

    Each axis keeps the labels with the lowest hashes, so both choose the same ones wherever these stand. That reveals
    any reordering in one pass. It may miss a few common labels among very many that only one axis has.
    """
    kept: dict[int, tuple[_Sample, np.ndarray]] = {}
    for window in _windows(labels, wanted, indices):
        blocks = _read(labels, wanted, [window])
        differs = ~labels_agree(*blocks)
        for axis, block in enumerate(blocks):
            chosen = np.flatnonzero(differs & _are_present(block))
            sample = _Sample(block[chosen], window.start + chosen)
            hashes = _hashes(sample.labels, as_text=any(each.dtype == object for each in blocks))
            if axis in kept:
                earlier, earlier_hashes = kept[axis]
                sample = _Sample(*map(concatenated, zip(earlier, sample, strict=True)))
                hashes = np.concatenate([earlier_hashes, hashes])
            lowest = hashes.argpartition(WINDOW)[:WINDOW] if len(hashes) > WINDOW else slice(None)
            kept[axis] = _Sample(sample.labels[lowest], sample.indices[lowest]), hashes[lowest]
    return kept[0][0], kept[1][0]


def _are_present(labels: np.ndarray) -> np.ndarray:
    if labels.dtype == object:
        return np.array([not (isinstance(label, str) and not label) for label in labels], bool)
    return np.asarray(labels == labels)


def _hashes(labels: np.ndarray, *, as_text: bool) -> np.ndarray:
    """Return a number for each label that is the same in every process."""
    if as_text or labels.dtype.kind not in "biufmM":
        bits = np.array([zlib.crc32(str(label).encode(errors="replace")) for label in labels], np.uint64)
    else:
        bits = labels.astype(np.float64).view(np.uint64)
    return (bits ^ (bits >> np.uint64(32))) * SCATTERING


def _are_rounded_and_reordered(labels: np.ndarray, wanted: np.ndarray) -> bool:
    """Whether both have the same numbers or dates in another order, although rounding has left none equal."""
    if not (labels.dtype.kind == wanted.dtype.kind == "M" or {labels.dtype.kind, wanted.dtype.kind} <= set("iuf")):
        return False
    are_present = _are_present(labels) & _are_present(wanted)
    labels = labels[are_present]
    wanted = wanted[are_present]
    return bool(labels_agree(np.sort(labels), np.sort(wanted)).all() and not labels_agree(labels, wanted).all())


def _is_shifted(labels: Any, wanted: Any, shift: int) -> bool:
    """Whether ``labels[i + shift]`` is ``wanted[i]`` wherever both exist."""
    overlap = Range(max(0, -shift), len(wanted) - max(0, shift))
    windows = _windows(labels, wanted, overlap, shift)
    return all(labels_agree(*_read(labels, wanted, [window], shift)).all() for window in windows)


def _has_constant_difference(labels: Any, wanted: Any) -> bool:
    first = None
    for window in _windows(labels, wanted, Range(0, len(labels))):
        actual, expected = _read(labels, wanted, [window])
        try:
            differences = actual - expected
            if first is None:
                first = differences[0]
            if not (differences == first).all():
                return False
        except TypeError:
            return False
    return True


def _in_part(labels: Any, index: int, subject: str) -> str:
    """Return the words that name the part with this label, unless the ``subject`` of the message does."""
    part = labels.part_at(index) if isinstance(labels, StoredLabels) else ""
    return "" if part in subject else f" in the part {part}"


def _first_unequal(labels: np.ndarray, wanted: np.ndarray) -> int:
    unequal = np.flatnonzero(~labels_agree(labels, wanted)).tolist()
    return next((i for i in unequal if str(labels[i]) != str(wanted[i])), 0)


def _preview(labels: np.ndarray, index: int, offset: int) -> str:
    """Format ``labels`` that begin at ``offset`` of their axis: the first ones, unless these end before ``index``."""
    start = 0 if index < PREVIEW else index
    before = "..., " if start or offset else ""
    after = ", ..." if len(labels) > start + PREVIEW else ""
    return f"[{before}{', '.join(map(str, labels[start : start + PREVIEW]))}{after}]"


def has_same_labels(labels: Any, wanted: Any) -> bool:
    """Whether two short axes have the same labels, in any order."""
    actual, expected = as_lists(labels, wanted)
    return set(actual) == set(expected)


def as_lists(labels: Any, wanted: Any) -> tuple[list[Any], list[Any]]:
    """Return all labels of two short axes, in types that can be compared."""
    actual, expected = _read(labels, wanted, [Range(0, len(labels))])
    return actual.tolist(), expected.tolist()


def _read(labels: Any, wanted: Any, windows: list[Range], shift: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Read these ``windows`` of both axes, in types that can be compared. Those of ``labels`` move by ``shift``."""
    labels = _in_level_order(labels, wanted)
    actual = concatenated([np.asarray(labels[window.start + shift : window.stop + shift]) for window in windows])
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
