"""Decide what a query without any weight gets. With a score of distances, its mean is NaN; otherwise it is 0."""

from __future__ import annotations

from dataclasses import replace

from ..planner.protocols import Scored
from ..scoring.attention import Attention
from ..scoring.masking.base import Mask
from ..scoring.masking.hidden_queries import query_lengths
from ..scoring.scores.score import Distance
from ..system.earlier_releases import Quirks
from .request import Request, earlier_job


def with_empty_rows(request: Request, attention: Attention) -> tuple[Request, Attention]:
    """Return the request with the reduction that gives NaN, and the attention with the queries that keep their 0."""
    scored = Scored.of(request.reduction)
    if not (isinstance(attention.score, Distance) and scored.is_mean):
        return request, attention
    record = earlier_job(request)
    if record is not None and Quirks.of_version(record.package).gives_zero_for_empty_means:
        return request, attention
    return replace(request, reduction=scored.with_nan_for_empty_rows()), with_padding(request, attention)


def with_padding(request: Request, attention: Attention) -> Attention:
    """Return ``attention`` with the ``query_lengths`` of the caller's mask."""
    if request.attention is None and isinstance(request.mask, Mask):
        return replace(attention, query_lengths=query_lengths(request.mask))
    return attention
