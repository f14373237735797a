"""Find and compare the units of arrays. No library of units is imported, and no value is converted.

A unit is a text, as in the attribute ``units`` of a file, or an object of a library such as astropy or pint.
"""

from __future__ import annotations

import logging
import math
from enum import Enum
from typing import Any

import numpy as np

from ...scoring.meanings import Dates
from ...system.errors import ArgumentError
from ...system.text import as_text
from .times import SECOND_NS, time_unit
from .unit_names import CALENDAR, Measure, differ_by_prefixes, measure_of, split_origin

logger = logging.getLogger("cqsa_arrays")

# What programs write for numbers without a unit.
_NO_UNIT = frozenset(("", "-", "none", "unknown", "no_unit", "unitless"))
# A ratio suits any unit, as plain numbers do, but not a fraction of itself.
_RATIOS = ("", "1", "dimensionless")
_FRACTIONS = ("%", "percent", "permille", "ppm", "ppb")
# What libraries raise for units of different dimensions.
_CONVERSION_ERRORS = ("UnitConversionError", "DimensionalityError")
_USUAL_CALENDARS = ("standard", "gregorian", "proleptic_gregorian")


class Agreement(Enum):
    """What is known about two units."""

    SAME = "same"
    DIFFERENT = "different"
    UNKNOWN = "unknown"


def stated_unit(attributes: Any) -> str | None:
    """Return the attribute ``units`` among the ``attributes`` of HDF5, netCDF, Zarr or xarray; None if there is none.

    >>> stated_unit({"units": b"km"}), stated_unit({"units": "none"})
    ('km', None)
    """
    if "units" not in attributes:
        return None
    value = attributes["units"]
    if isinstance(value, (list, tuple, np.ndarray)):  # one text, or one for each coordinate
        texts = [_text(item) for item in np.ravel(np.array(value, object))]
        value = texts[0] if len(set(texts)) == 1 else ", ".join(texts)
    if not is_unit(value):
        return None
    text = _text(value)
    calendar = attributes["calendar"] if split_origin(text)[1] and "calendar" in attributes else None
    if calendar is not None and _text(calendar).lower() not in _USUAL_CALENDARS:
        return f"{text}{CALENDAR}{_text(calendar)}"
    return text


def unit_attributes(unit: str) -> dict[str, str]:
    """Return the attributes of which ``stated_unit`` makes ``unit``."""
    text, _, calendar = unit.partition(CALENDAR)
    return {"units": text, "calendar": calendar} if calendar else {"units": text}


def dates_of(unit: object) -> Dates | None:
    """Return the dates that numbers of ``unit`` stand for; None unless it counts time from an origin."""
    text = _text(unit)
    attributes = unit_attributes(text)
    step, origin = split_origin(attributes["units"])
    measure = measure_of(step) if origin else None
    if measure is None or measure.powers != {("s", 1)}:
        return None
    step_ns = max(1, round(measure.size * SECOND_NS))
    start = time_unit(attributes | {"units": f"days since {origin}"})  # months have no exact length
    if start is None:
        return Dates(text, step_ns, 0, origin)
    return Dates(text, step_ns, start.origin_ns, start.calendar)


def is_unit(value: object) -> bool:
    """Whether ``value``, which an array gives as its unit, says more than that it holds plain numbers."""
    if isinstance(value, (str, bytes)):
        return _text(value).lower() not in _NO_UNIT
    return value is not None and str(value).lower() not in _NO_UNIT - {""}  # astropy writes "" for a ratio


def is_ratio(unit: object) -> bool:
    """Whether ``unit`` is that of dimensionless numbers."""
    return _text(unit).lower() in _RATIOS


def _text(unit: object) -> str:
    return " ".join(str(as_text(unit)).split())


def _shown(unit: object) -> str:
    return repr(_text(unit) or "dimensionless")


def check_units(unit: Any, wanted: Any, argument: str, partner: str, remedy: str, *, is_length: bool = False) -> None:
    """Raise ArgumentError if the ``unit`` of ``argument`` is known to differ from the ``wanted`` one of ``partner``.

    None stands for plain numbers, which suit any unit, as does an unknown text, unless only its prefixes differ.
    """
    verdict = agreement(unit, wanted, is_length=is_length)
    if verdict is Agreement.DIFFERENT:
        expected = f"{_shown(wanted)}, as {partner} has"
        sentence = f"it has the unit {_shown(unit)}, but {partner} has {_shown(wanted)}"
        raise ArgumentError(argument, f"the unit {_shown(unit)}", expected, remedy, sentence=sentence)
    if verdict is Agreement.UNKNOWN:
        text = "%s has the unit %r, and %s has %r. They are assumed to be the same, and nothing is converted"
        logger.info(text, argument, _text(unit), partner, _text(wanted))


def agreement(unit: Any, other: Any, *, is_length: bool = False) -> Agreement:
    """Return whether equal numbers mean the same in both units.

    If one of them measures a difference (``is_length``), origins do not count: "days" suits "days since 2024-01-01".

    >>> [agreement("m", other).value for other in ("m", "km", "meters")]
    ['same', 'different', 'unknown']
    """
    if is_length:  # differences of a logarithmic unit of astropy, such as mag(AB), are in mag
        unit = getattr(unit, "function_unit", unit)
        other = getattr(other, "function_unit", other)
    if unit is None or other is None or _text(unit) == _text(other):
        return Agreement.SAME
    if is_ratio(unit) or is_ratio(other):
        return _beside_ratio(other if is_ratio(unit) else unit)
    items = _text(unit).split(", ")
    other_items = _text(other).split(", ")
    if len(items) == len(other_items) > 1 and CALENDAR not in _text(unit) + _text(other):  # one for each coordinate
        verdicts = {agreement(*pair, is_length=is_length) for pair in zip(items, other_items, strict=True)}
        return next(worst for worst in (Agreement.DIFFERENT, Agreement.UNKNOWN, Agreement.SAME) if worst in verdicts)
    measure = measure_of(_text(unit))
    other_measure = measure_of(_text(other))
    if measure is None or other_measure is None:
        verdict = _by_conversion(unit, other)
        is_multiple = verdict is Agreement.UNKNOWN and differ_by_prefixes(_text(unit), _text(other))
        return Agreement.DIFFERENT if is_multiple else verdict
    if measure.powers != other_measure.powers:
        may_be_phrase = measure.may_be_phrase or other_measure.may_be_phrase
        return _by_conversion(unit, other) if may_be_phrase else Agreement.DIFFERENT
    if not math.isclose(measure.size, other_measure.size):
        return Agreement.DIFFERENT
    if measure.origin is None and other_measure.origin is None:
        # A library defines its symbols. In free text, another spelling may have been chosen for a reason.
        is_text = isinstance(unit, str) or isinstance(other, str)
        return Agreement.UNKNOWN if is_text else Agreement.SAME
    if is_length:
        return Agreement.SAME
    dates = dates_of(unit)
    other_dates = dates_of(other)
    if dates is None or other_dates is None:
        return _by_origin(measure, other_measure)
    is_one_origin = (dates.origin_ns, dates.timeline) == (other_dates.origin_ns, other_dates.timeline)
    return Agreement.SAME if is_one_origin else Agreement.DIFFERENT


def _beside_ratio(unit: Any) -> Agreement:
    """Compare ``unit`` with that of dimensionless numbers. Only a multiple of that, such as percent, differs."""
    measure = measure_of(_text(unit))
    if is_ratio(unit) or (measure is not None and measure.powers):
        return Agreement.SAME
    is_scaled = measure is not None and not math.isclose(measure.size, 1)
    if is_scaled or _text(unit).lower() in _FRACTIONS or _by_conversion(unit, "") is Agreement.DIFFERENT:
        return Agreement.DIFFERENT
    return Agreement.SAME


def is_other_multiple(unit: Any, base: Any) -> bool:
    """Whether ``unit`` has the dimension of ``base``, of its square or of the inverse of either, but another size.

    >>> [is_other_multiple(unit, "km") for unit in ("m", "m-2", "kilometres", "km2", "s")]
    [True, True, False, False, False]
    """
    measure = measure_of(_text(unit))
    base_measure = measure_of(_text(base))
    powers = 1, 2, -1, -2
    if measure is None or base_measure is None:
        return any(differ_by_prefixes(_text(unit), _text(base), power) for power in powers)
    return bool(measure.powers) and any(
        measure.powers == {(name, own * power) for name, own in base_measure.powers}
        and not math.isclose(measure.size, base_measure.size**power)
        for power in powers
    )


def _by_origin(measure: Measure, other: Measure) -> Agreement:
    """Compare units of one size that are not both dates, such as temperatures."""
    if measure.origin is None or other.origin is None:
        return Agreement.UNKNOWN
    return Agreement.SAME if measure.origin == other.origin else Agreement.DIFFERENT


def _by_conversion(unit: Any, other: Any) -> Agreement:
    """Let the library of one unit convert it to the other."""
    if isinstance(unit, str):
        unit, other = other, unit
    if isinstance(unit, str) or not hasattr(unit, "__rmul__"):
        return Agreement.UNKNOWN
    is_one_library = type(unit).__module__.partition(".")[0] == type(other).__module__.partition(".")[0]
    try:
        converted = (1 * unit).to(other if is_one_library else _text(other))
        factor = float(converted.magnitude if hasattr(converted, "magnitude") else converted.value)
    except Exception as error:  # noqa: BLE001 - each library has its own errors for a text that it cannot read
        has_other_dimension = is_one_library and type(error).__name__ in _CONVERSION_ERRORS
        return Agreement.DIFFERENT if has_other_dimension else Agreement.UNKNOWN
    return Agreement.SAME if math.isclose(factor, 1) else Agreement.DIFFERENT
