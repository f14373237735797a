"""Refuse integers that stand for something else: flags, unless they are the mask, and numbers with another sign."""

from __future__ import annotations

from collections.abc import Container

from ...system.errors import ArgumentError
from ..metadata.encoding import UnappliedType
from .inputs import MASKS
from .stored_array import JOINED, StoredArray

BOOLEAN_MARKS: dict[UnappliedType, str] = {
    "booleans": "attribute dtype = 'bool'",
    "logical": "attribute MATLAB_class = 'logical'",
    "enum": "an enum of false and true",
}


def refuse_flags(stored: StoredArray, argument: str) -> None:
    """Raise ArgumentError if ``stored`` or a part of it holds flags, and ``argument`` is not a mask."""
    if argument == "mask" or argument in MASKS:
        return
    for file in stored.files:
        if file.holds_flags:
            raise flags_error(file.label, argument)


def refuse_boolean_parts(bias: StoredArray) -> None:
    """Raise ArgumentError if only some parts of a ``bias`` are booleans. Joined, they would no longer hide keys."""
    if bias.kind != JOINED or bias.dtype == bool:
        return
    for part in bias.parts:
        if part.dtype == bool and 0 not in part.shape:
            sentence = f"the part {part.place} has booleans, but other parts have numbers"
            remedy = "If all are flags, pass it as the mask."
            raise ArgumentError("bias", f"booleans in the part {part.place}", "numbers", remedy, sentence=sentence)


def refuse_added_booleans(types: Container[UnappliedType | None]) -> None:
    """Raise ArgumentError for booleans that would be added to the scores as 0 and 1, while others hide keys."""
    for kind, mark in BOOLEAN_MARKS.items():
        if kind in types:
            found = f"booleans that are stored as integers ({mark})"
            sentence = f"it holds {found}, which would be added to the scores as 0 and 1"
            remedy = "To hide the keys where it is false, pass it as the mask."
            raise ArgumentError("bias", found, "numbers to add to the scores", remedy, sentence=sentence)


def refuse_lost_sign(types: Container[UnappliedType | None], argument: str) -> None:
    """Raise ArgumentError for integers that are signed for xarray, but unsigned for netCDF4."""
    if "signed" in types:
        found = "unsigned integers with the attribute _Unsigned = 'false'"
        sentence = f"it has {found}, which xarray reads as signed, and netCDF4 as unsigned"
        remedy = (
            "If they are signed, open the file with xarray, and pass its variable (for a command, save that with"
            " np.save). If not, delete the attribute."
        )
        raise ArgumentError(argument, found, "integers with one meaning", remedy, sentence=sentence)


def flags_error(label: str, argument: str) -> ArgumentError:
    """Return the error for the flags in the array ``label``, where ``argument`` needs numbers."""
    sentence = f"{label} holds flags (an enum of false and true, or a bit field), not numbers"
    remedy = (
        "To hide the keys where it is false, pass it as the mask. To compute with its integers, read them first:"
        " cqsa.open(name)[...]."
    )
    return ArgumentError(argument, f"flags in {label}", "numbers", remedy, sentence=sentence)
