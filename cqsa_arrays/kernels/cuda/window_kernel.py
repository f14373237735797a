"""The launches of window.cu, on CuPy's current stream.

A row adds its keys in the order of its window, so its bits do not depend on the rows that are launched with it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import cupy
import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.scores.score import DotProduct
from ...system.arithmetic import ceil_div
from ..base import KeyBlock, in_token_order
from . import recording
from .bounds import Diagonals
from .call import MAX_PIECES, Finish, fields_of, pack_call
from .cubin import load
from .kernel import score_numbers
from .launch_keys import keys_of_launches
from .score_memory import ScoreMemory
from .variant import Variant
from .window import WalkedWindow, pack_window

# window.cu reads neither the diagonals of a call nor the length of its spans.
_UNUSED = Diagonals(0, 0)


class WindowKernel:
    """Attention of CuPy arrays under ``window``. Its methods and its ``numbers`` are those of ``CudaKernel``."""

    def __init__(self, variant: Variant, window: WalkedWindow, numbers: ScoreMemory) -> None:
        self.variant = variant
        self._window = window
        self._function = load(variant, cupy.cuda.runtime.getDevice()).function
        self._numbers = numbers

    def accumulate(
        self,
        queries: Any,
        query_start: int,
        blocks: Sequence[KeyBlock],
        state: BlockStatistics | None,
        *,
        attention: Attention,
        bias: Any | None = None,
        masks: Sequence[Any] = (),
        first_key: int = 0,
        fresh: bool = False,
        finish: Finish | None = None,
        loaded: Callable[[], None] = lambda: None,
        max_keys: int | None = None,
    ) -> object:
        """Queue the merge of ``blocks`` into ``state``, with one launch for each share of ``keys_of_launches``."""
        rows = Range(query_start, query_start + queries.shape[2])
        pieces = in_token_order(blocks)
        shares = keys_of_launches(pieces, attention.mask, rows, max_pieces=MAX_PIECES, max_keys=max_keys)
        assert state is not None or len(shares) == 1, "several launches need a state"
        numbers, copied = score_numbers(self.variant, attention, queries.shape, self._numbers)
        scale = 1.0  # with numbers, the kernel's hook scales the products
        if numbers is None and isinstance(attention.score, DotProduct):
            scale = attention.score.scale
        if bias is not None:
            bias = cupy.broadcast_to(bias, (*queries.shape[:3], bias.shape[3]))
        window = pack_window(self._window, masks, first_key)
        loaded()
        for number, share in enumerate(shares, 1):
            call = pack_call(
                queries,
                query_start,
                share,
                state,
                finish if number == len(shares) else None,
                seen=_UNUSED,
                scale=scale,
                span_keys=0,
                fresh=fresh and number == 1,
                numbers=numbers,
                pairs=bias,
                pair_start=first_key,
                may_fold=False,
            )
            self._launch(call, window)
        return copied

    def finish(self, state: BlockStatistics, to: Finish, *, fresh: bool) -> None:
        """Write ``acc / l`` and the log-sum-exp of ``state``, by a launch without keys. Any thread may call this."""
        call = pack_call(None, 0, (), state, to, seen=_UNUSED, scale=1.0, span_keys=0, fresh=fresh)
        self._launch(call, pack_window(WalkedWindow(self._window.grid), masks=()))

    def _launch(self, call: np.ndarray, window: np.ndarray) -> None:
        entry = fields_of(call)
        blocks = ceil_div(entry.query_tokens, self.variant.block_rows) * entry.heads * entry.batches
        recording.launch(self._function, blocks, self.variant.threads, [call, window])
