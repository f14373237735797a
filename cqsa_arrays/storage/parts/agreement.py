"""Check that the parts of an array agree in the names and labels of their axes, because they are joined by position."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ..coordinates.file_variables import file_variable
from ..coordinates.reading import Coordinates
from ..metadata.labels import check_positions, position_warning
from ..metadata.stored_labels import StoredLabels, identifiers_of_axis, labels_in_file, labels_of_axis
from ..opening.inspection import Locking
from ..stored_array import JOINED, StoredArray
from .categories import warn_of_different_categories
from .coordinates import JoinedCoordinate, Piece, joined_coordinate, numbering_restarts, pieces_by_axis
from .joining import layout_advice

logger = logging.getLogger("cqsa_arrays")

# The labels of a part are compared with at most this many others that differ among themselves.
MAX_VARIANTS = 4


class PartLabels:
    """Reads and checks the labels of one array in parts. Its transposes and other layouts share this object.

    Each part is opened, and each warning logged, once for each axis along which the parts are joined.
    """

    def __init__(self, locking: Locking, checked_axes: Sequence[int] = ()) -> None:
        self._locking = locking
        self._pieces: dict[int, list[list[Piece]]] = {}
        self._checked_axes = set(checked_axes)

    def labels(self, array: StoredArray) -> list[StoredLabels | None]:
        """Return the labels of each axis as it is stored. Those of a virtual dataset precede those of its sources."""
        stored = array.as_stored
        own = [None] * len(stored.shape) if array.kind == JOINED else labels_in_file(stored, self._locking)
        axes = zip(own, self._pieces_of(array), stored.shape, strict=True)
        return [joined_coordinate(pieces, length) if labels is None else labels for labels, pieces, length in axes]

    def check(self, array: StoredArray, argument: str) -> None:
        """Raise ArgumentError, naming the part, if ``array`` has a flaw or labels that contradict each other.

        Other differences between the labels give a warning. The parts must fit the layout of ``array``.
        """
        if array.is_recorded or array.quirks.skips_label_checks or array.token_axis in self._checked_axes:
            return
        flaw = array.first_flaw
        if flaw is not None:
            raise ArgumentError(argument, *flaw)
        if array.kind == JOINED:
            _check_dimensions(array.parts, argument)
        for part in array.parts:
            if part.has_parts:
                PartLabels(self._locking).check(part, argument)
        _check_labels(array, self._pieces_of(array), argument)
        warn_of_different_categories(array, self._locking)
        self._checked_axes.add(array.token_axis)

    def _pieces_of(self, array: StoredArray) -> list[list[Piece]]:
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


def _check_labels(array: StoredArray, labelled: Sequence[Sequence[Piece]], argument: str) -> None:
    """Check the ``labelled`` pieces of each axis."""
    is_axis_in_doubt = False
    for axis, pieces in enumerate(labelled):
        if axis == array.token_axis:
            continue
        if array.kind == JOINED and _follow_one_another(pieces):
            _warn_of_axis(array, axis, pieces, argument)
            is_axis_in_doubt = True
            continue
        warnings = [_disagreement(group, argument) for group in _side_by_side(pieces)]
        if any(warnings):
            logger.warning("%s", next(filter(None, warnings)))
    tokens = sorted(labelled[array.token_axis], key=lambda piece: piece.target.start)
    groups = _side_by_side(tokens)
    if len(groups) < len(tokens):  # sources such as the entries of a batch, which may each have tokens of their own
        _warn_of_contradiction(groups, argument)
    elif not is_axis_in_doubt:
        _warn_of_order(array, tokens, argument)


def _side_by_side(pieces: Sequence[Piece]) -> list[list[Piece]]:
    """Group the pieces that label the same indices."""
    by_target: dict[Range, list[Piece]] = defaultdict(list)
    for piece in pieces:
        by_target[piece.target].append(piece)
    return list(by_target.values())


def _disagreement(pieces: Sequence[Piece], argument: str) -> str:
    """Compare pieces for the same indices. Return a warning or "". Raises ArgumentError if they contradict."""
    first_by_key: dict[object, Piece] = {}
    for piece in pieces:
        first_by_key.setdefault(piece.summary.key, piece)
    first_warning = ""
    variants: list[tuple[Piece, JoinedCoordinate]] = []
    for piece in first_by_key.values():
        labels = JoinedCoordinate([piece], piece.target)
        subject = f"{argument}, part {piece.part.place}"
        warnings = [
            position_warning(labels, wanted, subject, other.part.place, of_features=True) for other, wanted in variants
        ]
        if all(warnings) and len(variants) < MAX_VARIANTS:
            variants.append((piece, labels))
        first_warning = first_warning or next(filter(None, warnings), "")
    return first_warning


def _warn_of_contradiction(groups: Sequence[Sequence[Piece]], argument: str) -> None:
    try:
        for pieces in groups:
            _disagreement(pieces, argument)
    except ArgumentError as error:
        text = "%s has %s instead of %s. They are paired by position"
        logger.warning(text, error.argument, error.found, error.expected)


def _follow_one_another(pieces: Sequence[Piece]) -> bool:
    """Whether the pieces have numbers or dates from intervals that at most touch, as successive times do."""
    if len(pieces) < 2 or not _are_ordered(pieces):
        return False
    intervals = sorted((piece.ends.min(), piece.ends.max()) for piece in pieces)
    if not all(before[1] <= after[0] and before[0] < after[0] for before, after in pairwise(intervals)):
        return False
    # Single labels may differ by rounding alone.
    return any(len(piece.origin) > 1 for piece in pieces) or bool(_disagreement(pieces[:2], ""))


def _are_ordered(pieces: Sequence[Piece]) -> bool:
    """Whether the labels of each piece are in order, and all are numbers, or all dates, or all durations."""
    kinds = {piece.ends.dtype.kind for piece in pieces}
    are_comparable = kinds <= set("iuf") or len(kinds) == 1
    return are_comparable and all(piece.summary.is_monotonic for piece in pieces)


def _warn_of_axis(array: StoredArray, axis: int, pieces: Sequence[Piece], argument: str) -> None:
    """Warn that the parts continue along ``axis``, which is not the one along which they are joined."""
    first, second = pieces[:2]
    names = first.part.dimensions
    assert names is not None
    logger.warning(
        "%s: the parts are joined along %r, but their labels continue along %r, from %s in %s to %s in %s. %s",
        argument, names[array.token_axis], names[axis], first.ends[0], first.part.place, second.ends[0],
        second.part.place, layout_advice(array, axis),
    )  # fmt: skip


def _warn_of_order(array: StoredArray, pieces: Sequence[Piece], argument: str) -> None:
    """Warn if labels run in one direction within the parts, but go back from one part to the next."""
    if len(pieces) < 2 or not _are_ordered(pieces):
        return
    falls = any(piece.ends[1] < piece.ends[0] for piece in pieces)
    if falls and any(piece.ends[1] > piece.ends[0] for piece in pieces):
        return
    jumps = []
    for before, after in pairwise(pieces):
        goes_back = after.ends[0] > before.ends[1] if falls else after.ends[0] < before.ends[1]
        if goes_back:
            jumps.append((before, after))
    has_single_labels = all(len(piece.origin) == 1 for piece in pieces)
    if not jumps or (has_single_labels and len(jumps) == len(pieces) - 1):  # these fall throughout
        return
    before, after = jumps[0]
    if numbering_restarts(pieces):
        text = "%s: the labels of %r restart in each part, as in %s, so they do not show the order of the parts"
        logger.warning(text, argument, after.labels.dimension, after.part.place)
        return
    remedy = "pass a list in the right order to cqsa.open" if array.kind == JOINED else "correct the mappings"
    if array.is_grid:  # cqsa.open would join them along another axis
        remedy = "rename the files"
    logger.warning(
        "%s: the labels of %r jump back from %s in %s to %s in %s. If the parts are in the wrong order, %s",
        argument, after.labels.dimension, before.ends[1], before.part.place, after.ends[0], after.part.place, remedy,
    )  # fmt: skip
