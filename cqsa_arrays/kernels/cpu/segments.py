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

# A segment has at least so many keys, which take a thread about a millisecond. With more work items than that, there is
# no need to divide the keys. The statistics of all segments take at most so many bytes, merging them a few times that.
LEAST_KEYS, MOST_ITEMS, MOST_BYTES = 1 << 15, 64, 1 << 20


def segment_keys(key_tokens: int, items: int, state_bytes: int) -> int:
    """Return the number of keys of a segment, or 0 if keys are not divided.

    There are ``items`` work items without that, whose rows have statistics of ``state_bytes``.

    >>> segment_keys(10_000_000, 1, 264), segment_keys(10_000, 1, 264), segment_keys(10_000_000, 64, 264)
    (156672, 0, 0)
    """
    segments = min(key_tokens // LEAST_KEYS, MOST_ITEMS // items, MOST_BYTES // state_bytes)
    return -(-key_tokens // segments // 512) * 512 if segments > 1 else 0


def divided(blocks: Sequence[KeyBlock], keys: int) -> list[list[KeyBlock]]:
    """Return the blocks of each segment of ``keys`` keys that has any. ``blocks`` are in the order of their tokens."""
    found: dict[int, list[KeyBlock]] = {}
    for block in blocks:
        tokens = block.tokens
        for number in range(tokens.start // keys, -(-tokens.stop // keys)):
            found.setdefault(number, []).append(block.part(tokens & Range(number * keys, (number + 1) * keys)))
    return list(found.values())


def join(state: BlockStatistics, parts: Sequence[BlockStatistics]) -> None:
    """Merge the statistics of segments, and then ``state``, in place. Sums are of float64, and rounded once."""
    total = _with_type(parts[0], np.dtype("f8"))
    for part in parts[1:]:
        total = merge(total, _with_type(part, np.dtype("f8")))
    found = merge(state, _rounded(total, state.acc.dtype))
    state.acc[...], state.m[...], state.l[...] = found.acc, found.m, found.l


def _with_type(part: BlockStatistics, dtype: np.dtype) -> BlockStatistics:
    return BlockStatistics(*(array.astype(dtype) for array in (part.acc, part.m, part.l)))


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
