"""Find out from samples whether the scores of points leave the range of their type, so that all keys would tie."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import NamedTuple, cast

import numpy as np

from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct, Score
from ...storage import HostSource, Shape4
from ...storage.integrity.content import BLOCK_TOKENS, sample_blocks
from ...storage.sources.inputs import Inputs
from ...system.arithmetic import ceil_div
from ...system.errors import ArgumentError

# Limits of the sample of each input. Its memory is freed before the job takes its own.
MAX_BLOCKS = 16
MAX_ELEMENTS = 1 << 14
# Up to this size, a look at all elements of an input is quicker than its sample.
MAX_SCANNED_ELEMENTS = 1 << 16
# The best scores may lie this many bits below a typical term, because terms cancel or points are close.
SMALL_SCORE_BITS = 12
# Points in float32 seldom differ by less than 2^-24 of their size, which is 2^-48 of its square.
MAX_SMALL_SCORE_BITS = 48
# The largest terms may lie this many bits above a typical one: coordinates of 8 times the usual size.
LARGE_TERM_BITS = 6
# Products of float16 lie between 2^-48 and 2^32. Scales within this factor of 1 keep their sums inside float32.
SAFE_FLOAT16_SCALE = 2.0**40
_SINGLE = np.finfo("f4")
_DOUBLE = np.finfo("f8")
# Below 2 to this power, the subnormal numbers of float64 have fewer digits than float32 has.
MIN_DOUBLE_EXPONENT = _DOUBLE.minexp - _DOUBLE.nmant + _SINGLE.nmant


def needs_float64(inputs: Inputs, score: Score, *, is_masked: bool) -> bool:
    """Whether typical scores overflow or underflow in float32. Raises ArgumentError if most do so in float64."""
    if _always_fits_float32(inputs, score) or _are_moderate(inputs, score):
        return False
    _, _, keys, dim = inputs.k.shape
    pairs = sampled_pairs(inputs)
    if ModerateRange.of(score, "float32", keys, dim).holds(pairs):  # this takes a tenth of the time of the exponents
        return False
    return pairs_need_float64(pairs, score, keys, is_masked=is_masked)


def pairs_need_float64(pairs: np.ndarray, score: Score, keys: int, *, is_masked: bool) -> bool:
    """Answer ``needs_float64`` from the ``sampled_pairs`` of a call with that many ``keys``."""
    dim = pairs.shape[3]
    exponents = _exponents(pairs, score, is_masked)
    # For each sampled block: log2 of the smallest scores that matter, and of a typical term.
    lowest = exponents.min(axis=1) - _small_score_bits(score, keys, dim)
    typical = exponents.max(axis=1)

    exceeds_float64 = (lowest < MIN_DOUBLE_EXPONENT) | (typical > _DOUBLE.maxexp)
    if exceeds_float64.sum() > len(exponents) / 2:
        raise _range_error(exponents)

    highest = typical + LARGE_TERM_BITS + math.log2(dim)  # a score is a sum of ``dim`` terms
    exceeds_float32 = (lowest < _SINGLE.minexp) | (highest > _SINGLE.maxexp)
    return bool(exceeds_float32.any())


class ModerateRange(NamedTuple):
    """If all elements of q and k are 0 or have magnitudes in this range, no sample has scores beyond their type."""

    least: float
    most: float

    @classmethod
    def of(cls, score: Score, dtype: str, keys: int, dim: int) -> ModerateRange:
        """Return the range for at most this many ``keys``, with a bit to spare at each end."""
        limits = np.finfo(dtype)
        lowest = limits.minexp + 1 + _small_score_bits(score, keys, dim)
        highest = limits.maxexp - 1 - LARGE_TERM_BITS - math.log2(dim)
        if isinstance(score, Distance):
            # Two coordinates differ by their last bit at least, and a factor lies within 1 bit of 1 / bandwidth.
            least = lowest / 2 + limits.nmant + 2 + math.log2(max(score.bandwidth))
            most = highest / 2 - 1 + math.log2(min(score.bandwidth))
        else:
            scale = math.log2(abs(cast(DotProduct, score).scale) or 1.0)
            least = (lowest - min(0.0, scale)) / 2
            most = (highest - max(0.0, scale)) / 2
        return cls(*(2.0 ** min(exponent, _DOUBLE.maxexp - 1) for exponent in (least, most)))

    def holds(self, array: np.ndarray) -> bool:
        """Whether ``array`` is small, and has only such elements. This is quicker than its sample."""
        if not 0 < array.size <= MAX_SCANNED_ELEMENTS:
            return False
        sizes = abs(array)
        # These find NaN too, in a fifth of the time of ``min`` and ``max``.
        if not sizes.item(sizes.argmax()) <= self.most:
            return False
        return bool(sizes.item(sizes.argmin()) >= self.least or not sizes[sizes < np.float64(self.least)].any())


def _are_moderate(inputs: Inputs, score: Score) -> bool:
    """Whether q and k are small arrays in memory, whose scores their own type can hold."""
    q = inputs.q
    k = inputs.k
    if type(q) is not HostSource or type(k) is not HostSource:
        return False
    if q.dtype != k.dtype or q.dtype not in (_SINGLE.dtype, _DOUBLE.dtype):
        return False
    if max(q.array.size, k.array.size) > MAX_SCANNED_ELEMENTS:
        return False
    _, _, keys, dim = k.shape
    moderate = ModerateRange.of(score, q.dtype.name, keys, dim)
    return moderate.holds(k.array) and moderate.holds(q.array)


def _always_fits_float32(inputs: Inputs, score: Score) -> bool:
    """Whether the type of the inputs alone keeps all scores in the range of float32."""
    if inputs.q.dtype != np.float16 or not isinstance(score, DotProduct):
        return False
    return 1 / SAFE_FLOAT16_SCALE < abs(score.scale) < SAFE_FLOAT16_SCALE


def _small_score_bits(score: Score, keys: int, dim: int) -> float:
    """Return by how many bits the best scores may be smaller than a typical term."""
    if not isinstance(score, Distance):
        return SMALL_SCORE_BITS
    # The nearest of n evenly spread points is n^(1 / dim) times as close as a typical one, and scores are squares.
    neighbour_bits = 2 * math.log2(keys) / dim
    return min(MAX_SMALL_SCORE_BITS, SMALL_SCORE_BITS + neighbour_bits)


def _range_error(exponents: np.ndarray) -> ArgumentError:
    power = round(float(np.median(exponents)) * math.log10(2))
    remedy = f"Multiply q and k by 1e{-power // 2}, which keeps the order of the keys."
    sentence = f"the scores are near 1e{power}, which float64 cannot hold"
    return ArgumentError("q", f"scores near 1e{power}", "scores that float64 can hold", remedy, sentence=sentence)


@np.errstate(all="ignore")
def _exponents(pairs: np.ndarray, score: Score, is_masked: bool) -> np.ndarray:
    """Return log2 of the largest term of a typical pair in each sampled block: (blocks, 2), without and with scale."""
    q, k = pairs
    if isinstance(score, Distance):
        factors = score.factors(q.shape[2])
        sizes = np.log2(np.abs((q - k) * (factors / factors.max())).max(axis=2)) + np.log2(factors.max())
        sizes = 2 * sizes
        scale = 1.0
    else:
        sizes = np.log2(np.abs(q).max(axis=2)) + np.log2(np.abs(k).max(axis=2))
        scale = abs(cast(DotProduct, score).scale) or 1.0
    if is_masked:  # most keys may be hidden padding of any size, so the least extreme pair stands for all
        sizes = sizes.flat[np.argmin(np.where(np.isfinite(sizes), np.abs(sizes), np.inf))].reshape(1, 1)
    is_finite = np.isfinite(sizes)
    counts = is_finite.sum(axis=1)
    ascending = np.sort(np.where(is_finite, sizes, np.inf))
    medians = ascending[np.arange(len(sizes)), counts // 2][counts > 0]  # the median of the finite sizes of each block
    return np.column_stack([medians, medians + math.log2(scale)])


def sampled_pairs(inputs: Inputs) -> np.ndarray:
    """Return queries and keys of the same heads, (2, blocks, BLOCK_TOKENS, dim)."""
    places = _places(inputs.q.shape, inputs.k.shape)
    pairs = np.empty((2, *places.shape[2:], inputs.q.shape[3]))
    for source, blocks, (batches, heads, tokens) in zip((inputs.q, inputs.k), pairs, places, strict=True):
        if type(source) is HostSource:
            blocks[...] = source.array[batches, heads, tokens]
            continue
        for block, block_batches, block_heads, block_tokens in zip(blocks, batches, heads, tokens, strict=True):
            # Read the range of tokens to the front of the block, and then put them in the wanted order.
            span = _span(block_tokens)
            source.read(_span(block_batches), _span(block_heads), span, block[None, None, : len(span)])
            block[...] = block[block_tokens - span.start]
    return pairs


def _span(indices: np.ndarray) -> Range:
    return Range(int(indices.min()), int(indices.max()) + 1)


@lru_cache(maxsize=64)
def _places(q_shape: Shape4, k_shape: Shape4) -> np.ndarray:
    """Return the (batch, head, token) of the sampled queries and keys, (2, 3, blocks, BLOCK_TOKENS).

    The keys of a block are shifted by one, so that no token is paired with itself.
    """
    _, heads, queries, dim = q_shape
    _, key_heads, keys, _ = k_shape
    blocks = sample_blocks(q_shape)
    max_blocks = min(MAX_BLOCKS, max(1, MAX_ELEMENTS // (BLOCK_TOKENS * dim)))
    blocks = blocks[:: ceil_div(len(blocks), max_blocks)]
    table = np.array([(block.batch, block.head, block.tokens.start, len(block.tokens)) for block in blocks])
    batch, head, start, length = table.T[..., None]
    key_start = np.array([[max(0, min(block.tokens.start * keys // queries, keys - BLOCK_TOKENS))] for block in blocks])
    steps = np.arange(BLOCK_TOKENS)
    of_queries = batch, head, start + steps % length
    of_keys = batch, head // (heads // key_heads), key_start + (steps + 1) % min(keys, BLOCK_TOKENS)
    return np.array([np.broadcast_arrays(*of_queries), np.broadcast_arrays(*of_keys)])
