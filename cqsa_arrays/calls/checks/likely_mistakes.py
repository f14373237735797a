"""Check arguments that are valid, but probably do not do what the caller means."""

from __future__ import annotations

from collections.abc import Sequence

from ..masks import refuse_missing_batch
from ..request import Pass, Request
from .bandwidth_order import check_bandwidth_order
from .query_columns import refuse_query_columns
from .unapplied_types import check_stored_values


def check_likely_mistakes(call: Request, passes: Sequence[Pass]) -> None:
    """Raise ArgumentError for arguments of a ``call`` that would give another result than the caller means.

    Call it once for each call: its passes may be checked several times.
    """
    checked = passes[-1]
    request = checked.request
    check_stored_values(checked)
    refuse_missing_batch(request, checked.inputs)
    refuse_query_columns(call, checked)
    if call.score is not None:
        check_bandwidth_order(call, passes[0].inputs.k)
