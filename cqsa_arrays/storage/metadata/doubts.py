"""Numbers that may be data or gaps. Either guess could give a wrong result, so a call that reads one is refused."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...system.caches import lazy_attribute
from ...system.errors import ArgumentError
from ..base.dtypes import BFLOAT16
from .netcdf import DEFAULT_FILLS

DEFAULT_FILL = "netCDF's default _FillValue"
ZERO_FILL = "Zarr's default fill value"
_HALVES = (BFLOAT16, np.dtype(np.float16))


class Doubt(NamedTuple):
    """The ``number`` that an ``attribute`` names, or else all that lie beyond it on this ``side``: "<" or ">".

    If the numbers above it have an ``end``, that and all greater ones are not in doubt.
    """

    attribute: str
    number: float
    side: str = ""
    end: float | None = None

    def flags(self, numbers: np.ndarray) -> np.ndarray:
        """Return which of the ``numbers`` are in doubt."""
        if not self.side:
            return np.asarray(numbers == self.number)
        is_beyond = np.less if self.side == "<" else np.greater
        flags = np.asarray(is_beyond(numbers, _exactly(self.number, numbers.dtype)))
        if self.end is not None:
            flags &= numbers < _exactly(self.end, numbers.dtype)
        return flags

    @property
    def data_condition(self) -> str:
        """The code that flags the elements of ``array`` that are not in doubt."""
        operator = {"": "!=", "<": ">=", ">": "<="}[self.side]
        condition = f"(array {operator} {self.number!r})"
        return condition if self.end is None else f"({condition} | (array >= {self.end!r}))"


UNWRITTEN_FLOAT = Doubt(DEFAULT_FILL, DEFAULT_FILLS["float32"])
"""It is the same number in float64 and bfloat16, and so large that adding an ordinary number does not change it."""


def _exactly(limit: float, dtype: np.dtype) -> np.floating:
    """Return ``limit`` as a float64, unless numbers of ``dtype`` can be compared with it without a conversion."""
    is_single = dtype == np.float32 and float(np.float32(limit)) == limit
    return np.float32(limit) if is_single else np.float64(limit)


class _Extremes:
    """The least and the greatest of some ``numbers``. Each takes a pass when it is first needed.

    With a NaN among them, they rule nothing out. ``np.fmax`` would forget the numbers before a signaling NaN.
    """

    def __init__(self, numbers: np.ndarray) -> None:
        self._numbers = numbers

    @lazy_attribute
    def greatest(self) -> float:
        return float(self._numbers.max())

    @lazy_attribute
    def least(self) -> float:
        return float(self._numbers.min())

    def may_have(self, doubt: Doubt) -> bool:
        if math.isnan(self.greatest):
            return True
        if doubt.side == "<":
            return self.least < doubt.number
        if doubt.side == ">":
            return self.greatest > doubt.number and (doubt.end is None or self.least < doubt.end)
        return self.greatest >= float(doubt.number) >= self.least


def possible_doubts(doubts: Sequence[Doubt], numbers: np.ndarray) -> list[Doubt]:
    """Return the ``doubts`` that the minimum and maximum of ``numbers`` do not rule out. This allocates no flags."""
    if not doubts or not numbers.size:
        return []
    if numbers.dtype in _HALVES:  # their extremes take longer than a comparison
        return list(doubts)
    extremes = _Extremes(np.asarray(numbers))
    return [doubt for doubt in doubts if extremes.may_have(doubt)]


def refuse_doubtful(doubts: tuple[Doubt, ...], numbers: np.ndarray, missing: np.ndarray | None, label: str) -> None:
    """Raise ArgumentError if any of the ``numbers`` is in doubt, apart from those that are known to be ``missing``."""
    for doubt in possible_doubts(doubts, numbers):
        flags = doubt.flags(numbers)
        if missing is not None:
            np.copyto(flags, False, where=missing)
        if not flags.any():
            continue
        if doubt.attribute == ZERO_FILL:
            raise _zero_fill_error(label)
        number = str(numbers.flat[flags.argmax()]).removesuffix(".0")  # integers may be read into floats
        relation = "is outside" if doubt.side else "equals"
        source = DEFAULT_FILL if doubt.attribute == DEFAULT_FILL else f"its attribute {doubt.attribute}"
        found = f"the number {number}, which {relation} {source}"
        sentence = f"it has {found}, and may be data or a missing value"
        raise ArgumentError(label, found, "numbers with one meaning", _remedy(doubt, doubts, label), sentence=sentence)


def _remedy(doubt: Doubt, doubts: tuple[Doubt, ...], label: str) -> str:
    """Return how to give the numbers of ``doubt`` either meaning. The condition covers the other ``doubts``.

    It has to, because ``where`` drops the file's encoding, and with it the other checks.
    """
    covered = [other for other in doubts if other != UNWRITTEN_FLOAT or other == doubt]  # that check remains
    conditions = list(dict.fromkeys(other.data_condition for other in covered))
    condition = " & ".join(conditions) if len(conditions) > 1 else conditions[0][1:-1]
    as_gaps = f"If such elements are missing, pass array.where({condition}); for ids or a table, add other=NUMBER"
    if label.startswith("mask"):
        as_gaps = f"To hide their keys, set variable = array.where({condition}), and pass variable == 1"
    as_data = "If they are data, pass array.values"
    if doubt.number == UNWRITTEN_FLOAT.number and not doubt.side:  # no attribute and no encoding makes it data
        return f"{as_gaps}. If they are data, or a mask hides them, pass array.values."
    if doubt.attribute == DEFAULT_FILL:
        return f"{as_gaps}. {as_data}, or array.drop_encoding(), which keeps the labels."
    alike = [other for other in doubts if (other.number, other.side) == (doubt.number, doubt.side)]
    deletions = "; ".join(f"del array.attrs[{other.attribute!r}]" for other in alike if other.attribute != DEFAULT_FILL)
    return f"{as_gaps}. {as_data}, or delete the attribute: {deletions}."


def _zero_fill_error(label: str) -> ArgumentError:
    found = "a Zarr array with fill_value = 0, which xarray reads as _FillValue"
    remedy = "Pass the variable that xarray opens if zeros are missing, and that variable.fillna(0) if they are data."
    sentence = f"it is {found}, so its zeros may be data or missing values"
    return ArgumentError(label, found, "zeros with one meaning", remedy, sentence=sentence)
