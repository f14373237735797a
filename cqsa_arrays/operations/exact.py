"""What the references of all operations share: norms, reads, and scores in float64 straight from their definition."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..planner.sample import Expected, Sample
from ..scoring.definitions import base_of, in_intervals, key_intervals, meets_condition, scores_of
from ..scoring.masking.base import Mask, joined
from ..scoring.masking.condition import grid_of
from ..scoring.ranges import Range
from ..scoring.scores.score import DotProduct
from ..storage import TokenSource
from ..storage.sources.pair_arrays import MAX_KEPT_ELEMENTS, PairArray, runs_of
from .float_limits import FloatLimits, ScoreOverflows, base_underflow, float_limits, score_overflows
from .summation import CompensatedLogSum

# The limits of a tile: its pairs, and the elements of its queries or keys.
TILE_PAIRS = 1 << 18
TILE_ELEMENTS = 1 << 21
# Kernels may treat smaller weights as 0. The limit depends on the type of the weights, which add up to 1 in a row.
MIN_WEIGHTS = {"float16": 2.0**-24, "bfloat16": 2.0**-99, "float32": 2.0**-99, "float64": 2.0**-959}


def unit_roundoff(dtype: str) -> float:
    """Return the largest relative error of rounding to ``dtype``."""
    return 2.0 ** -{"bfloat16": 8, "float16": 11, "float32": 24, "float64": 53}[dtype]


def limits_of(sample: Sample) -> FloatLimits:
    """Return the range of the arithmetic. ``top_k`` turns to float64 if its scores would leave that of float32."""
    scores = sample.outputs.named.get("scores")
    is_wide = scores is not None and scores.dtype == np.float64
    return float_limits("float64" if is_wide else sample.arithmetic, on_gpu=sample.on_gpu)


def norms(values: np.ndarray) -> np.ndarray:
    """Return the Euclidean norms along the last axis, scaled so that squares neither overflow nor vanish."""
    largest = np.abs(values).max(axis=-1, keepdims=True)
    scale = np.where((largest == 0) | np.isinf(largest), 1.0, largest)
    with np.errstate(over="ignore"):
        return scale[..., 0] * np.sqrt(np.square(values / scale).sum(axis=-1))


def finite(values: np.ndarray) -> np.ndarray:
    """Return ``values`` with 0 for NaN and infinities."""
    return np.where(np.isfinite(values), values, 0.0)


def read_rows(source: Any, batch: int, heads: Range, rows: np.ndarray) -> np.ndarray:
    """Return some ``rows`` in float64, (heads, rows, dim). An axis of ``source`` that has length 1 keeps that length.

    Each run of consecutive rows takes one read.
    """
    source_batches, source_heads, source_rows, dim = source.shape
    batches = Range(batch, batch + 1) if source_batches > 1 else Range(0, 1)
    heads = heads if source_heads > 1 else Range(0, 1)
    rows = rows if source_rows > 1 else np.zeros(1, np.int64)
    blocks = []
    for run in runs_of(rows):
        block = np.empty((1, len(heads), len(run), dim))
        source.read(batches, heads, run, block)
        blocks.append(block[0])
    return blocks[0] if len(blocks) == 1 else np.concatenate(blocks, axis=1)


def as_run(tokens: np.ndarray) -> Range | None:
    """Return ascending ``tokens`` as a range; None if they have gaps."""
    run = Range(int(tokens[0]), int(tokens[-1]) + 1)
    return run if len(run) == len(tokens) else None


def read_keys(source: Any, batch: int, head: int, keys: np.ndarray) -> np.ndarray:
    """Return ``read_tokens`` of keys. Patches are made from one box around them, so they must lie close together."""
    if hasattr(source, "rows_in_box"):
        return source.rows_in_box(keys).astype(np.float64)
    return read_tokens(source, batch, head, keys)


def read_tokens(source: TokenSource, batch: int, head: int, tokens: np.ndarray) -> np.ndarray:
    """Return some tokens of one head in float64, (tokens, dim). Axes of length 1 are broadcast."""
    return np.broadcast_to(read_rows(source, batch, Range(head, head + 1), tokens)[0], (len(tokens), source.shape[3]))


@dataclass(frozen=True, slots=True, eq=False)
class ScoreTile:
    """The ``scores`` of the tokens ``queries`` and ``keys``, whose vectors are ``q`` and ``k``; -inf where hidden.

    ``base`` is the product or squared distance. A kernel's score may be off by ``errors``. ``overflows`` is None
    unless a visible score may overflow in a kernel.
    """

    queries: np.ndarray
    keys: np.ndarray
    q: np.ndarray
    k: np.ndarray
    base: np.ndarray
    scores: np.ndarray
    visible: np.ndarray
    errors: np.ndarray
    overflows: ScoreOverflows | None


@np.errstate(all="ignore")  # NaN and infinities follow the formula
def score_tile(sample: Sample, batch: int, head: int, queries: np.ndarray, keys: np.ndarray) -> ScoreTile:
    """Return the scores of one query head for these tokens, with the errors that rounding may cause."""
    inputs = sample.inputs
    attention = sample.attention
    score = attention.score
    q = read_tokens(inputs.q, batch, head, queries)
    k = read_keys(inputs.k, batch, head // (inputs.q.shape[1] // inputs.k.shape[1]), keys)

    def pairs(array: PairArray) -> np.ndarray:
        elements = array.read(batch, Range(head, head + 1), queries, keys)[0]
        return np.broadcast_to(elements, (len(queries), elements.shape[1]))

    visible = in_intervals(key_intervals(attention.mask, batch, head, queries), keys)
    visible &= meets_condition(attention.mask, batch, head, queries, keys, list(map(pairs, sample.masks)))
    # An error may be four unit roundoffs of its size. Kernels compute the scores of 16-bit inputs in float32.
    unit = 4 * unit_roundoff("float64" if sample.arithmetic == "float64" else "float32")
    base = base_of(score, q[None], k)  # products or squared distances, with an axis for the one head
    # The sizes are the magnitudes of the numbers that a kernel rounds on the way to each score.
    sizes = np.abs(base_of(score, np.abs(q)[None], np.abs(k))) if isinstance(score, DotProduct) else 2 * base
    sizes += np.sqrt(q.shape[1]) / 4 * np.abs(base)  # the running sum, whose D errors add up like a random walk
    limits = limits_of(sample)
    sizes += base_underflow(score, k, base, limits) / unit
    scores, sizes = scores_of(attention, Range(head, head + 1), base, sizes, queries, keys, unit)
    sizes = np.where(np.isinf(base), 0.0, sizes)  # a cap turns an infinite base into a finite score, without rounding
    if sample.bias is not None:
        bias = pairs(sample.bias)
        scores = scores + bias
        visible = visible & (bias != -np.inf)
    indices = {"query": queries[:, None], "key": keys, "head": score.first_head + head}
    overflows = score_overflows(score, q, k, base[0], scores[0], indices, limits)
    if overflows is not None:
        overflows = ScoreOverflows(overflows.may_be_nan & visible, overflows.may_drop & visible)
    scores = np.where(visible, scores[0], -np.inf)
    sizes = np.minimum(sizes, np.finfo(np.float64).max)
    errors = np.where(np.isfinite(scores), unit * sizes + unit * np.abs(scores), 0.0).reshape(scores.shape)
    return ScoreTile(queries, keys, q, k, base[0], scores, visible, errors, overflows)


def max_tokens(sample: Sample) -> int:
    """Return how many queries or keys a tile may have for the length of their vectors."""
    return TILE_ELEMENTS // max(sample.inputs.named.get(name, sample.inputs.k).shape[3] for name in "kv")


def max_queries(sample: Sample) -> int:
    """Return how many queries a tile may have: some bias and mask arrays can only be read in whole rows."""
    arrays = filter(None, (sample.inputs.bias, *sample.inputs.masks))
    row_elements = sum(array.shape[3] for array in arrays if array.shape[2] > 1)
    return max(1, min(max_tokens(sample), MAX_KEPT_ELEMENTS // max(1, row_elements)))


class VisibleKeys:
    """Those of the ``keys`` that lie in the mask's intervals for some ``rows`` of one head.

    ``runs`` are the ranges of these keys. ``key_counts`` is their number for each row, and ``pairs`` the total.
    """

    def __init__(self, mask: Mask, batch: int, head: int, rows: np.ndarray, keys: Sequence[Range]) -> None:
        self.rows = rows
        self.intervals = key_intervals(mask, batch, head, rows)
        starts, stops = self.intervals
        runs = joined(Range(*run) for run in self.intervals[:, starts < stops].T.tolist())
        self.runs = joined(run & wanted for run in runs for wanted in keys)
        self.key_counts = np.zeros(len(rows), np.int64)
        for wanted in keys:
            self.key_counts += self._overlaps(wanted).sum(axis=0)
        self.pairs = int(self.key_counts.sum())
        self._keys = keys
        # Scattered cells of a grid share no keys, and each has many short runs.
        self._takes_boxes = grid_of(mask) is not None and len(self.runs) > len(rows)

    def blocks(self, block_tokens: int) -> Iterator[tuple[np.ndarray, np.ndarray, int]]:
        """Yield blocks: their ascending keys, the indices of the rows that they count for, and the number of pairs.

        A block is a part of a run, with all rows that see any of it; or a part of one cell's box, with only that cell.
        """
        if self._takes_boxes:
            yield from self._boxes(block_tokens)
            return
        for run in self.runs:
            for start in range(run.start, run.stop, block_tokens):
                tokens = Range(start, min(start + block_tokens, run.stop))
                overlaps = self._overlaps(tokens)
                yield np.arange(tokens.start, tokens.stop), np.flatnonzero(overlaps.any(axis=0)), int(overlaps.sum())

    def inner_ends(self) -> int:
        """Count the ends of the rows' intervals that lie inside a run. A block there has keys that a row hides."""
        starts, stops = self.intervals
        ends = self.intervals[:, starts < stops]
        runs_begun = np.searchsorted([run.start for run in self.runs], ends, side="left")
        runs_ended = np.searchsorted([run.stop for run in self.runs], ends, side="right")
        return int((runs_begun > runs_ended).sum())

    def _boxes(self, block_tokens: int) -> Iterator[tuple[np.ndarray, np.ndarray, int]]:
        for row in np.flatnonzero(self.key_counts).tolist():
            lines = (Range(*line) for line in self.intervals[:, :, row].T.tolist())
            runs = joined(line & wanted for line in lines for wanted in self._keys)
            keys = np.concatenate([np.arange(run.start, run.stop) for run in runs])
            for part in Range(0, len(keys)).split(block_tokens):
                yield keys[part.slice], np.array([row]), len(part)

    def _overlaps(self, keys: Range) -> np.ndarray:
        """Return how many of the ``keys`` lie in each interval, (layers, rows)."""
        starts, stops = self.intervals
        return np.maximum(np.minimum(stops, keys.stop) - np.maximum(starts, keys.start), 0)


def tiles_of_queries(sample: Sample, batch: int, head: int, queries: np.ndarray) -> Iterator[tuple[Any, ScoreTile]]:
    """Yield tiles that cover all keys that the ``queries`` see, each after the indices of its rows in ``queries``."""
    all_keys = Range(0, sample.inputs.k.shape[2])
    for part in Range(0, len(queries)).split(min(256, max_queries(sample))):
        seen = VisibleKeys(sample.attention.mask, batch, head, queries[part.slice], [all_keys])
        for keys, rows, _ in seen.blocks(min(max_tokens(sample), TILE_PAIRS // max(16, len(part)))):
            indices = part.start + rows
            yield indices, score_tile(sample, batch, head, queries[indices], keys)


@np.errstate(all="ignore")
def exact_lse(sample: Sample) -> Expected:
    """Return the log-sum-exp of the sampled queries."""
    rows = sample.rows(sample.inputs.q.shape[2])
    # ``upper`` has each score raised by its error. ``kept`` lacks the scores that overflow may drop.
    lse, upper, kept = np.full((3, *sample.head_shape, len(rows)), -np.inf)
    precise_lse = CompensatedLogSum(lse.shape)
    may_be_nan, may_drop = np.zeros((2, *lse.shape), bool)
    for head in sample.each_head():
        for indices, tile in tiles_of_queries(sample, head.batch, head.head, rows):
            index = *head.place, indices
            tile_lse = kept_lse = _log_sum_exp(tile.scores)
            if tile.overflows is not None:
                may_be_nan[index] |= tile.overflows.may_be_nan.any(axis=1)
                may_drop[index] |= tile.overflows.may_drop.any(axis=1)
                kept_lse = _log_sum_exp(np.where(tile.overflows.may_drop, -np.inf, tile.scores))
            lse[index] = np.logaddexp(lse[index], tile_lse)
            precise_lse.add(index, tile_lse)
            kept[index] = np.logaddexp(kept[index], kept_lse)
            upper[index] = np.logaddexp(upper[index], _log_sum_exp(tile.scores + tile.errors))
            sample.report_head(head, tile.keys[-1] / sample.inputs.k.shape[2])
    sums_error = 1e-13 if sample.arithmetic == "float64" else 5e-6
    allowed = np.abs(upper - lse) + sums_error * np.maximum(1, np.abs(lse))
    is_unbounded = may_drop & ~(np.isfinite(lse) & (kept == lse))
    lse = np.where(np.isfinite(lse), precise_lse.values, lse)
    return Expected(rows, lse[..., None], allowed, may_overflow=may_be_nan, is_unbounded=is_unbounded)


def _log_sum_exp(scores: np.ndarray) -> np.ndarray:
    largest = scores.max(axis=1, keepdims=True)
    sums = np.exp(scores - np.where(largest == -np.inf, 0, largest)).sum(axis=1)
    return largest[:, 0] + np.log(sums)
