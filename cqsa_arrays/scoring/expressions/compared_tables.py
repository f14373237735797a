"""Refuse a formula that compares tables whose numbers mean different things, such as days since two dates.

Nothing is shifted, because the formula may allow for the origins in a way that cannot be seen here.
"""

from __future__ import annotations

import math
from itertools import combinations
from typing import NamedTuple

from ...system.errors import ArgumentError
from ..meanings import Codes, Dates
from .tree import Node

_COMPARISONS = ("less", "less_equal", "equal", "minimum", "maximum")


class _Sum(NamedTuple):
    """A ``constant`` plus the entries of tables, each with a factor. Terms without a meaning are left out."""

    terms: tuple[tuple[float, Dates | Codes], ...] = ()
    constant: float = 0.0

    def times(self, factor: float) -> _Sum:
        return _Sum(tuple((own * factor, meaning) for own, meaning in self.terms), self.constant * factor)

    def plus(self, other: _Sum) -> _Sum:
        return _Sum(self.terms + other.terms, self.constant + other.constant)


def check_compared_tables(node: Node, argument: str) -> None:
    """Raise ArgumentError if the tree subtracts or compares times of different units, or unlike category codes."""
    _check(_as_sum(node, argument), argument)


def _as_sum(node: Node, argument: str) -> _Sum:
    """Return ``node`` as a sum. Check the sums within it that it does not continue."""
    if not isinstance(node, tuple):
        return _Sum(constant=node if isinstance(node, float) else 0.0)
    if node[0] == "table":
        return _Sum() if node[2].meaning is None else _Sum(((1.0, node[2].meaning),))
    sums = [_as_sum(operand, argument) for operand in node[1:]]
    match node:
        case ("add", _, _):
            return sums[0].plus(sums[1])
        case ("subtract", _, _):
            return sums[0].plus(sums[1].times(-1))
        case ("negative", _):
            return sums[0].times(-1)
        case ("floor", _):
            return sums[0]
        case ("multiply", float() as factor, _):
            return sums[1].times(factor)
        case ("multiply", _, float() as factor):
            return sums[0].times(factor)
        case ("divide" | "floor_divide", _, float() as divisor) if divisor:
            return sums[0].times(1 / divisor)
    is_comparison = node[0] in _COMPARISONS
    for complete in [sums[0].plus(sums[1].times(-1))] if is_comparison else sums:
        _check(complete, argument)
    if node[0] in ("minimum", "maximum", "where"):  # the value is that of an operand
        return next((operand for operand in sums if operand.terms), _Sum())
    return _Sum()


def _check(total: _Sum, argument: str) -> None:
    factors: dict[Dates | Codes, float] = {}
    for factor, meaning in total.terms:
        factors[meaning] = factors.get(meaning, 0.0) + factor
    # A table cancels in its difference from itself, and in a remainder.
    left = [(factor, meaning) for meaning, factor in factors.items() if round(factor, 12)]
    for (factor, first), (other_factor, second) in combinations(left, 2):
        if factor * other_factor > 0:
            continue
        if isinstance(first, Codes) and isinstance(second, Codes) and not first.agrees_with(second):
            raise _codes_error(first, second, argument)
        if not (isinstance(first, Dates) and isinstance(second, Dates)):
            continue
        if not _is_duration(factor, first, other_factor, second, total.constant):
            raise _dates_error(first, second, argument)


def _is_duration(factor: float, first: Dates, other_factor: float, second: Dates, constant: float) -> bool:
    """Whether a sum of two times, with these factors and this ``constant``, makes up for their different units."""
    if first.timeline != second.timeline:
        return False
    is_one_step = first.step_ns == second.step_ns
    if not (is_one_step or math.isclose(factor / first.step_ns, -other_factor / second.step_ns)):
        return False
    shift = factor * (first.origin_ns - second.origin_ns) / first.step_ns
    return not shift or math.isclose(shift, constant)


def _dates_error(first: Dates, second: Dates, argument: str) -> ArgumentError:
    units = f"{first.unit!r} and {second.unit!r}"
    remedy = (
        "Count both from one origin in one unit: open the times with xarray, and make each table of"
        " (times.values - origin) / np.timedelta64(1, 'D'). If the function allows for the units, pass plain arrays."
    )
    sentence = f"the function compares tables of times in {units}, so equal numbers are different times"
    return ArgumentError(argument, f"tables in {units}", "tables in one unit", remedy, sentence=sentence)


def _codes_error(first: Codes, second: Codes, argument: str) -> ArgumentError:
    places = f"{first.place} and {second.place}"
    remedy = (
        "Load both columns with anndata.io.read_elem, and make each table of column.set_categories(names).codes, with"
        " one list of names for both."
    )
    sentence = f"the function compares the codes {places}, but their categories differ"
    return ArgumentError(argument, f"the codes {places}", "codes of the same categories", remedy, sentence=sentence)
