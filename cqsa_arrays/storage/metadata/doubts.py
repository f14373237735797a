"""Numbers that may be data or gaps. Either guess could give a wrong result, so a call that reads one is refused."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...system.errors import ArgumentError

DEFAULT_FILL = "netCDF's default _FillValue"
ZERO_FILL = "Zarr's default fill value"


class Doubt(NamedTuple):
    """The ``number`` that an ``attribute`` names, or else all that lie beyond it on this ``side``: "<" or ">"."""

    attribute: str
    number: float
    side: str = ""

    def flags(self, numbers: np.ndarray) -> np.ndarray:
        """Return which of the ``numbers`` are in doubt."""
        if not self.side:
            return np.asarray(numbers == self.number)
        is_beyond = np.less if self.side == "<" else np.greater
        return np.asarray(is_beyond(numbers, np.float64(self.number)))


def refuse_doubtful(doubts: tuple[Doubt, ...], numbers: np.ndarray, missing: np.ndarray | None, label: str) -> None:
    """Raise ArgumentError if any of the ``numbers`` is in doubt, apart from those that are known to be ``missing``."""
    for doubt in doubts:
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
    """Return how to give the numbers of ``doubt`` either meaning. The condition covers all ``doubts``.

    It has to, because ``where`` drops the file's encoding, and with it the other checks.
    """
    operators = {"": "!=", "<": ">=", ">": "<="}
    conditions = list(dict.fromkeys(f"(array {operators[other.side]} {other.number!r})" for other in doubts))
    condition = " & ".join(conditions) if len(conditions) > 1 else conditions[0][1:-1]
    as_gaps = f"If such elements are missing, pass array.where({condition}); for ids or a table, add other=NUMBER"
    if label.startswith("mask"):
        as_gaps = f"To hide their keys, set variable = array.where({condition}), and pass variable == 1"
    as_data = "If they are data, pass array.values"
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
