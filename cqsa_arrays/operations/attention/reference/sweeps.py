"""The two sweeps of the reference over the keys of one head.

The caller's thread adds up the sums of the blocks in order, so results do not depend on the number of threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import NamedTuple

import numpy as np

from ....scoring.attention import Attention
from ....scoring.definitions import in_intervals, meets_condition, scores_of
from ....scoring.masking.condition import Condition
from ....scoring.ranges import Range
from ....storage.sources.pair_arrays import PairArray
from ....system.blas import single_threaded_blas_here
from ....system.maps import keep_freed_heap
from ....system.ordered import in_order
from ...exact import VisibleKeys, finite
from ...float_limits import FloatLimits, score_overflows
from .block_sums import REPEAT_TOKENS, BlockSums, Scores
from .infinities import Infinities
from .range_errors import RangeErrors
from .rounding import SCORE_ERROR, ScoreRounding

# Pairs for which a condition is evaluated at once, in 64-bit integers.
_CONDITION_PAIRS = 1 << 16
# The temporary arrays of a block, for each of its scores or each element of its keys.
_TEMPORARY_BYTES = 64
# Rows that see few keys spend their time on short reads. Up to this many elements are kept for the second sweep.
_MAX_KEPT_ELEMENTS = 1 << 22


class _Sums(NamedTuple):
    """What one block adds to the ``rows`` with these indices. ``infinities`` is None if its values are finite."""

    rows: np.ndarray
    weight_sums: np.ndarray
    value_sums: np.ndarray
    rounding: ScoreRounding
    infinities: Infinities | None
    range_errors: RangeErrors


class HeadResults(NamedTuple):
    """The output (g, R, Dv), the log-sum-exp (g, R), the fields of ``Rounding`` (4, g, R), and any infinities.

    The output and its bounds leave out weightless keys; see ``infinities.py``.
    """

    out: np.ndarray
    lse: np.ndarray
    rounding: np.ndarray
    infinities: Infinities
    range_errors: RangeErrors


class KeyBlock(NamedTuple):
    """Keys, and the indices of the ``rows`` that see any. ``visible`` is (rows, tokens), or None if they see all."""

    number: int  # the same in both sweeps
    tokens: np.ndarray  # ascending
    rows: np.ndarray
    visible: np.ndarray | None


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class HeadReference:
    """The attention of ``queries`` (g, R, D) of g ``heads``, which see the same keys.

    ``read("k", tokens)`` returns their keys, and ``read("v", tokens)`` their values. ``advance`` is called with each
    fraction of the work that has been done; the fractions add up to 1.
    """

    queries: np.ndarray
    batch: int
    heads: Range
    read: Callable[[str, np.ndarray], np.ndarray]
    value_dim: int
    seen: VisibleKeys
    attention: Attention
    masks: Sequence[PairArray]
    bias: PairArray | None
    arithmetic: str
    limits: FloatLimits
    steps: BlockSums
    block_tokens: int
    threads: int
    advance: Callable[[float], None]

    def results(self) -> HeadResults:
        """Return the results, with the errors that a kernel may have."""
        block_keys = min(self.block_tokens, int(self.seen.key_counts.max()))
        keep_freed_heap(_TEMPORARY_BYTES * block_keys * max(self.steps.rows_at_once, self.queries.shape[2]))
        kept_keys: dict[int, np.ndarray] = {}  # by the number of their block
        largest, repeats = self._first_sweep(kept_keys)
        shift = np.where(largest == -np.inf, 0.0, largest)  # -inf minus -inf would be NaN
        weight_sum = np.zeros(shift.shape)
        value_sum = np.zeros((*shift.shape, self.value_dim))
        rounding = ScoreRounding(shift, self.value_dim, self.arithmetic, repeats=repeats)
        infinities = Infinities.none(value_sum.shape)
        range_errors = RangeErrors.none(value_sum.shape)

        @np.errstate(all="ignore")
        @single_threaded_blas_here()
        def compute(block: KeyBlock) -> list[_Sums]:
            keys = kept_keys.pop(block.number) if block.number in kept_keys else self.read("k", block.tokens)
            return self._block_sums(block, keys, shift, repeats)

        def take(_block: KeyBlock, block_sums: list[_Sums]) -> None:
            for sums in block_sums:
                rows = sums.rows
                # The first axis counts ranges of keys. The error bound needs the running sum after each.
                running = sums.value_sums
                for earlier, later in pairwise(running):  # cumsum is slow along the first axis
                    later[...] += earlier
                running += value_sum[:, rows]
                value_sum[:, rows] = running[-1]
                weight_sum[:, rows] += sums.weight_sums
                rounding.merge(sums.rounding, rows, running)
                range_errors.merge(sums.range_errors, np.s_[:, rows])
                if sums.infinities is not None:
                    infinities.merge(sums.infinities, np.s_[:, rows])

        in_order(self._blocks(first_sweep=False), compute, take, self.threads)
        out = np.where(weight_sum[..., None] == 0, 0.0, value_sum / weight_sum[..., None])
        lse = largest + np.log(weight_sum)
        errors = rounding.result(out, lse, weight_sum)
        for sums in (infinities.sums, infinities.weightless):
            sums[~np.isfinite(lse)] = 0.0  # such rows are NaN or 0, whatever their values
        range_errors.normalize(weight_sum)
        # If finite values add up to more than float64 holds, this reference knows nothing.
        has_overflowed = np.isfinite(lse)[..., None] & ~np.isfinite(out) & (infinities.sums == 0)
        range_errors.is_unbounded[has_overflowed.any(axis=2)] = True
        # The weights of the infinite values are normalized, too.
        return HeadResults(out, lse, errors, infinities.scaled(-np.log(weight_sum)), range_errors)

    def _block_sums(self, block: KeyBlock, keys: np.ndarray, shift: np.ndarray, repeats: bool) -> list[_Sums]:
        """Return what one block adds in the second sweep, where the weights are ``exp(score - shift)``."""
        values = self.read("v", block.tokens)
        buckets = np.empty(0, np.int64)
        if repeats:  # the top five bits of a key's hash choose its group and its sign
            buckets = (self.steps.hashes(keys) >> np.uint64(59)).astype(np.int64)
        largest_value = self.steps.largest(values)
        are_finite = np.isfinite(largest_value)
        finite_values = values if are_finite else finite(values)
        largest_finite = largest_value if are_finite else float(np.abs(finite_values).max())
        score_error = SCORE_ERROR[self.arithmetic]
        sums = []
        for rows, pairs in self._scores(block, keys, score_error):
            # Hidden pairs have the score -inf too, so this hides them and the weightless ones.
            summed = pairs if are_finite else pairs._replace(visible=pairs.scores != -np.inf)
            weights, weight_sums, value_sums = self.steps.sums(summed, shift[:, rows], values)
            rounding = ScoreRounding(shift[:, rows], self.value_dim, self.arithmetic, repeats=repeats)
            self.steps.add_rounding(rounding, pairs, weights, buckets, values, largest_value)
            infinities = None
            if not are_finite:
                infinities = Infinities.of_block(pairs, shift[:, rows], values, score_error)
            range_errors = RangeErrors.of_block(
                pairs, shift[:, rows], weights, finite_values, largest_finite, self.limits, score_error
            )
            sums.append(_Sums(rows, weight_sums, value_sums, rounding, infinities, range_errors))
        return sums

    def _first_sweep(self, kept_keys: dict[int, np.ndarray]) -> tuple[np.ndarray, bool]:
        """Return each row's largest score, and whether any key equals a nearby key or one of the first keys.

        Equal keys have equal rounding errors, which do not average out. If the rows see few keys, this adds them all
        to ``kept_keys``.
        """
        keeps_keys = self.seen.pairs * self.queries.shape[2] <= _MAX_KEPT_ELEMENTS
        largest = np.full(self.queries.shape[:2], -np.inf)
        repeats = False
        first_hashes: np.ndarray | None = None

        @np.errstate(all="ignore")
        def compute(block: KeyBlock) -> np.ndarray:
            nonlocal repeats, first_hashes
            keys = self.read("k", block.tokens)
            if keeps_keys:
                kept_keys[block.number] = keys.copy()  # the next read reuses the buffer
            if not repeats:
                hashes = self.steps.hashes(keys)
                if first_hashes is None:
                    first_hashes, hashes = hashes[:REPEAT_TOKENS], hashes[REPEAT_TOKENS:]
                if self.steps.has_repeats(hashes, first_hashes):
                    repeats = True
            return np.hstack([pairs.scores.max(axis=2) for _, pairs in self._scores(block, keys, 0.0)])

        def take(block: KeyBlock, maxima: np.ndarray) -> None:
            largest[:, block.rows] = np.maximum(largest[:, block.rows], maxima)

        blocks = self._blocks(first_sweep=True)
        in_order(islice(blocks, 1), compute, take, 1)  # run the first block alone, because later blocks need its hashes
        in_order(blocks, compute, take, self.threads)
        return largest, repeats

    def _blocks(self, *, first_sweep: bool) -> Iterator[KeyBlock]:
        """Yield the blocks that any row sees, and count the progress. The first sweep takes a quarter of the time."""
        for number, (tokens, rows, pairs) in enumerate(self.seen.blocks(self.block_tokens)):
            if pairs == len(rows) * len(tokens) and not isinstance(self.attention.mask, Condition):
                yield KeyBlock(number, tokens, rows, None)
            else:
                visible = self._visible(rows, tokens)
                sees_keys = visible.any(axis=1)
                if sees_keys.any():
                    yield KeyBlock(number, tokens, rows[sees_keys], visible[sees_keys])
            self.advance((0.25 if first_sweep else 0.75) * pairs / self.seen.pairs)

    def _visible(self, rows: np.ndarray, keys: np.ndarray) -> np.ndarray:
        mask = self.attention.mask
        visible = in_intervals(self.seen.intervals[..., rows], keys)
        if isinstance(mask, Condition):
            for part in Range(0, len(rows)).split(max(1, _CONDITION_PAIRS // len(keys))):
                queries = self.seen.rows[rows[part.slice]]
                arrays = [array.read(self.batch, self.heads, queries, keys)[0] for array in self.masks]
                visible[part.slice] &= meets_condition(mask, self.batch, self.heads.start, queries, keys, arrays)
        return visible

    def _scores(self, block: KeyBlock, keys: np.ndarray, unit: float) -> Iterator[tuple[np.ndarray, Scores]]:
        """Yield the indices of a few rows at a time, and their scores.

        Rounding may move a score by ``unit`` times its size. If ``unit`` is 0, sizes are not computed.
        """
        score = self.attention.score
        tokens = block.tokens
        for part in Range(0, len(block.rows)).split(max(1, self.steps.rows_at_once // len(self.queries))):
            rows = block.rows[part.slice]
            queries = self.queries[:, rows]
            base = self.steps.base(score, queries, keys)  # products or squared distances
            sizes = self.steps.sizes(score, queries, keys, base) if unit else np.zeros(1)
            scores, sizes = scores_of(self.attention, self.heads, base, sizes, self.seen.rows[rows], tokens, unit)
            if unit and not score.is_product:
                is_infinite = np.isinf(base)
                if is_infinite.any():  # a cap turns an infinite base into a finite score, without rounding
                    sizes = np.where(is_infinite, 0.0, sizes)
            visible = None if block.visible is None or block.visible[part.slice].all() else block.visible[part.slice]
            if self.bias is not None:
                bias = self.bias.read(self.batch, self.heads, self.seen.rows[rows], tokens)
                scores = scores + bias
                sizes = sizes + np.abs(bias)
                shown = bias != -np.inf
                if not shown.all():
                    visible = shown if visible is None else visible & shown
            overflows = None
            if unit:
                heads = np.arange(self.heads.start, self.heads.stop)[:, None, None]
                indices = {"query": self.seen.rows[rows, None], "key": tokens, "head": score.first_head + heads}
                overflows = score_overflows(
                    score, queries, keys, base, scores, indices, self.limits, self.steps.largest
                )
            if visible is not None:
                scores = np.where(visible, scores, -np.inf)
            yield rows, Scores(scores, sizes, visible, overflows)
