"""Check that the points and the bandwidth of a distance have one unit. Products and values may have any."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from typing import Any

from ...scoring.expressions.formula import SQUARE
from ...scoring.expressions.tracing import collected_constants, trace
from ...scoring.expressions.tree import nodes_of, variables_of
from ...scoring.scores.score import Distance
from ...storage import Argument, describe_argument
from ...storage.metadata.quantities import check_units, is_other_multiple, is_ratio
from ...storage.metadata.unit_names import split_origin
from ...storage.parts.bounds import with_unit_of_bounds
from ...system.earlier_releases import misread_job_error
from ...system.errors import ArgumentError
from ..advice.refused_arguments import refuse_uncalled
from ..request import Request, earlier_job

logger = logging.getLogger("cqsa_arrays")


def with_checked_units(request: Request) -> Request:
    """Return ``request``, marked so that its passes do not warn again. Raises ArgumentError for units that differ.

    This precedes the cache of small calls and the merging of batch axes, which see only plain arrays.
    """
    if request.score is None or not request.needs_matching or request.state.has_checked_units:
        return request
    if request.argument("q").is_plain and request.argument("k").is_plain:
        return request
    points = [(name, unit) for name in ("q", "k") for unit in _units_of_points(request.opened(name).cells)]
    if not points:
        return request
    try:
        _check(request.score, points)
    except ArgumentError as refusal:
        if isinstance(request.out, (str, os.PathLike)) and earlier_job(request) is not None:
            raise misread_job_error(os.fspath(request.out), str(refusal).removesuffix(".")) from refusal
        raise
    return request.with_state(has_checked_units=True)


def check_recorded_units(score: Any, arrays: Mapping[str, Any]) -> None:
    """Raise ArgumentError if the files of q and k of a stored call have units that differ. Reads nothing."""
    cells = {name: describe_argument(arrays[name]).cells for name in "qk" if name in arrays}
    points = [(name, array.stored.units) for name, array in cells.items() if array.stored and array.stored.units]
    if isinstance(score, Distance) and points:
        _check(score, points)


def _units_of_points(points: Argument) -> list[Any]:
    if points.stored is None:
        return points.units
    unit = with_unit_of_bounds(points.stored, points.locking).units
    return [] if unit is None else [unit]


def _check(score: Any, points: list[tuple[str, Any]]) -> None:
    """Compare all units with that of the last of the ``points``, which are pairs of an argument and a unit."""
    points = sorted(points, key=lambda point: not is_ratio(point[1]))  # a ratio suits most units, so it cannot decide
    partner, wanted = points[-1]
    if isinstance(score, Distance):
        bandwidth_units = score.units
    elif callable(score):
        refuse_uncalled(score, "score")
        with collected_constants() as constants:
            formula = trace(score)
        if SQUARE not in variables_of(formula):
            return
        bandwidth_units = ()
        table_units = [unit for *_, table in nodes_of(formula, "table") for unit in table.units]
        _check_numbers("a table", table_units, points[-1])
        _check_numbers("a constant", describe_argument(constants, "score").units, points[-1])
    else:
        return
    for name, unit in points[:-1]:
        check_units(unit, wanted, name, partner, _advice(name, unit, partner, wanted))
    for unit in bandwidth_units:
        check_units(unit, wanted, "bandwidth", partner, _advice("bandwidth", unit, partner, wanted), is_length=True)


def _check_numbers(what: str, units: list[Any], point: tuple[str, Any]) -> None:
    """Check the ``units`` of numbers in a formula. Those of another dimension than the points are no bandwidth."""
    partner, wanted = point
    for unit in map(str, units):
        if is_other_multiple(unit, wanted):
            sentence = f"{what} of the function has the unit {unit!r}, but {partner} has {str(wanted)!r}"
            remedy = f"Nothing is converted: pass it as plain numbers, in the unit of {partner} if it is a bandwidth."
            raise ArgumentError("score", f"the unit {unit!r}", f"that of {partner}", remedy, sentence=sentence)


def _advice(name: str, unit: Any, partner: str, wanted: Any) -> str:
    if name == "bandwidth" and (isinstance(unit, str) or isinstance(wanted, str)):
        return f"Pass it as plain numbers, in the unit of {partner}."
    if split_origin(str(unit))[1] or split_origin(str(wanted))[1]:
        return (
            "Count both from one origin in one unit: open the times with xarray, and pass or save"
            " (times.values - origin) / np.timedelta64(1, 'D')."
        )
    if isinstance(unit, str) or isinstance(wanted, str):
        return (
            f"A distance needs one unit: convert the values of {name}, and set its attribute units. If they are"
            " converted already, correct the attribute."
        )
    return f"A distance needs one unit: convert {name} to that of {partner}, or pass plain numbers in that unit."
