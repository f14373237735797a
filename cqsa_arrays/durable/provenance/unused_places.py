"""Warn of a mask or a bias that is given for a stored call which had none, and is therefore ignored."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ...scoring.attention import Attention
from ...scoring.masking.condition import Condition
from ...scoring.masking.intervals import Full
from ...storage import DiskArray, describe
from ...storage.inputs import MASKS
from ...system.errors import CqsaError
from .finished import read_call
from .inputs import KnownInput, read_inputs

logger = logging.getLogger("cqsa_arrays")

# The whole mask of a call whose keys are patches with a fill, and that was given no mask.
_ONLY_PRESENT_KEYS = Condition(("array", 0), Full())


def warn_of_unused_places(
    out: str, named: Mapping[str, Any], inputs: Mapping[str, KnownInput], attention: Attention
) -> None:
    """Warn if the user has ``named`` a mask or a bias that the call of ``out`` did not have. Nothing is compared."""
    mask_records = [record for name, record in inputs.items() if name in MASKS]
    has_mask_array = any(record.patches is None or not record.patches.is_presence for record in mask_records)
    has_mask = has_mask_array or attention.mask not in (Full(), _ONLY_PRESENT_KEYS)

    mask = named.get("mask")
    if isinstance(mask, (list, tuple)) and not mask:
        mask = None
    if mask is not None and not has_mask:
        _warn("mask", "no mask", out)
    elif _names_file(mask) and not has_mask_array:
        _warn("mask", "no mask array", out)

    bias = named.get("bias")
    names_moved_mask = has_mask_array and mask is None  # as in ``named_inputs``
    if bias is None or "bias" in inputs or names_moved_mask:
        return
    if attention.bias is None:
        _warn("bias", "no bias", out)
    elif _names_file(bias):
        _warn("bias", "no bias array", out)


def warn_of_unused_places_in_output(out: str, named: Mapping[str, Any]) -> None:
    """Like ``warn_of_unused_places``, for a job that is finished. Without a mask or a bias, nothing is read."""
    if named.get("mask") is None and named.get("bias") is None:
        return
    with suppress(CqsaError, OSError, KeyError, ValueError, RecursionError):  # a finished job needs no record
        records, facts = read_call(describe(out, locking=False).attributes)
        warn_of_unused_places(out, named, read_inputs(records), Attention.from_dict(facts))


def _names_file(place: object) -> bool:
    if isinstance(place, (list, tuple)):
        return any(map(_names_file, place))
    return isinstance(place, (str, os.PathLike, DiskArray))


def _warn(argument: str, lack: str, out: str) -> None:
    logger.warning(
        "the %s is ignored: the call of %s had %s, and here it can only name an array that has moved. To apply it,"
        " compute the result again with that %s", argument, out, lack, argument,
    )  # fmt: skip
