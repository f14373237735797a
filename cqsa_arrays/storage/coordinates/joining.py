"""Join the coordinates of the parts of an array, and compare those of two arrays."""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import CqsaError
from ..metadata.attached import is_same_projection
from ..metadata.coordinate_variable import (
    TEXT,
    GridMapping,
    Key,
    UnfitCoordinateError,
    Variable,
    omitted_on_error,
    warn_of_omission,
)
from ..metadata.quantities import Agreement, agreement
from ..metadata.storable import rebased, with_nan_for_missing_times
from ..metadata.times import NOT_A_TIME, counts_time, longest_step_ns, time_unit
from ..metadata.unit_names import split_origin
from ..metadata.valid_range import Limit
from .labels import labels_agree
from .stored_labels import as_labels


def joined_coordinates(parts: Iterable[tuple[str, Mapping[str, Variable]]], tokens: str) -> dict[str, Variable]:
    """Return the coordinates of an array from the place and the coordinates of each part, by name.

    Those along the dimension ``tokens`` are joined. The others must be the same in all parts that have them.
    """
    places = []
    pieces_by_name: dict[str, dict[str, Variable]] = {}
    shared: dict[str, Variable] = {}
    varying: dict[str, str] = {}  # for each name, the first part that differs
    for place, coordinates in parts:
        places.append(place)
        for name, variable in coordinates.items():
            if tokens in variable.dimensions:
                pieces_by_name.setdefault(name, {})[place] = variable
            elif name not in varying and not are_equal(shared.setdefault(name, variable), variable):
                varying[name] = place
    for name, place in varying.items():
        role = shared[name].role
        differing = "parameters" if isinstance(role, GridMapping) else "labels"
        warn_of_omission(name, f"the part {place} has other {differing} than those before it", role)
    joined = {name: shared[name] for name in shared if name not in varying and name not in pieces_by_name}
    for name, pieces in pieces_by_name.items():
        with omitted_on_error(name, next(iter(pieces.values())).role):
            for place in places:
                if place not in pieces:
                    raise UnfitCoordinateError(f"the part {place} does not have it")
            joined[name] = _concatenated(_in_one_unit([pieces[place] for place in places]), tokens)
    return joined


def are_equal(first: Variable, second: Variable) -> bool:
    """Whether two coordinates have the same dimensions, units that can be converted, and labels that agree."""
    if first is second:
        return True
    if isinstance(first.role, GridMapping) or isinstance(second.role, GridMapping):
        return is_same_projection(first, second)
    if (first.dimensions, first.shape) != (second.dimensions, second.shape):
        return False
    try:
        _in_one_unit([first, second])
        return all(labels_agree(_labels(first, key), _labels(second, key)).all() for key in first.blocks())
    except CqsaError:
        return False


def _labels(variable: Variable, key: Key) -> np.ndarray:
    return as_labels(variable.read(key), variable.attributes)


def _in_one_unit(variables: Sequence[Variable]) -> list[Variable]:
    """Return ``variables`` with one type and one unit. Times get the first one's origin. Raises CqsaError."""
    dtypes = {variable.dtype for variable in variables}
    if TEXT in dtypes and len(dtypes) > 1:
        raise UnfitCoordinateError("some parts have text, and others have numbers")
    dtype = np.result_type(*dtypes)
    stated = dict.fromkeys(
        (str(variable.attributes.get("units", "")), str(variable.attributes.get("calendar", "")))
        for variable in variables
    )
    if len(stated) > 1:
        units = [unit for unit in (time_unit(variable.attributes) for variable in variables) if unit is not None]
        if dtype != TEXT and len(units) == len(variables) and len({unit.calendar for unit in units}) == 1:
            shifts_ns = [unit.origin_ns - units[0].origin_ns for unit in units]
            step_ns = longest_step_ns(math.gcd(*shifts_ns, *(unit.step_ns for unit in units)))
            target = units[0]._replace(step_ns=step_ns)
            wide = np.dtype(np.float64 if dtype.kind == "f" else np.int64)
            return [rebased(variable, unit, target, wide) for variable, unit in zip(variables, units, strict=True)]
        first, *others = stated
        for other in others:
            is_date = _may_have_origin(first[0]) or _may_have_origin(other[0])
            if is_date or agreement(first[0], other[0]) is Agreement.DIFFERENT:
                found = " and ".join(repr(", ".join(filter(None, pair))) for pair in (first, other))
                raise UnfitCoordinateError(f"its parts have the units {found}, which cannot be converted")
    if dtype.kind == "f" and counts_time(variables[0].attributes):
        return [variable.mapped(with_nan_for_missing_times, dtype) for variable in variables]
    return [variable.mapped(np.asarray, dtype) for variable in variables]


def _may_have_origin(unit: str) -> bool:
    """Whether ``unit`` has an origin, or a year among words that have no known meaning, as "hours past 2024-05-01"."""
    _, origin = split_origin(unit)
    return bool(origin or re.search(r"\d{4}", unit))


def _concatenated(pieces: Sequence[Variable], dimension: str) -> Variable:
    first = pieces[0]
    axis = first.dimensions.index(dimension)
    if len({(piece.dimensions, piece.shape[:axis], piece.shape[axis + 1 :]) for piece in pieces}) > 1:
        raise UnfitCoordinateError("its dimensions differ between the parts")
    starts = [0, *accumulate(piece.shape[axis] for piece in pieces)]

    def read(key: Key) -> np.ndarray:
        wanted = Range(key[axis].start, key[axis].stop)
        blocks = []
        for number in range(bisect_right(starts, wanted.start) - 1, bisect_right(starts, wanted.stop - 1)):
            piece = Range(starts[number], starts[number + 1])
            blocks.append(pieces[number].read((*key[:axis], (wanted & piece).within(piece), *key[axis + 1 :])))
        return np.concatenate(blocks, axis)

    shape = (*first.shape[:axis], starts[-1], *first.shape[axis + 1 :])
    elements = max(piece.block_elements for piece in pieces)
    return replace(first, shape=shape, read=read, block_elements=elements, limits=_joined_limits(pieces))


def _joined_limits(pieces: Sequence[Variable]) -> tuple[Limit, ...]:
    """Return limits within which the valid labels of all ``pieces`` lie, and no others. Raises CqsaError."""
    if all(piece.limits == pieces[0].limits for piece in pieces):
        return pieces[0].limits
    stated = [limit for piece in pieces for limit in piece.limits]
    loosest: dict[tuple[str, bool], Limit] = {}
    for limit in stated:
        side = limit.attribute, limit.is_upper
        loosest[side] = loosest.get(side, limit).including(limit.value)
    limits = tuple(loosest.values())
    # A piece may lack a limit that others have.
    for piece in pieces:
        for labels in _present_labels(piece):
            valid = labels[_are_within(labels, piece.limits)]
            if valid.size:
                limits = tuple(limit.including(valid.min().item()).including(valid.max().item()) for limit in limits)
    if any(_gains_valid_labels(piece, limits) for piece in pieces):
        raise UnfitCoordinateError("its parts have different valid ranges, and no one range hides the same labels")
    return limits


def _gains_valid_labels(variable: Variable, limits: Sequence[Limit]) -> bool:
    """Whether any label of ``variable`` is within these ``limits``, but not within its own."""
    return any(
        (_are_within(labels, limits) & ~_are_within(labels, variable.limits)).any()
        for labels in _present_labels(variable)
    )


def _present_labels(variable: Variable) -> Iterator[np.ndarray]:
    """Yield the numbers of ``variable`` in blocks, without its gaps."""
    for key in variable.blocks():
        block = variable.read(key)
        yield block[np.isfinite(block) & (block != NOT_A_TIME)]


def _are_within(labels: np.ndarray, limits: Sequence[Limit]) -> np.ndarray:
    is_within = np.ones(labels.shape, bool)
    for limit in limits:
        bound = limit.as_type(labels.dtype)
        is_within &= labels <= bound if limit.is_upper else labels >= bound
    return is_within
