"""Two sweeps over the keys of one head that find the rows of the reference with all their error bounds.

The first finds each row's largest score. The second computes the sums of ``sums.py``, and the bounds from the same
weights. It leaves out no key, because a kernel may flush a tiny weight, or round it to a large one.
The caller's thread adds up the sums of the blocks in order, so results do not depend on the number of threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

import numpy as np

from ....scoring.ranges import Range
from ....scoring.scores.score import DotProduct
from ....system.blas import single_threaded_blas_here
from ....system.maps import keep_freed_heap
from ....system.ordered import in_order
from ...exact import finite
from ...float_limits import FloatLimits, score_overflows
from .infinities import Infinities
from .pairs import HeadPairs
from .range_errors import RangeErrors
from .rounding import SCORE_ERROR, ScoreRounding
from .steps import REPEAT_TOKENS, Scores, Steps
from .sums import RowSums, TileSums, exponentials, finite_shift, tile_sums

# The temporary arrays of a block, for each of its scores or each element of its keys.
_TEMPORARY_BYTES = 64
# Rows that see few keys spend their time on short reads. Up to this many elements are kept for the second sweep.
_MAX_KEPT_ELEMENTS = 1 << 22
# Beyond this, the last bits of a product change its weight.
_MAX_BLAS_PRODUCT = 1e13


class _Sums(NamedTuple):
    """What one block adds to the ``rows`` with these indices. ``infinities`` is None if its values are finite."""

    rows: np.ndarray
    tile: TileSums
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
    """The attention of some ``pairs``.

    ``advance`` is called with each fraction of the work that has been done; the fractions add up to 1.
    """

    pairs: HeadPairs
    limits: FloatLimits
    steps: Steps
    block_tokens: int
    threads: int
    advance: Callable[[float], None]

    def results(self) -> HeadResults:
        """Return the results, with the errors that a kernel may have."""
        block_keys = min(self.block_tokens, int(self.pairs.seen.key_counts.max()))
        keep_freed_heap(_TEMPORARY_BYTES * block_keys * max(self.steps.rows_at_once, self.pairs.queries.shape[2]))
        kept_keys: dict[int, np.ndarray] = {}  # by the number of their block
        largest, repeats = self._first_sweep(kept_keys)
        shift = finite_shift(largest)
        totals = RowSums(shift.shape, self.pairs.value_dim)
        rounding = ScoreRounding(shift, self.pairs.value_dim, self.pairs.arithmetic, repeats=repeats)
        infinities = Infinities.none(totals.out.shape)
        range_errors = RangeErrors.none(totals.out.shape)

        @np.errstate(all="ignore")
        @single_threaded_blas_here()
        def compute(block: KeyBlock) -> list[_Sums]:
            keys = kept_keys.pop(block.number) if block.number in kept_keys else self.pairs.read("k", block.tokens)
            return self._block_sums(block, keys, shift, repeats)

        def take(_block: KeyBlock, block_sums: list[_Sums]) -> None:
            for sums in block_sums:
                rows = sums.rows
                totals.add(rows, sums.tile)
                rounding.merge(sums.rounding, rows)
                range_errors.merge(sums.range_errors, np.s_[:, rows])
                if sums.infinities is not None:
                    infinities.merge(sums.infinities, np.s_[:, rows])

        in_order(self._blocks(first_sweep=False), compute, take, self.threads)
        out = totals.out
        lse = totals.lse
        weight_sum = totals.weights
        errors = rounding.result(out, lse, weight_sum, totals.peaks)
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
        values = self.pairs.read("v", block.tokens)
        buckets = np.empty(0, np.int64)
        if repeats:  # the top five bits of a key's hash choose its group and its sign
            buckets = (self.steps.hashes(keys) >> np.uint64(59)).astype(np.int64)
        largest_value = self.steps.largest(values)
        are_finite = np.isfinite(largest_value)
        finite_values = values if are_finite else finite(values)
        largest_finite = largest_value if are_finite else float(np.abs(finite_values).max())
        score_error = SCORE_ERROR[self.pairs.arithmetic]
        places = np.arange(len(values))
        sums = []
        for rows, scored in self._scores(block, keys, score_error):
            # Hidden pairs have the score -inf too, so this hides them and the weightless ones.
            counted = None if are_finite else scored.scores != -np.inf
            weights = exponentials(np.subtract(scored.scores, shift[:, rows, None], order="C"))
            tile = tile_sums(shift[:, rows], weights, values, places, self.pairs.arithmetic, counted)
            rounding = ScoreRounding(shift[:, rows], self.pairs.value_dim, self.pairs.arithmetic, repeats=repeats)
            self.steps.add_rounding(rounding, scored, weights, buckets, values, largest_value)
            infinities = None
            if not are_finite:
                infinities = Infinities.of_block(scored, shift[:, rows], values, score_error)
            range_errors = RangeErrors.of_block(
                scored, shift[:, rows], weights, finite_values, largest_finite, self.limits, score_error
            )
            sums.append(_Sums(rows, tile, rounding, infinities, range_errors))
        return sums

    def _first_sweep(self, kept_keys: dict[int, np.ndarray]) -> tuple[np.ndarray, bool]:
        """Return each row's largest score, and whether any key equals a nearby key or one of the first keys.

        Equal keys have equal rounding errors, which do not average out. If the rows see few keys, this adds them all
        to ``kept_keys``.
        """
        keeps_keys = self.pairs.seen.pairs * self.pairs.queries.shape[2] <= _MAX_KEPT_ELEMENTS
        largest = np.full(self.pairs.queries.shape[:2], -np.inf)
        repeats = False
        first_hashes: np.ndarray | None = None

        @np.errstate(all="ignore")
        def compute(block: KeyBlock) -> np.ndarray:
            nonlocal repeats, first_hashes
            keys = self.pairs.read("k", block.tokens)
            if keeps_keys:
                kept_keys[block.number] = keys.copy()  # the next read reuses the buffer
            if not repeats:
                hashes = self.steps.hashes(keys)
                if first_hashes is None:
                    first_hashes, hashes = hashes[:REPEAT_TOKENS], hashes[REPEAT_TOKENS:]
                if self.steps.has_repeats(hashes, first_hashes):
                    repeats = True
            return np.hstack([scored.scores.max(axis=2) for _, scored in self._scores(block, keys, 0.0)])

        def take(block: KeyBlock, maxima: np.ndarray) -> None:
            largest[:, block.rows] = np.maximum(largest[:, block.rows], maxima)

        blocks = self._blocks(first_sweep=True)
        in_order(islice(blocks, 1), compute, take, 1)  # run the first block alone, because later blocks need its hashes
        in_order(blocks, compute, take, self.threads)
        return largest, repeats

    def _blocks(self, *, first_sweep: bool) -> Iterator[KeyBlock]:
        """Yield the blocks that any row sees, and count the progress. The first sweep takes a quarter of the time."""
        for number, (tokens, rows, pairs) in enumerate(self.pairs.seen.blocks(self.block_tokens)):
            if pairs == len(rows) * len(tokens) and not self.pairs.has_condition:
                yield KeyBlock(number, tokens, rows, None)
            else:
                visible = self.pairs.visible(rows, tokens)
                sees_keys = visible.any(axis=1)
                if sees_keys.any():
                    yield KeyBlock(number, tokens, rows[sees_keys], visible[sees_keys])
            self.advance((0.25 if first_sweep else 0.75) * pairs / self.pairs.seen.pairs)

    def _scores(self, block: KeyBlock, keys: np.ndarray, unit: float) -> Iterator[tuple[np.ndarray, Scores]]:
        """Yield the indices of a few rows at a time, and their scores.

        Rounding may move a score by ``unit`` times its size. If ``unit`` is 0, sizes are not computed.
        """
        score = self.pairs.attention.score
        tokens = block.tokens
        for part in Range(0, len(block.rows)).split(max(1, self.steps.rows_at_once // len(self.pairs.queries))):
            rows = block.rows[part.slice]
            queries = self.pairs.queries[:, rows]
            base = self.steps.base(score, queries, keys)  # products or squared distances
            if isinstance(score, DotProduct) and not self.steps.largest(base) < _MAX_BLAS_PRODUCT:
                base = _huge_products(score.scale * queries, keys)
            sizes = self.steps.sizes(score, queries, keys, base) if unit else np.zeros(1)
            visible = None if block.visible is None else block.visible[part.slice]
            bias = self.pairs.bias_at(rows, tokens)
            scored = self.pairs.scores(rows, tokens, base, visible=visible, bias=bias, sizes=sizes, unit=unit)
            if unit:
                heads = np.arange(self.pairs.heads.start, self.pairs.heads.stop)[:, None, None]
                indices = {"query": self.pairs.seen.rows[rows, None], "key": tokens, "head": score.first_head + heads}
                overflows = score_overflows(
                    score, queries, keys, base, scored.scores, indices, self.limits, self.steps.largest
                )
                scored = scored._replace(overflows=overflows)
            yield rows, scored.hidden()


def _huge_products(queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
    """Return the products (g, R, n) without BLAS, whose last bits may differ between the sweeps.

    A product of finite vectors that leaves float64 is the first infinity of its running sum, as in a kernel.
    """
    products = np.einsum("grd,nd->grn", queries, keys)
    has_overflowed = ~np.isfinite(products) & np.isfinite(queries).all(axis=2)[..., None]
    has_overflowed &= np.isfinite(keys).all(axis=1)
    if not has_overflowed.any():
        return products
    sums = np.zeros(products.shape)
    for d in range(keys.shape[1]):
        np.add(sums, queries[..., d, None] * keys[:, d], out=sums, where=np.isfinite(sums))
    return np.where(has_overflowed, sums, products)
