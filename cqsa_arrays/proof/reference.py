"""Float64 attention of chosen query rows, straight from the formula: the reference for every other result.

There are two passes over the keys, in blocks: the first finds each row's largest score, the second sums
``exp(score - largest)``. No state is re-based or merged, so that nothing is shared with the code under test. On
request, the second pass also finds how far rounded scores move the result (docs/design/exactness.md). Memory is a few
blocks of ``block_tokens`` tokens plus the chosen rows, however long the sequence.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from itertools import product
from typing import Protocol

import numpy as np

from ..kernels.selection import part_of
from ..planner import Group
from ..scoring.attention import Attention
from ..scoring.expressions.integers import values as condition_values
from ..scoring.masking.base import joined
from ..scoring.masking.condition import Condition, intervals_of
from ..scoring.ranges import Range
from ..system.errors import ArgumentError
from .exact_rows import ReferenceRows as ReferenceRows
from .exact_rows import Rounding
from .rounding import RepeatedKeys, ScoreRounding, score_sizes
from .tolerance import SCORE_ERROR

# Number of query rows, times query heads of a key head, computed together: 256 x 4096 float64 scores are 8 MiB.
_ROWS_AT_ONCE = 256

# Number of biases that are read at once, unless a single row has more.
_BIASES_AT_ONCE = 1 << 22

# Number of keys whose scores are held at once, few enough to stay in the processor's cache.
_PIECE_TOKENS = 2048

# Number of keys after which the running sum of values is measured.
_MEASURE_TOKENS = 1024


class TokenBlocks(Protocol):
    """The interface through which the reference reads queries, keys and values."""

    @property
    def shape(self) -> tuple[int, ...]:
        """(batch, heads, tokens, dim)."""

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Fill ``out``, float64, C-contiguous, (len(batch), len(heads), len(tokens), dim)."""


def sample_rows(tokens: int, count: int, seed: int) -> np.ndarray:
    """Return ``count`` different rows of ``tokens``, sorted, int64, always with the first and the last one.

    Errors of masks and partial tiles show at the ends. There are fewer than ``count`` if there are not enough tokens,
    and two if ``count`` is 1. Raises ArgumentError if either argument is below 1.

    >>> sample_rows(10, 10, seed=0)
    array([0, 1, 2, 3, 4, 5, 6, 7, 8, 9])
    """
    for name, value in (("tokens", tokens), ("count", count)):
        if value < 1:
            raise ArgumentError(name, value, "at least 1", "Ask for at least one row of at least one token.")
    inner = max(tokens - 2, 0)
    chosen = np.random.default_rng(seed).choice(inner, min(max(count - 2, 0), inner), replace=False)
    return np.unique(np.concatenate([[0], chosen + 1, [tokens - 1]])).astype(np.int64)


@np.errstate(all="ignore")  # NaN and infinities are part of the contract
def reference_rows(
    q: TokenBlocks,
    k: TokenBlocks,
    v: TokenBlocks,
    rows: np.ndarray,
    *,
    attention: Attention,
    bias: TokenBlocks | None = None,
    masks: Sequence[TokenBlocks] = (),
    only: tuple[Group, Sequence[Range]] | None = None,
    arithmetic: str | None = None,
    block_tokens: int = 4096,
) -> ReferenceRows:
    """Return the softmax attention of ``rows`` of every batch and head, in float64.

    ``q`` is (B, H, Nq, D), ``k`` (B, Hkv, Nk, D), ``v`` (B, Hkv, Nk, Dv), H a multiple of Hkv: query head h uses key
    head ``h // (H // Hkv)``. ``rows`` are token numbers below Nq. ``bias`` (B, H, Nq, Nk) is added to the scores, and
    ``masks`` are the arrays of ``attention.mask``; their axes may also have length 1. ``only`` restricts the result to
    a group of heads, and all rows to some keys.

    NaN and infinities follow the formula: a row that sees a NaN or +inf score is NaN, a visible weight 0 times a value
    inf is NaN, and keys that the mask hides have no effect, whatever they hold. One exception: a row without a visible
    key, or with only -inf scores, is 0 with log-sum-exp -inf.

    ``arithmetic``, "float32" or "float64", requests ``rounding`` for that precision: a score may be off by
    ``SCORE_ERROR`` times the numbers that are rounded on the way to it.

    Raises ArgumentError for invalid shapes or rows.

    >>> from cqsa_arrays.scoring.attention import Attention
    >>> from cqsa_arrays.scoring.scores.score import DotProduct
    >>> from cqsa_arrays.scoring.masking.intervals import Causal
    >>> class Ones:
    ...     shape = (1, 1, 4, 2)
    ...     def read(self, batch, heads, tokens, out): out[:] = 1.0
    >>> found = reference_rows(Ones(), Ones(), Ones(), np.array([3]), attention=Attention(Causal(), DotProduct(0.5)))
    >>> found.out.tolist(), found.lse.round(3).tolist()  # four equal scores of 1: 1 + log(4)
    ([[[[1.0, 1.0]]]], [[[2.386]]])
    """
    _check_shapes(q.shape, k.shape, v.shape)
    rows = _checked_rows(rows, q.shape[2])
    if block_tokens < 1:
        raise ArgumentError("block_tokens", block_tokens, "at least 1 token", "Leave it out for the default.")
    shared, arrays = q.shape[1] // k.shape[1], [*masks, *([] if bias is None else [bias])]
    whole = Group(Range(0, q.shape[0]), Range(0, q.shape[1]), Range(0, k.shape[1]))
    group, keys = only or (whole, [Range(0, k.shape[2])])
    out = np.empty((len(group.batch), len(group.query_heads), len(rows), v.shape[3]))
    lse, keys = np.empty(out.shape[:3]), joined(keys)
    at_once = max(1, min(_ROWS_AT_ONCE, _BIASES_AT_ONCE // max(1, sum(array.shape[3] for array in arrays))) // shared)
    rounding = None if arithmetic is None else Rounding(*(np.empty(lse.shape) for _ in fields(Rounding)))
    together = 1 if attention.mask.by_head or any(mask.shape[1] > 1 for mask in masks) else shared
    batches, parts = range(group.batch.start, group.batch.stop), Range(0, len(rows)).split(at_once)
    for b, heads, part in product(batches, group.query_heads.split(together), parts):
        these, own = rows[part.slice], attention.of(b, heads)
        runs = (intervals_of(own.mask).keys_of(row, k.shape[2]) for row in these.tolist())
        seen = [joined(run & some for run in of_row for some in keys) for of_row in runs]
        shown = [_rows_of_pairs(mask, b, heads, these)[0] != 0 for mask in masks]
        added = None if bias is None else _rows_of_pairs(bias, b, heads, these)
        visible = _VisibleKeys(k, v, b, heads.start // shared, these, seen, own, shown, added)
        target = (b - group.batch.start, heads.within(group.query_heads), part.slice)
        found = visible.results(_read_rows(q, b, heads, these), block_tokens, arithmetic)
        out[target], lse[target] = found.out, found.lse
        if rounding is not None and found.rounding is not None:
            for field in fields(Rounding):
                getattr(rounding, field.name)[target] = getattr(found.rounding, field.name)
    return ReferenceRows(rows, out, lse, rounding, arithmetic)


@dataclass(frozen=True, slots=True, eq=False)
class _Results:
    """Results of R rows of g query heads: out (g, R, Dv), lse (g, R), and rounding if it was requested."""

    out: np.ndarray
    lse: np.ndarray
    rounding: Rounding | None


@dataclass(frozen=True, slots=True)
class _VisibleKeys:
    """The keys and values of one batch entry and key head, and which of them each row sees."""

    k: TokenBlocks
    v: TokenBlocks
    batch: int
    head: int
    rows: np.ndarray
    seen: list[tuple[Range, ...]]
    attention: Attention
    masks: list[np.ndarray]  # of these rows
    bias: np.ndarray | None

    def _scores(self, base: np.ndarray, sizes: np.ndarray, keys: Range, unit: float) -> tuple[np.ndarray, np.ndarray]:
        """Return ``Attention.of_pairs`` with the bias array added."""
        scores, sizes = self.attention.of_pairs(base, sizes, self.rows, np.arange(keys.start, keys.stop), unit)
        if self.bias is None:
            return scores, sizes
        added = part_of(self.bias, slice(None), keys.slice)
        return scores + added, sizes + np.abs(added)

    def results(self, queries: np.ndarray, block_tokens: int, arithmetic: str | None) -> _Results:
        """Return the results of ``queries`` (g, R, D)."""
        largest = np.full(queries.shape[:2], -np.inf)
        repeats = RepeatedKeys()
        for tokens, visible in self._visible_blocks(block_tokens):
            keys = self._read(self.k, tokens)
            found = self.attention.score.of_vectors(queries, keys)
            scores, _ = self._scores(found, np.zeros(1), tokens, 0.0)
            largest = np.maximum(largest, np.where(visible, scores, -np.inf).max(axis=2))
            if arithmetic is not None:
                repeats.add(keys)
        nothing = largest == -np.inf
        weight_sum = np.zeros(queries.shape[:2])
        value_sum = np.zeros((*queries.shape[:2], self.v.shape[3]))
        shift, rounding, size_of = np.where(nothing, 0.0, largest), None, score_sizes(self.attention.score, queries)
        if arithmetic is not None:
            rounding = ScoreRounding(shift, value_sum.shape[2], arithmetic, repeats=repeats.found)
        for tokens, visible in self._visible_blocks(block_tokens):
            keys, values = self._read(self.k, tokens), self._read(self.v, tokens)
            for piece in Range(0, len(tokens)).split(_PIECE_TOKENS):
                part = piece.slice
                found = self.attention.score.of_vectors(queries, keys[part])
                sizes = np.zeros(1) if rounding is None else size_of(keys[part], found)
                these = Range(tokens.start + piece.start, tokens.start + piece.stop)
                scores, sizes = self._scores(found, sizes, these, SCORE_ERROR[arithmetic] if arithmetic else 0.0)
                scores = np.where(visible[:, part], scores, -np.inf)
                weights = np.exp(scores - shift[..., None])
                weight_sum += weights.sum(axis=2)
                for few in Range(0, len(piece)).split(_MEASURE_TOKENS):
                    some = Range(piece.start + few.start, piece.start + few.stop).slice
                    value_sum += _weighted_sum(weights[..., few.slice], values[some], visible[:, some])
                    if rounding is not None:
                        rounding.measure(value_sum)
                if rounding is not None:
                    rounding.add(scores, sizes, weights, keys[part], values[part])
        out = np.where(nothing[..., None], 0.0, value_sum / weight_sum[..., None])
        lse = largest + np.log(weight_sum)
        return _Results(out, lse, None if rounding is None else rounding.result(out, lse, weight_sum))

    def _visible_blocks(self, block_tokens: int) -> Iterator[tuple[Range, np.ndarray]]:
        """Yield the key blocks that any row sees, each with a boolean array (R, tokens) of what each row sees."""
        for part in joined(run for runs in self.seen for run in runs):
            for tokens in part.split(block_tokens):
                visible = np.zeros((len(self.seen), len(tokens)), bool)
                for row, runs in zip(visible, self.seen, strict=True):
                    for run in runs:
                        common = run & tokens
                        row[common.start - tokens.start : common.stop - tokens.start] = True
                if isinstance(mask := self.attention.mask, Condition):
                    for i in np.flatnonzero(visible.any(axis=1)).tolist():
                        token, at = int(self.rows[i]), slice(i, i + 1)
                        arrays = [part_of(array, at, tokens.slice) for array in self.masks]
                        visible[at] &= condition_values(mask.node, Range(token, token + 1), tokens, arrays) != 0
                yield tokens, visible

    def _read(self, source: TokenBlocks, tokens: Range) -> np.ndarray:
        return _read_block(source, self.batch, Range(self.head, self.head + 1), tokens)[0]


def _weighted_sum(weights: np.ndarray, values: np.ndarray, visible: np.ndarray) -> np.ndarray:
    """Return the sum over visible keys, (g, R, Dv), of weights (g, R, n) times values (n, Dv)."""
    if np.isfinite(values).all():
        return weights @ values
    # The weight 0 of a hidden key times its NaN or inf would be NaN: leave hidden keys out row by row.
    return np.stack([weights[:, r, keys] @ values[keys] for r, keys in enumerate(visible)], axis=1)


def _rows_of_pairs(source: TokenBlocks, batch: int, heads: Range, rows: np.ndarray) -> np.ndarray:
    """Return some rows of a bias or mask, (g or 1, R or 1, Nk or 1)."""
    batches, own_heads, own_rows, _ = source.shape
    these = rows if own_rows > 1 else np.zeros(1, np.int64)
    return _read_rows(source, batch if batches > 1 else 0, heads if own_heads > 1 else Range(0, 1), these)


def _read_block(source: TokenBlocks, batch: int, heads: Range, tokens: Range) -> np.ndarray:
    """Return the tokens of one batch entry, (heads, tokens, dim)."""
    block = np.empty((1, len(heads), len(tokens), source.shape[3]))
    source.read(Range(batch, batch + 1), heads, tokens, block)
    return block[0]


def _read_rows(source: TokenBlocks, batch: int, heads: Range, rows: np.ndarray) -> np.ndarray:
    """Return ``rows`` of one batch entry, (heads, rows, dim), with one read for each run of consecutive rows."""
    runs = np.split(rows, np.flatnonzero(np.diff(rows) != 1) + 1)
    blocks = [_read_block(source, batch, heads, Range(int(run[0]), int(run[-1]) + 1)) for run in runs]
    return np.concatenate(blocks, axis=1)


def _checked_rows(rows: np.ndarray, tokens: int) -> np.ndarray:
    rows = np.asarray(rows)
    valid = rows.ndim == 1 and rows.size > 0 and rows.dtype.kind in "iu"
    if not (valid and rows.min() >= 0 and rows.max() < tokens):
        found = f"{rows.dtype} {rows.shape}" + (f" from {rows.min()} to {rows.max()}" if valid else "")
        raise ArgumentError("rows", found, f"at least one integer from 0 to {tokens - 1}", "Use sample_rows.")
    return rows.astype(np.int64)


def _check_shapes(q: tuple[int, ...], k: tuple[int, ...], v: tuple[int, ...]) -> None:
    fits = len(q) == len(k) == len(v) == 4
    fits = fits and (q[0], q[3]) == (k[0], k[3]) and k[:3] == v[:3] and k[1] > 0 and q[1] % k[1] == 0
    if not fits:
        raise ArgumentError(
            "q, k, v",
            f"shapes {q}, {k}, {v}",
            "(B, H, Nq, D), (B, Hkv, Nk, D), (B, Hkv, Nk, Dv) with H a multiple of Hkv",
            "Check the layout of each array.",
        )
