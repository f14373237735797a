"""What the references of all operations share: norms, reads, and scores in float64 straight from their definition."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np

from ..planner.sample import Expected, Sample
from ..scoring.definitions import base_of, in_intervals, key_intervals, meets_condition, scores_of
from ..scoring.masking.base import Mask, joined
from ..scoring.ranges import Range
from ..scoring.scores.score import DotProduct
from ..storage import TokenSource

# Pairs of a tile, elements of its queries or keys, and elements of a bias or mask array that are read at once.
TILE_PAIRS, TILE_ELEMENTS, MAX_READ_ELEMENTS = 1 << 18, 1 << 21, 1 << 22
# Kernels may take smaller weights for 0, by the type of their weights. Those of a row add up to 1.
MIN_WEIGHTS = {"float16": 2.0**-24, "bfloat16": 2.0**-99, "float32": 2.0**-99, "float64": 2.0**-959}


def unit_roundoff(dtype: str) -> float:
    """Return the largest relative error of rounding to ``dtype``."""
    return 2.0 ** -{"bfloat16": 8, "float16": 11, "float32": 24, "float64": 53}[dtype]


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
    """Return some ``rows`` in float64, (heads, rows, dim), with one read for each run. Axes of length 1 stay so."""
    batches, own_heads, own_rows, dim = source.shape
    b, heads = Range(batch, batch + 1) if batches > 1 else Range(0, 1), heads if own_heads > 1 else Range(0, 1)
    rows, blocks = rows if own_rows > 1 else np.zeros(1, np.int64), []
    for run in np.split(rows, np.flatnonzero(np.diff(rows) != 1) + 1):
        source.read(b, heads, Range(int(run[0]), int(run[-1]) + 1), block := np.empty((1, len(heads), len(run), dim)))
        blocks.append(block[0])
    return blocks[0] if len(blocks) == 1 else np.concatenate(blocks, axis=1)


def read_tokens(source: TokenSource, batch: int, head: int, tokens: np.ndarray) -> np.ndarray:
    """Return some tokens of one head in float64, (tokens, dim). Axes of length 1 are broadcast."""
    return np.broadcast_to(read_rows(source, batch, Range(head, head + 1), tokens)[0], (len(tokens), source.shape[3]))


@dataclass(frozen=True, slots=True, eq=False)
class ScoreTile:
    """The ``scores`` of the tokens ``queries`` and ``keys``, whose vectors are ``q`` and ``k``; -inf where hidden.

    ``base`` is the product or squared distance. A kernel's score may be off by ``errors``.
    """

    queries: np.ndarray
    keys: np.ndarray
    q: np.ndarray
    k: np.ndarray
    base: np.ndarray
    scores: np.ndarray
    visible: np.ndarray
    errors: np.ndarray


@np.errstate(all="ignore")  # NaN and infinities follow the formula
def score_tile(sample: Sample, batch: int, head: int, queries: np.ndarray, keys: np.ndarray) -> ScoreTile:
    """Return the tile of one query head."""
    inputs, attention = sample.inputs, sample.attention
    q = read_tokens(inputs.q, batch, head, queries)
    k = read_tokens(inputs.k, batch, head // (inputs.q.shape[1] // inputs.k.shape[1]), keys)

    def pairs(source: TokenSource) -> np.ndarray:
        rows = read_tokens(source, batch, head, queries)
        return rows[:, keys] if rows.shape[1] > 1 else rows

    visible = in_intervals(key_intervals(attention.mask, batch, head, queries), keys)
    visible &= meets_condition(attention.mask, batch, head, queries, keys, list(map(pairs, inputs.masks)))
    score, unit = attention.score, 4 * unit_roundoff("float64" if sample.arithmetic == "float64" else "float32")
    base = base_of(score, q[None], k)
    sizes = np.abs(base_of(score, np.abs(q)[None], np.abs(k))) if isinstance(score, DotProduct) else 2 * base
    sizes += np.sqrt(q.shape[1]) / 4 * np.abs(base)
    scores, sizes = scores_of(attention, Range(head, head + 1), base, sizes, queries, keys, unit)
    sizes = np.where(np.isinf(base), 0.0, sizes)  # a cap makes a finite score of it, and nothing was rounded
    if inputs.bias is not None:
        bias = pairs(inputs.bias)
        scores, visible = scores + bias, visible & (bias != -np.inf)
    scores = np.where(visible, scores[0], -np.inf)
    errors = np.where(np.isfinite(scores), unit * sizes + unit * np.abs(scores), 0.0).reshape(scores.shape)
    return ScoreTile(queries, keys, q, k, base[0], scores, visible, errors)


def max_tokens(sample: Sample) -> int:
    """Return how many queries or keys a tile may have for the length of their vectors."""
    return TILE_ELEMENTS // max(sample.inputs.named.get(name, sample.inputs.k).shape[3] for name in "kv")


def max_queries(sample: Sample) -> int:
    """Return how many queries a tile may have: their rows of bias and mask arrays are read whole."""
    arrays = filter(None, (sample.inputs.bias, *sample.inputs.masks))
    row_elements = sum(one.shape[3] for one in arrays if one.shape[2] > 1)
    return max(1, min(max_tokens(sample), MAX_READ_ELEMENTS // max(1, row_elements)))


class VisibleKeys:
    """The ``runs`` of ``keys`` that lie in the intervals of some ``rows`` of one head, and how many ``pairs`` do."""

    def __init__(self, mask: Mask, batch: int, head: int, rows: np.ndarray, keys: Sequence[Range]) -> None:
        self.rows, self.intervals = rows, key_intervals(mask, batch, head, rows)
        runs = joined(Range(*run) for run in self.intervals[:, self.intervals[0] < self.intervals[1]].T.tolist())
        self.runs = joined(run & some for run in runs for some in keys)
        self.pairs = sum(self._seeing(some)[1] for some in keys)

    def blocks(self, block_tokens: int) -> Iterator[tuple[Range, np.ndarray, int]]:
        """Yield the runs in blocks, each with the indices of the rows that reach into it, and their pairs."""
        for run in self.runs:
            for start in range(run.start, run.stop, block_tokens):
                yield (tokens := Range(start, min(start + block_tokens, run.stop))), *self._seeing(tokens)

    def _seeing(self, keys: Range) -> tuple[np.ndarray, int]:
        counts = np.maximum(np.minimum(self.intervals[1], keys.stop) - np.maximum(self.intervals[0], keys.start), 0)
        return counts.any(axis=0).nonzero()[0], int(counts.sum())


def tiles_of_queries(sample: Sample, batch: int, head: int, queries: np.ndarray) -> Iterator[tuple[Any, ScoreTile]]:
    """Yield tiles with all keys that some ``queries`` see, each with the indices of its own among them."""
    all_keys = Range(0, sample.inputs.k.shape[2])
    for part in Range(0, len(queries)).split(min(256, max_queries(sample))):
        seen = VisibleKeys(sample.attention.mask, batch, head, queries[part.slice], [all_keys])
        for keys, rows, _ in seen.blocks(min(max_tokens(sample), TILE_PAIRS // max(16, len(part)))):
            at = part.start + rows
            yield at, score_tile(sample, batch, head, queries[at], np.arange(keys.start, keys.stop))


@np.errstate(all="ignore")
def exact_lse(sample: Sample) -> Expected:
    """Return the log-sum-exp of the sampled queries."""
    batches, heads, tokens, _ = sample.inputs.q.shape
    rows = sample.rows(tokens)
    lse, upper = np.full((2, batches, heads, len(rows)), -np.inf)
    for b, h in product(range(batches), range(heads)):
        for at, tile in tiles_of_queries(sample, b, h, rows):
            for total, scores in ((lse, tile.scores), (upper, tile.scores + tile.errors)):
                top = scores.max(axis=1, keepdims=True)
                sums = np.exp(scores - np.where(top == -np.inf, 0, top)).sum(axis=1)
                total[b, h, at] = np.logaddexp(total[b, h, at], top[:, 0] + np.log(sums))
            sample.progress((b * heads + h + tile.keys[-1] / sample.inputs.k.shape[2]) / (batches * heads))
    sums_error = 1e-13 if sample.arithmetic == "float64" else 5e-6
    return Expected(rows, lse[..., None], np.abs(upper - lse) + sums_error * np.maximum(1, np.abs(lse)))
