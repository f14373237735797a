"""Find out from samples whether the scores of points leave the range of their type, so that all keys would tie."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import cast

import numpy as np

from ...scoring.scores.score import Distance, DotProduct, Score
from ...storage.content import sample_blocks
from ...storage.inputs import Inputs
from ...system.errors import ArgumentError
from ..exact import read_tokens

SAMPLED_BLOCKS = 16


def needs_float64(inputs: Inputs, score: Score) -> bool:
    """Whether typical scores overflow or underflow in float32. Raises ArgumentError if most do so in float64."""
    if inputs.q.dtype == np.float16 and isinstance(score, DotProduct) and 2.0**-40 < abs(score.scale) < 2.0**40:
        return False
    dim, keys = inputs.k.shape[3], inputs.k.shape[2]
    # Bits that the scores of the best keys may lie below and above a typical term: neighbours are closer than others.
    below = min(48, 12 + 2 * math.log2(keys) / dim) if isinstance(score, Distance) else 12
    exponents = np.array(list(_exponents(inputs, score))).reshape(-1, 2)

    def is_outside(dtype: str) -> np.ndarray:
        info = np.finfo(dtype)
        return (exponents.min(axis=1) - below < info.minexp) | (
            exponents.max(axis=1) + 6 + math.log2(dim) > info.maxexp
        )

    if is_outside("float64").sum() > len(exponents) / 2:
        power = round(float(np.median(exponents)) * math.log10(2))
        remedy = f"Multiply q and k by 1e{-power // 2}, which keeps the order of the keys."
        raise ArgumentError("q", f"scores near 1e{power}", "scores that float64 can hold", remedy)
    return bool(is_outside("float32").any())


def _exponents(inputs: Inputs, score: Score) -> Iterator[tuple[float, float]]:
    """Yield for some blocks of queries log2 of the largest term of a typical pair, with and without any scale."""
    (_, heads, queries, dim), (_, key_heads, keys, _) = inputs.q.shape, inputs.k.shape
    blocks = sample_blocks(inputs.q.shape)
    for block in blocks[:: -(-len(blocks) // SAMPLED_BLOCKS)]:
        count, start = len(block.tokens), block.tokens.start * keys // queries
        own = np.arange(start := max(0, min(start, keys - 16)), min(keys, start + 16))
        q = read_tokens(inputs.q, block.batch, block.head, np.arange(block.tokens.start, block.tokens.stop))
        k = read_tokens(inputs.k, block.batch, block.head // (heads // key_heads), own)
        pairs = np.arange(max(count, len(k)))
        q, k = q[pairs % count], k[(pairs + 1) % len(k)]  # no point with itself
        with np.errstate(all="ignore"):
            if isinstance(score, Distance):
                sizes, scale = 2 * (np.log2(np.abs(q - k)) + np.log2(score.factors(dim))).max(axis=1), 1.0
            else:
                sizes, scale = (
                    np.log2(np.abs(q).max(axis=1)) + np.log2(np.abs(k).max(axis=1)),
                    abs(cast(DotProduct, score).scale) or 1.0,
                )
        if len(sizes := sizes[np.isfinite(sizes)]):
            yield (typical := float(np.median(sizes))), typical + math.log2(scale)
