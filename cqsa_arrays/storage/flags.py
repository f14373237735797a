"""Refuse flags that a file stores as an enum or a bit field, unless they are the mask. They are read as integers."""

from __future__ import annotations

from ..system.errors import ArgumentError
from .inputs import MASKS
from .stored_array import JOINED, StoredArray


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


def flags_error(label: str, argument: str) -> ArgumentError:
    """Return the error for the flags in the array ``label``, where ``argument`` needs numbers."""
    sentence = f"{label} holds flags (an enum of false and true, or a bit field), not numbers"
    remedy = (
        "To hide the keys where it is false, pass it as the mask. To compute with its integers, read them first:"
        " cqsa.open(name)[...]."
    )
    return ArgumentError(argument, f"flags in {label}", "numbers", remedy, sentence=sentence)
