"""Few rows against many keys: threads share the keys, and what they find is merged in the order of the tokens.

How keys are divided depends on shapes alone, not on the number of threads: so do the bits of the result.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ...scoring.block_statistics import BlockStatistics, merge
from ...scoring.ranges import Range
from ...system import exponentials
from ..base import KeyBlock
from .tiles import Tile

# A problem has at most one segment for every ``LEAST_KEYS`` keys. With ``MOST_ITEMS`` work items, there is no need to
# divide the keys. The statistics of all segments take at most ``MOST_BYTES``, merging them a few times that.
LEAST_KEYS, MOST_ITEMS, MOST_BYTES = 1 << 15, 64, 1 << 20
# Segments are shorter if a step has only some of the keys.
MIN_SEGMENT_KEYS = 1 << 12


def segment_keys(tile: Tile, heads: int, rows: int, value_dim: int, key_tokens: int, step_keys: int) -> int:
    """Return the number of keys of a segment, for a step with ``step_keys`` of the problem's ``key_tokens`` keys.

    >>> tile = Tile("avx2", "float32", lanes=8, vectors=3, keys=4)
    >>> [segment_keys(tile, heads, 1, 64, 10**7, keys) for heads, keys in ((1, 10**7), (1, 10**5), (64, 10**5))]
    [156672, 4608, 100000]
    """
    items, state_bytes = heads * -(-rows // tile.rows), heads * rows * (value_dim + 2) * tile.itemsize
    segments = min(key_tokens // LEAST_KEYS, step_keys // MIN_SEGMENT_KEYS)
    segments = min(segments, MOST_ITEMS // items, MOST_BYTES // state_bytes)
    return -(-step_keys // segments // 512) * 512 if segments > 1 else max(step_keys, 1)


def divided(blocks: Sequence[KeyBlock], keys: int) -> list[list[KeyBlock]]:
    """Return the blocks of each segment of ``keys`` keys, as ``records.key_blocks`` finds them in compiled code."""
    segments: dict[int, list[KeyBlock]] = {}
    before = 0
    for block in blocks:
        for number in range(before // keys, -(-(before + len(block.tokens)) // keys)):
            start = block.start + number * keys - before
            segments.setdefault(number, []).append(block.part(block.tokens & Range(start, start + keys)))
        before += len(block.tokens)
    return list(segments.values())


def join(parts: BlockStatistics, acc: np.ndarray, m: np.ndarray | None, normalizer: np.ndarray | None) -> None:
    """Merge the statistics of segments into a state. Without a ``normalizer``, write the output and any lse."""
    total = _total(parts)
    if m is None or normalizer is None:
        total.output(out=acc)
        if m is not None:
            total.lse(out=m)
    else:
        total = merge(BlockStatistics(acc, m, normalizer), total)
        acc[...], m[...], normalizer[...] = total.acc, total.m, total.l


def _total(parts: BlockStatistics) -> BlockStatistics:
    """Merge the statistics of segments, which are the first axis. Sums are of float64, and rounded once."""
    with np.errstate(all="ignore"):  # rows that saw no key, and NaN rows
        top = parts.m.max(axis=0).astype("f8")
        weights = exponentials.exp(parts.m - np.where(top == -np.inf, 0, top))
        total = np.cumsum(parts.l * weights, axis=0)[-1]  # the order of ``sum`` would depend on the number of rows
        m = np.where(total > 0, top + exponentials.log(total), top)
        moved = np.where(total > 0, exponentials.exp(top - m), 1)
        terms = parts.acc * (weights * moved)[..., None]
        return _rounded(BlockStatistics(np.cumsum(terms, axis=0, out=terms)[-1], m, total * moved), parts.acc.dtype)


def _rounded(total: BlockStatistics, dtype: np.dtype) -> BlockStatistics:
    """Return ``total`` in ``dtype``; what rounding takes from m goes into l and acc."""
    if total.acc.dtype == dtype:
        return total
    m = total.m.astype(dtype)
    with np.errstate(all="ignore"):  # -inf - -inf of rows that saw no key
        moved = np.where(np.isfinite(total.m), exponentials.exp(total.m - m), 1.0)
        l = (total.l * moved).astype(dtype)  # noqa: E741
        factor = np.where(total.l * moved != 0, l / total.l, 1.0)
        return BlockStatistics((total.acc * factor[..., None]).astype(dtype), m, l)
