"""Refuse a mask or a bias that is given for a stored call which had none: it would be ignored."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NoReturn

from ...scoring.attention import Attention
from ...scoring.masking.condition import Condition
from ...scoring.masking.intervals import Full
from ...storage import DiskArray, describe
from ...storage.sources.inputs import MASKS
from ...system.errors import ArgumentError, CqsaError
from .finished import read_call
from .inputs import KnownInput, read_inputs

# The whole mask of a call whose keys are patches with a fill, and that was given no mask.
_ONLY_PRESENT_KEYS = Condition(("array", 0), Full())


def refuse_unused_places(
    out: str, named: Mapping[str, Any], inputs: Mapping[str, KnownInput], attention: Attention
) -> None:
    """Raise ArgumentError if the user has ``named`` a mask or a bias that the call of ``out`` did not have."""
    mask_records = [record for name, record in inputs.items() if name in MASKS]
    has_mask_array = any(record.patches is None or not record.patches.is_presence for record in mask_records)
    has_mask = has_mask_array or attention.mask not in (Full(), _ONLY_PRESENT_KEYS)

    mask = named.get("mask")
    if isinstance(mask, (list, tuple)) and not mask:
        mask = None
    if mask is not None and not has_mask:
        _refuse("mask", "no mask", out)
    elif _names_file(mask) and not has_mask_array:
        _refuse("mask", "no mask array", out)

    bias = named.get("bias")
    names_moved_mask = has_mask_array and mask is None  # as in ``named_inputs``
    if bias is None or "bias" in inputs or names_moved_mask:
        return
    if attention.bias is None:
        _refuse("bias", "no bias", out)
    elif _names_file(bias):
        _refuse("bias", "no bias array", out)


def refuse_unused_places_in_output(out: str, named: Mapping[str, Any]) -> None:
    """Like ``refuse_unused_places``, for a job that is finished. Without a mask or a bias, nothing is read."""
    if named.get("mask") is None and named.get("bias") is None:
        return
    try:
        records, facts = read_call(describe(out, locking=False).attributes, out, locking=False)
        inputs = read_inputs(records)
        attention = Attention.from_dict(facts)
    except (CqsaError, OSError, KeyError, ValueError, RecursionError):  # a finished job needs no record
        return
    refuse_unused_places(out, named, inputs, attention)


def _names_file(place: object) -> bool:
    if isinstance(place, (list, tuple)):
        return any(map(_names_file, place))
    return isinstance(place, (str, os.PathLike, DiskArray))


def _refuse(argument: str, lack: str, out: str) -> NoReturn:
    sentence = f"the call of {out} had {lack}, and here it can only name an array that has moved"
    remedy = f"Leave it out. To apply it, compute the result again with that {argument}."
    raise ArgumentError(argument, f"a {argument}", f"none, as in the call of {out}", remedy, sentence=sentence)
