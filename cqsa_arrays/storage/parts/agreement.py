"""Check that the parts of an array agree in the names and labels of their axes, because they are joined by position."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.wording import Advice, Choice, Phrase
from ..base.layout import LAYOUTS
from ..coordinates.file_variables import file_variable, opened_variable
from ..coordinates.labels import check_positions, first_unequal_labels, position_remark
from ..coordinates.reading import Coordinates
from ..coordinates.stored_labels import StoredLabels, identifiers_of_axis, labels_in_file, labels_of_axis
from ..lookup.inspection import Locking
from ..lookup.joining import layout_advice
from ..sources.stored_array import JOINED, StoredArray
from .categories import joined_codes
from .coordinates import AxisPieces, JoinedCoordinate, Piece, joined_coordinate, pieces_by_axis
from .outputs import AS_LIST
from .patterns import other_order

logger = logging.getLogger("cqsa_arrays")

# The labels of a part are compared with at most this many others that differ among themselves.
MAX_VARIANTS = 4
# Advice spells out a list of at most this many parts.
MAX_LISTED = 4
# Labels that restart in each part may begin this share of a step apart.
START_JITTER = 0.1
_OVERLAP_ADVICE = Phrase.of("The parts overlap, as those of an ensemble do. To join them as they are, ", AS_LIST, ".")


class Doubt(NamedTuple):
    """What labels or names say against joining parts as they are. It refuses a pattern, but not a list or a mapping."""

    sentence: str
    remedy: Phrase


class PartLabels:
    """Reads and checks the labels of one array in parts. Its transposes and other layouts share this object.

    Each part is opened, and each check made, once for each axis along which the parts are joined.
    """

    def __init__(self, locking: Locking, checked_axes: Sequence[int] = ()) -> None:
        self._locking = locking
        self._pieces: dict[int, AxisPieces] = {}
        # The token axes that have passed, each with whether a layout had chosen it.
        self._checked = {(axis, is_given) for axis in checked_axes for is_given in (False, True)}

    def labels(self, array: StoredArray) -> list[StoredLabels | None]:
        """Return the labels of each axis as it is stored. Those of a virtual dataset precede those of its sources."""
        stored = array.as_stored
        own = [None] * len(stored.shape) if array.kind == JOINED else labels_in_file(stored, self._locking)
        found = self._pieces_of(array)
        own = [found.unreadable.get(axis, [None])[0] if labels is None else labels for axis, labels in enumerate(own)]
        axes = zip(own, found.pieces, stored.shape, strict=True)
        return [joined_coordinate(pieces, length) if labels is None else labels for labels, pieces, length in axes]

    def check(self, array: StoredArray, argument: str) -> None:
        """Raise ArgumentError, naming the part, if ``array`` has a flaw or labels that contradict each other.

        A pattern is also refused if its labels show another axis, order or set of columns, or if its names leave the
        order in doubt. The parts must fit the layout of ``array``.
        """
        choice = array.token_axis, array.has_given_layout
        if array.is_recorded or choice in self._checked:
            return
        flaw = array.first_flaw
        if flaw is not None:
            raise ArgumentError(argument, *flaw)
        if array.kind == JOINED:
            _check_dimensions(array.parts, argument)
        for part in array.parts:
            if part.has_parts:
                PartLabels(self._locking).check(part, argument)
        if array.pattern:
            _refuse_unreadable(array, self._pieces_of(array), argument)
        _check_labels(array, self._pieces_of(array).pieces, argument, self._locking)
        joined_codes(array, argument, self._locking)  # raises if their categories contradict each other
        self._checked.add(choice)

    def _pieces_of(self, array: StoredArray) -> AxisPieces:
        if array.token_axis not in self._pieces:
            self._pieces[array.token_axis] = pieces_by_axis(array, self._locking)
        return self._pieces[array.token_axis]


def check_joined_variables(variables: Sequence[Any], argument: str) -> None:
    """Compare the labels of the ``variables`` of a netCDF4.MFDataset, which joins them along their first axis.

    Raises ArgumentError if they contradict each other.
    """
    first_by_axis: dict[int, tuple[StoredLabels, str]] = {}
    for variable in filter(None, map(file_variable, variables)):
        shape = variable.shape
        coordinates = Coordinates(variable, shape)
        for axis in range(1, len(shape)):
            labels = labels_of_axis(coordinates, axis) or identifiers_of_axis(coordinates, axis)
            if labels is not None:
                wanted, first_file = first_by_axis.setdefault(axis, (labels, variable.file))
                check_positions(labels, wanted, f"{argument}, part {variable.file}", first_file, of_features=True)


def _check_dimensions(parts: Sequence[StoredArray], argument: str) -> None:
    """Raise ArgumentError if two parts have a dimension of one name in different places."""
    first_by_names = {part.dimensions: part for part in reversed(parts) if part.dimensions and 0 not in part.shape}
    earlier: list[tuple[tuple[str, ...], StoredArray]] = []
    for names, part in reversed(first_by_names.items()):
        for other_names, other in earlier:
            if sorted(names) == sorted(other_names):
                found = f"the part {part.place} with the dimensions {names}"
                expected = f"the order {other_names}, as {other.place} has"
                sentence = (
                    f"the part {part.place} has the dimensions {names}, but {other.place} has them in the order"
                    f" {other_names}"
                )
                raise ArgumentError(argument, found, expected, "Transpose that part.", sentence=sentence)
        earlier.append((names, part))


def _refuse_unreadable(array: StoredArray, found: AxisPieces, argument: str) -> None:
    """Raise ArgumentError if several parts have labels for an axis that they share, and some cannot be read."""
    for axis, unreadable in found.unreadable.items():
        if axis != array.token_axis and len(unreadable) + len(found.pieces[axis]) > 1:
            sentence = f"the labels of its parts cannot be compared: {unreadable[0].reason}"
            remedy = Phrase.of("To join them by position, ", AS_LIST, ".")
            raise ArgumentError(argument, array.pattern, "parts with readable labels", remedy, sentence=sentence)


def _check_labels(array: StoredArray, labelled: Sequence[Sequence[Piece]], argument: str, locking: Locking) -> None:
    """Check the ``labelled`` pieces of each axis."""
    _refuse_contradictions(array, labelled, argument)
    for pattern in dict.fromkeys(array.pattern or part.matched_by for part in array.parts):
        if pattern:
            matched = labelled if array.pattern else _matched_by(pattern, labelled)
            parts = [part for part in array.parts if array.pattern or part.matched_by == pattern]
            doubt = _first_doubt(array, matched, locking) or _doubt_of_names(array, parts, matched[array.token_axis])
            if doubt is not None:
                expected = "parts whose labels agree with the way in which they are joined"
                raise ArgumentError(argument, pattern, expected, doubt.remedy, sentence=doubt.sentence)
    if not array.pattern and logger.isEnabledFor(logging.INFO):
        doubt = _first_doubt(array, labelled, locking)
        if doubt is not None:
            logger.info("%s: %s. They are joined as they are given", argument, doubt.sentence)


def _matched_by(pattern: str, labelled: Sequence[Sequence[Piece]]) -> list[list[Piece]]:
    return [[piece for piece in pieces if piece.part.matched_by == pattern] for pieces in labelled]


def _refuse_contradictions(array: StoredArray, labelled: Sequence[Sequence[Piece]], argument: str) -> None:
    """Raise ArgumentError if two parts have the same label in different places of an axis that they share."""
    for axis, pieces in enumerate(labelled):
        if axis == array.token_axis and not _has_divided_features(array):
            continue  # the sources of heads or batch entries may each have tokens of their own
        if array.kind == JOINED and _follow_one_another(pieces):
            continue
        for group in _side_by_side(pieces):
            _compare_positions(group, argument, of_features=axis != array.token_axis)


def _has_divided_features(array: StoredArray) -> bool:
    """Whether the features of one token come from several sources of a virtual dataset."""
    stored = array.as_stored
    axis = stored.layout.name.find("d")
    if stored.virtual is None or axis < 0:
        return False
    return any(len(placement.target[axis]) < stored.shape[axis] for placement in stored.virtual.placements)


def _first_doubt(array: StoredArray, labelled: Sequence[Sequence[Piece]], locking: Locking) -> Doubt | None:
    tokens = sorted(labelled[array.token_axis], key=lambda piece: piece.target.start)
    do_tokens_continue = array.kind == JOINED and _follow_one_another(tokens)
    for axis, pieces in enumerate(labelled):
        if axis == array.token_axis:
            continue
        # If the tokens continue too, their axis is right, and the parts have other columns.
        has_columns = do_tokens_continue and array.as_stored.shape[axis] > 1
        if array.kind == JOINED and not has_columns and _follow_one_another(pieces):
            if not (array.has_given_layout or _states_layout(pieces[0].part, locking)):
                return _doubt_of_axis(array, axis, pieces)
            continue
        for group in _side_by_side(pieces):
            doubt = _doubt_of_columns(group)
            if doubt is not None:
                return doubt
    if len(_side_by_side(tokens)) < len(tokens):
        return None
    return _doubt_of_order(array, tokens)


def _states_layout(part: StoredArray, locking: Locking) -> bool:
    with opened_variable(part, locking) as variable:
        return "layout" in variable.attributes()


def _side_by_side(pieces: Sequence[Piece]) -> list[list[Piece]]:
    """Group the pieces that label the same indices."""
    by_target: dict[Range, list[Piece]] = defaultdict(list)
    for piece in pieces:
        by_target[piece.target].append(piece)
    return list(by_target.values())


def _distinct(pieces: Sequence[Piece]) -> list[Piece]:
    """Return the first piece of each group that has exactly the same labels."""
    first_by_key: dict[object, Piece] = {}
    for piece in pieces:
        first_by_key.setdefault(piece.summary.key, piece)
    return list(first_by_key.values())


def _labels_of(piece: Piece) -> JoinedCoordinate:
    return JoinedCoordinate([piece], piece.target)


def _unequal_labels(piece: Piece, other: Piece) -> tuple[str, str] | None:
    return first_unequal_labels(_labels_of(piece), _labels_of(other))


def _compare_positions(pieces: Sequence[Piece], argument: str, *, of_features: bool) -> None:
    """Raise ArgumentError if pieces for the same indices contradict each other."""
    variants: list[Piece] = []
    for piece in _distinct(pieces):
        subject = f"{argument}, part {piece.part.place}"
        different = [other for other in variants if _unequal_labels(piece, other)]
        for other in different:
            position_remark(_labels_of(piece), _labels_of(other), subject, other.part.place, of_features=of_features)
        if len(different) == len(variants) < MAX_VARIANTS:
            variants.append(piece)


def _follow_one_another(pieces: Sequence[Piece]) -> bool:
    """Whether the pieces have numbers or dates from intervals that at most touch, as successive times do."""
    if len(pieces) < 2 or not _are_ordered(pieces):
        return False
    intervals = sorted((piece.ends.min(), piece.ends.max()) for piece in pieces)
    if not all(before[1] <= after[0] and before[0] < after[0] for before, after in pairwise(intervals)):
        return False
    # Single labels may differ by rounding alone.
    return any(len(piece.origin) > 1 for piece in pieces) or _unequal_labels(pieces[1], pieces[0]) is not None


def _are_ordered(pieces: Sequence[Piece]) -> bool:
    """Whether the labels of each piece are in order, and all are numbers, or all dates, or all durations."""
    kinds = {piece.ends.dtype.kind for piece in pieces}
    are_comparable = kinds <= set("iuf") or len(kinds) == 1
    return are_comparable and all(piece.summary.is_monotonic for piece in pieces)


def _doubt_of_axis(array: StoredArray, axis: int, pieces: Sequence[Piece]) -> Doubt:
    """The parts continue along ``axis``, which is not the one along which they are joined."""
    first, second = pieces[:2]
    names = first.part.dimensions
    assert names is not None
    sentence = (
        f"the parts would be joined along {names[array.token_axis]!r}, but their labels continue along"
        f" {names[axis]!r}, from {first.ends[0]} in {first.part.place} to {second.ends[0]} in {second.part.place}"
    )
    remedy = layout_advice(array, axis)
    if not array.is_grid and array.layout.name in LAYOUTS:
        remedy = Phrase.of(remedy, " To keep the axis, pass ", Choice("layout", array.layout.name), ".")
    return Doubt(sentence, remedy)


def _doubt_of_columns(pieces: Sequence[Piece]) -> Doubt | None:
    """Return a doubt if pieces for the same indices have other labels."""
    first, *others = _distinct(pieces)
    for piece in others:
        unequal = _unequal_labels(piece, first)
        if unequal is None:
            continue
        name = piece.labels.dimension
        sentence = f"the part {piece.part.place} has {unequal[0]} as {name!r}, but {first.part.place} has {unequal[1]}"
        by_label = Advice(
            "To match them by label, pass the variable of xarray.open_mfdataset(pattern, join='inner').",
            f"Save all parts with the same {name!r}, or use a pattern that matches only parts that agree.",
        )
        return Doubt(sentence, Phrase.of(by_label, " To join them by position, ", AS_LIST, "."))
    return None


def _doubt_of_order(array: StoredArray, pieces: Sequence[Piece]) -> Doubt | None:
    """Return a doubt if labels run in one direction within the parts, but go back or repeat between two of them."""
    if len(pieces) < 2 or not _are_ordered(pieces) or _restart(pieces):
        return None
    rises = any(piece.ends[1] > piece.ends[0] for piece in pieces)
    falls = any(piece.ends[1] < piece.ends[0] for piece in pieces)
    if rises and falls:
        return None
    if not (rises or falls):  # each part has one label, so only the parts show the direction
        falls = all(after.ends[0] <= before.ends[0] for before, after in pairwise(pieces))
    may_repeat = any(piece.summary.has_repeats for piece in pieces)
    for before, after in pairwise(pieces):
        last = before.ends[1]
        first = after.ends[0]
        subject = f"the labels of {after.labels.dimension!r}"
        if first > last if falls else first < last:
            sentence = f"{subject} jump back from {last} in {before.part.place} to {first} in {after.part.place}"
            return Doubt(sentence, _order_advice(array, pieces, falls=falls))
        if first == last and not may_repeat:
            sentence = f"{subject} have {last} both at the end of {before.part.place} and in {after.part.place}"
            return Doubt(sentence, _OVERLAP_ADVICE)
    return None


def _doubt_of_names(array: StoredArray, parts: Sequence[StoredArray], tokens: Sequence[Piece]) -> Doubt | None:
    """Return a doubt if the names of ``parts`` probably mean another order, unless their labels confirm this one."""
    place_by_name = {part.matched_name: part.place for part in parts if part.matched_name}
    other = other_order(list(place_by_name)) if len(place_by_name) > 1 else None
    if other is None or (len(tokens) == sum(0 not in part.shape for part in parts) and _confirm_order(tokens)):
        return None
    if not other.is_likely:
        logger.info("%s. The files are joined in that first order", other)
        return None
    in_other_order = _listing_advice(array, [place_by_name[name] for name in other.files])
    remedy = Phrase.of("If the first order is right, ", AS_LIST, ". Otherwise ", in_other_order)
    return Doubt(f"the order of the files is unclear. {other}", remedy)


def _confirm_order(pieces: Sequence[Piece]) -> bool:
    """Whether the labels run on from each piece to the next. They may fall only if they do so within a piece too."""
    if not _follow_one_another(pieces):
        return False
    ends = np.concatenate([piece.ends for piece in pieces])
    if any(piece.ends[1] < piece.ends[0] for piece in pieces):
        ends = ends[::-1]
    return bool((ends[:-1] <= ends[1:]).all())


def _restart(pieces: Sequence[Piece]) -> bool:
    """Whether the labels begin anew in each part, like the steps of runs. The first part may begin in the middle."""
    if _begin_together(pieces):
        return True
    first, second = pieces[:2]
    if any(piece.ends.min() != second.ends.min() for piece in pieces[2:]):
        return False
    if first.ends.min() == second.ends.min():
        return True
    are_numbers = first.ends.dtype.kind in "iuf"
    return bool(are_numbers and len(pieces) > 2 and second.ends.min() < first.ends.min() <= second.ends.max())


def _begin_together(pieces: Sequence[Piece]) -> bool:
    """Whether the first labels of the pieces differ by much less than a step, as measured times or depths do."""
    starts = [piece.ends[0] for piece in pieces]
    spread = max(starts) - min(starts)
    steps = ((piece.ends.max() - piece.ends.min()) / max(1, len(piece.origin) - 1) for piece in pieces)
    return bool(not spread or spread < min(steps) * START_JITTER)


def _order_advice(array: StoredArray, pieces: Sequence[Piece], *, falls: bool) -> Phrase:
    ordered = sorted(pieces, key=lambda piece: (piece.ends.min(), piece.ends.max()))
    if any(after.ends.min() < before.ends.max() for before, after in pairwise(ordered)):
        return _OVERLAP_ADVICE
    places = [piece.part.place for piece in (ordered[::-1] if falls else ordered)]
    return Phrase.of("If that is intended, ", AS_LIST, ". Otherwise ", _listing_advice(array, places))


def _listing_advice(array: StoredArray, places: Sequence[str]) -> Advice:
    """Return how to join the parts in the order of ``places``."""
    shown = ", ".join(map(repr, places[:MAX_LISTED]))
    if len(places) > MAX_LISTED:
        shown += ", ..."
    renaming = f"rename the files, or make links to them, so that their names sort in this order: {shown}."
    if array.is_grid:  # cqsa.open would join them along another axis
        return Advice(renaming, renaming)
    reversal = ".T" if array.transposed else ""
    return Advice(f"name them in order: cqsa.open([{shown}]){reversal}.", renaming)
