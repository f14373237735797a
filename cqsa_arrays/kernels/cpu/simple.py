"""A plain NumPy version of the CPU kernel. Tests compare ``CpuKernel`` with it; it is short enough to check by eye."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics, merge
from ...scoring.ranges import Range
from ..base import KeyBlock


def accumulate_simply(
    queries: np.ndarray,
    query_start: int,
    blocks: Sequence[KeyBlock],
    state: BlockStatistics,
    *,
    attention: Attention,
    bias: np.ndarray | None = None,
) -> BlockStatistics:
    """Return ``state`` merged with the statistics of ``queries`` against ``blocks``. Arguments: see ``base.Kernel``."""
    rows = Range(query_start, query_start + queries.shape[2])
    bounds = [layer.bounds(rows)[..., None] for layer in attention.mask.layers]
    for block in blocks:
        keys, values = (np.repeat(a, queries.shape[1] // a.shape[1], axis=1) for a in (block.keys, block.values))
        tokens = block.start + np.arange(block.keys.shape[2])
        seen = np.any([(low <= tokens) & (tokens < high) for low, high in bounds], axis=0)
        with np.errstate(all="ignore"):
            found = attention.score.of_vectors(queries, keys)
            scores = attention.of_pairs(found, 0.0, np.arange(rows.start, rows.stop), tokens)[0].astype(queries.dtype)
            scores = np.where(seen, scores if bias is None else scores + bias[..., tokens], -np.inf)
            m = np.max(np.where(np.isnan(scores), -np.inf, scores), axis=-1)
            weights = np.exp(scores - np.where(m == -np.inf, 0, m)[..., None]).astype("f8")
            total = weights.sum(-1)
            usual = (total > 0) & np.isfinite(m)
            base = np.where(usual, m + np.log(total), m).astype(m.dtype)
            l = np.where(usual, total * np.exp(m.astype("f8") - base), total).astype(m.dtype)  # noqa: E741
            acc = np.stack(
                [
                    (weights[..., row, :, None] * np.where(seen[row][:, None], values, 0)).sum(-2, dtype=np.longdouble)
                    for row in range(len(seen))
                ],
                axis=-2,
            )
            acc *= np.where(usual, l / total, 1)[..., None]  # now a mean of the values, no larger than they are
        state = merge(state, BlockStatistics(acc.astype(queries.dtype), base, l))
    return state
