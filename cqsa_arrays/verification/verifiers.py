"""Which verifier checks which reduction."""

from __future__ import annotations

from ..planner.reduction import Reduction
from .attention_verifier import AttentionVerifier, StatisticsVerifier
from .verifier import Verifier

_GENERAL = Verifier()
_BY_KIND = {"attention": AttentionVerifier(), "attention.statistics": StatisticsVerifier()}


def verifier_for(reduction: Reduction) -> Verifier:
    """Return the verifier that is listed for the ``kind`` of ``reduction``, or else the general one."""
    return _BY_KIND.get(reduction.kind, _GENERAL)
