"""Find the rows of statistics that ``attention`` would make NaN if they have no weight."""

from __future__ import annotations

import math
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np

from ..engine import Inputs
from ..engine.hidden_queries import HiddenQueries, read_column
from ..scoring.attention import Attention
from ..scoring.block_statistics import BlockStatistics, array_namespace
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..system.gpu_scope import is_cupy, scope_of
from .batches import merged_batches
from .cached.call_cache import cached_check
from .empty_rows import with_padding
from .inputs.open_inputs import open_inputs
from .prepare import checked_request
from .request import Request


def nan_rows(request: Request, attention: Attention, statistics: BlockStatistics) -> Any:
    """Return the flags of ``with_nan_rows`` for the ``statistics`` that ``request`` has computed with ``attention``."""
    if not isinstance(attention.score, Distance):
        return False
    if not request.has_mask_or_bias or statistics.m.size == 0:
        return True
    if not is_cupy(statistics.m) and not statistics.saw_no_key.any():  # then no merge has an empty row either
        return True
    if isinstance(attention.mask, Condition) and cached_check(_has_flags_of_queries, request):
        with ExitStack() as stack:
            hidden, inputs = _open_hidden_queries(request, stack)
            assert hidden is not None
            return _shown_rows(hidden, inputs, inputs.q.shape[0], statistics.m)
    lengths = with_padding(request, attention).query_lengths
    if not lengths:
        return True
    return _shown_rows(HiddenQueries(lengths, None), Inputs(), len(lengths), statistics.m)


def _open_hidden_queries(request: Request, stack: ExitStack) -> tuple[HiddenQueries | None, Inputs]:
    merged_request, _ = merged_batches(request)
    opened_request, inputs, attention = open_inputs(checked_request(merged_request), stack)
    return HiddenQueries.of_attention(with_padding(opened_request, attention), inputs), inputs


def _has_flags_of_queries(request: Request) -> bool:
    with ExitStack() as stack:
        hidden, _ = _open_hidden_queries(request, stack)
    return hidden is not None and hidden.condition is not None


def _shown_rows(hidden: HiddenQueries, inputs: Inputs, batch: int, m: Any) -> Any:
    """Return an array like ``m``, whose rows belong to that many ``batch`` entries, which flags all but padding."""
    shape = batch, math.prod(m.shape[:-1]) // batch, m.shape[-1]
    all_batch, all_heads, all_rows = (Range(0, length) for length in shape)
    is_hidden = hidden.flags(all_batch, all_heads, all_rows, partial(read_column, inputs))
    with scope_of(m):
        return array_namespace(m).asarray(~np.broadcast_to(is_hidden, shape).reshape(m.shape))
