"""The labels of an array in parts. They are read in slices, from one part at a time."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ..coordinates.file_variables import opened_variable
from ..coordinates.labels import WINDOW, concatenated
from ..coordinates.reading import Coordinates
from ..coordinates.stored_labels import StoredLabels, UnreadableLabels, identifiers_of_axis, labels_of_axis
from ..lookup.inspection import Locking
from ..lookup.joining import placements_of
from ..sources.stored_array import StoredArray


class Summary(NamedTuple):
    """The first and the last of some labels, and whether they are numbers or times that only rise or only fall.

    Labels with equal keys are the same. ``has_repeats`` says whether two neighbours are equal.
    """

    ends: np.ndarray
    is_monotonic: bool
    key: object
    has_repeats: bool


@dataclass(frozen=True, slots=True, eq=False)
class Piece:
    """The range ``origin`` of the ``labels`` of a ``part``, which is the range ``target`` of an axis of the whole.

    Those of an auxiliary coordinate are compared only between the parts, and not with other inputs.
    """

    part: StoredArray
    origin: Range
    target: Range
    labels: StoredLabels
    summary: Summary
    is_auxiliary: bool

    @property
    def ends(self) -> np.ndarray:
        return self.summary.ends


class JoinedCoordinate(StoredLabels):
    """The labels ``span`` of an axis, from ``pieces`` in their order. Its indices count from the start of ``span``."""

    def __init__(self, pieces: Sequence[Piece], span: Range) -> None:
        self.pieces = pieces
        self._span = span
        self._starts = [piece.target.start - span.start for piece in pieces]
        self.place = " ".join(f"{piece.labels.place}[{piece.origin}] at {piece.target}" for piece in pieces)
        borders = [span.start, *(end for piece in pieces for end in (piece.target.start, piece.target.stop)), span.stop]
        between = zip(borders[::2], borders[1::2], strict=True)
        self.gaps = tuple(Range(low - span.start, high - span.start) for low, high in between if low < high)
        self.restarts = tuple(self._starts[1:]) if numbering_restarts(pieces) else ()
        self.dimension = pieces[0].labels.dimension

    def __len__(self) -> int:
        return len(self._span)

    def __getitem__(self, part: slice) -> np.ndarray:
        start, stop, _ = part.indices(len(self))
        wanted = Range(self._span.start + start, self._span.start + stop)
        labels = []
        for piece in self.pieces[self._number_at(start) : self._number_at(stop - 1) + 1]:
            common = wanted & piece.target
            shift = piece.origin.start - piece.target.start
            if len(common):
                piece.part.check_unchanged()
                labels.append(piece.labels[common.start + shift : common.stop + shift])
        return concatenated(labels)

    def part_at(self, index: int) -> str:
        return self.pieces[self._number_at(index)].part.place

    def _number_at(self, index: int) -> int:
        return max(0, bisect_right(self._starts, index) - 1)


def numbering_restarts(pieces: Sequence[Piece]) -> bool:
    """Whether the labels are numbers that count from the same one in every part, and so identify no token."""
    if len(pieces) < 2 or any(piece.ends.dtype.kind not in "iuf" for piece in pieces):
        return False
    return len({piece.ends.min().item() for piece in pieces}) == 1


def joined_coordinate(pieces: Sequence[Piece], length: int) -> JoinedCoordinate | None:
    """Return the labels of an axis; None if it has none. Of the ``pieces`` for the same indices, the first counts."""
    by_target = {piece.target: piece for piece in reversed(pieces) if not piece.is_auxiliary}
    ordered = sorted(by_target.values(), key=lambda piece: piece.target.start)
    if not ordered or any(before.target.stop > after.target.start for before, after in pairwise(ordered)):
        return None
    return JoinedCoordinate(ordered, Range(0, length))


class AxisPieces(NamedTuple):
    """The labelled ``pieces`` of each axis, and by axis the labels of each part that are ``unreadable``."""

    pieces: list[list[Piece]]
    unreadable: dict[int, list[UnreadableLabels]]


def pieces_by_axis(array: StoredArray, locking: Locking) -> AxisPieces:
    """Return the labelled pieces of each axis of ``array`` as it is stored. Opens each part that names its axes."""
    pieces: list[list[Piece]] = [[] for _ in array.shape]
    unreadable: dict[int, list[UnreadableLabels]] = {}
    if not any(part.dimensions for part in array.parts):
        return AxisPieces(pieces, unreadable)
    for placement in placements_of(array):
        part = array.parts[placement.part]
        if not part.dimensions:
            continue
        part.check_unchanged()
        with opened_variable(part, locking) as variable:  # the summaries are read while the file is open
            coordinates = Coordinates(variable, part.shape)
            for axis, part_axis in placement.paired_axes():
                labels = labels_of_axis(coordinates, part_axis, array.as_stored.shape[axis])
                if isinstance(labels, UnreadableLabels):
                    unreadable.setdefault(axis, []).append(labels)
                    continue
                is_auxiliary = labels is None and axis != array.token_axis
                if is_auxiliary:
                    labels = identifiers_of_axis(coordinates, part_axis)
                target = placement.target[axis]
                origin = placement.origin[part_axis]
                if labels is not None and target.is_consecutive and origin.is_consecutive:
                    in_part = Range(origin.start, origin.stop)
                    in_whole = Range(target.start, target.stop)
                    summary = _summary(labels, in_part)
                    pieces[axis].append(Piece(part, in_part, in_whole, labels, summary, is_auxiliary))
    return AxisPieces(pieces, unreadable)


def _summary(coordinate: StoredLabels, origin: Range) -> Summary:
    """Summarize the labels ``origin``. Of very many, only the first window and the last label are read."""
    labels = coordinate[origin.start : min(origin.stop, origin.start + WINDOW)]
    key: object
    if len(origin) > WINDOW:
        labels = concatenated([labels, coordinate[origin.stop - 1 : origin.stop]])
        key = coordinate.place, origin
    else:
        content = repr(labels.tolist()).encode() if labels.dtype == object else labels.tobytes()
        key = labels.dtype.str, sha256(content).digest()
    if labels.dtype.kind in "fMm" and not np.isnan(labels).all():  # missing labels have no order
        labels = labels[~np.isnan(labels)]
    is_monotonic = labels.dtype != object and ((labels[1:] >= labels[:-1]).all() or (labels[1:] <= labels[:-1]).all())
    return Summary(labels[[0, -1]], bool(is_monotonic), key, bool((labels[1:] == labels[:-1]).any()))
