"""Translate what earlier releases have stored, in the records of jobs and in outputs, to today's form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...planner.assignment import CYCLIC
from ...planner.kernel import NUMBA
from ...scoring.masking.base import Mask
from ...scoring.scores.score import score_from_dict
from ...storage.sources.inputs import MASKS
from ...system.errors import StorageError
from ...system.json_text import compact


def implied_fields(job_format: int) -> dict[str, Any]:
    """The fields of a job's record that ``job_format`` did not store."""
    return {"deal": CYCLIC, "cpu_lanes": 0, "cpu_arithmetic": ""} if job_format < 4 else {}


def is_unbound(arithmetic: str) -> bool:
    """Whether a job uses the Numba kernel without a record of its processor, as jobs of 0.3.0 do."""
    return arithmetic == NUMBA


def successor_of(arithmetic: str) -> str:
    """The arithmetic with which a job continues if its CUDA kernel no longer exists."""
    return arithmetic.replace("simple.cu", "forward.cu").replace("single.cu", "forward.cu")


def upgraded(facts: Mapping[str, Any], inputs: Any) -> dict[str, Any]:
    """Return a stored problem, request, attention or the ``inputs`` themselves in today's form.

    Commit 2f2028e stored the array of a mask as a boolean bias.
    """
    match inputs:
        case {"bias": {"dtype": "bool"}}:
            facts = {MASKS[0] if name == "bias" else name: value for name, value in facts.items()}
            if isinstance(facts.get("mask"), dict) and facts["mask"].get("kind") != "condition":
                facts["mask"] = {"kind": "condition", "node": ["array", 0], "intervals": facts["mask"]}
    return dict(facts)


def is_same_fact(name: str, current: object, stored: object) -> bool:
    """Whether the ``stored`` fact of a problem would be the ``current`` one if this process wrote it.

    Releases before 0.11 stored long tables as text, and another build of zlib may pack a mask as other bytes.
    """
    if stored == current:
        return True
    try:
        if name == "mask":
            return compact(Mask.from_dict(stored).json_record()) == current
        if name == "formula":
            return score_from_dict({name: stored}).to_dict()[name] == current
    except (ValueError, StorageError):  # a lost table is not that of this call, or the facts would have been equal
        return False
    return False
