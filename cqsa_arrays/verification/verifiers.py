"""Which function checks the unfinished job of a reduction."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ..planner.reduction import Reduction
from .attention_partial import check_saved_attention
from .finished_rows import check_finished_rows
from .tolerance import Report


class Verifier(NamedTuple):
    """``check_unfinished`` compares sampled rows that a job has committed with float64."""

    check_unfinished: Callable[..., Report]


def verifier_for(reduction: Reduction) -> Verifier:
    """Return the check of a job. The saved states of attention can be checked like finished rows."""
    return Verifier(check_saved_attention if reduction.kind == "attention" else check_finished_rows)
