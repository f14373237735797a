"""What a block of keys adds to the values of the reference, and a rough limit on the errors of its scores."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ....scoring.ranges import Range
from ....scoring.scores.score import DotProduct
from .negligible import GAP, Tile, base_range, gains_by_sorting, near_points, near_rows, squared_norms
from .pairs import HeadPairs
from .rounding import ROUNDING, SCORE_ERROR
from .score_limits import Interval, bias_limit, formula_size_limit
from .steps import REPEAT_TOKENS, ROUNDED_OF_DISTANCE, Scores, Steps, has_equal_hashes
from .sums import TileSums, finite_shift, tile_sums

# The limits of a block: its keys, the elements of its keys and values, and its pairs. It has at least REPEAT_TOKENS
# keys, unless these have too many elements.
_BLOCK_TOKENS = 1 << 15
_BLOCK_ELEMENTS = 1 << 20
_BLOCK_PAIRS = 1 << 20
_MAX_BLOCK_ELEMENTS = 1 << 23
# A block of points that is sorted has this many elements.
_SORTED_ELEMENTS = 1 << 20
# Scores that are computed at once. Products of fewer rows are slow.
_TILE_PAIRS = 1 << 18
_TILE_ROWS = 16
# Below this, no square overflows.
_MAX_SQUARE = 1e200
# Smaller scores need no shift.
_MAX_UNSHIFTED = 30.0
# The errors of a formula are followed for each pair if their limit for the whole tile exceeds this.
_MAX_FORMULA_ERROR = 1e-4
# That limit is taken over these shares of the range of the products, or of the largest squared distance.
_PRODUCT_CUTS = np.linspace(0.0, 1.0, 17)
_DISTANCE_CUTS = np.append(0.0, 2.0 ** np.arange(-47, 1))
# The hash of a key mixes its first coordinates by these factors.
_HASH_FACTORS = np.exp(np.arange(8) / 4)


class NeedsBounds(Exception):
    """Only the error bounds can tell whether these rows are determined."""


class Block(NamedTuple):
    """Ascending keys, the indices of the ``rows`` that see any, and the number of ``pairs`` in their intervals."""

    tokens: np.ndarray
    rows: np.ndarray
    pairs: int


class _Keys(NamedTuple):
    """Finite keys at some ``places`` of a block, with their values, the squared norms of these, and their bias."""

    places: np.ndarray
    tokens: np.ndarray
    keys: np.ndarray
    values: np.ndarray
    squares: np.ndarray
    bias: np.ndarray | None  # (g or 1, 1, n); None also if the array differs between queries

    def take(self, indices: np.ndarray) -> _Keys:
        bias = None if self.bias is None else self.bias.take(indices, axis=2)
        arrays = self.places, self.tokens, self.keys, self.values, self.squares
        return _Keys(*(array.take(indices, axis=0) for array in arrays), bias)  # type: ignore[call-arg]


class TileValues(NamedTuple):
    """What a tile adds to its ``rows``. With the weights w, ``squares`` are the sums of w^2 v, w^2 and w^2 |v|^2.

    ``moments`` are the sums of w |v|^2. For the keys within ``GAP`` of the shift, ``score_sizes`` bound the size of the
    score plus its magnitude.
    """

    rows: np.ndarray
    sums: TileSums
    squares: np.ndarray
    moments: np.ndarray
    score_sizes: np.ndarray


class BlockValues(NamedTuple):
    """The ``tiles`` of a block, the largest squared norm of its values, and whether its keys ``may_repeat``."""

    tiles: list[TileValues]
    largest_square: float
    may_repeat: bool


class KeyBlocks:
    """The blocks of ``pairs``, without the keys whose scores are known to lie below the ``cutoffs`` (g, R).

    Any thread may ``compute`` a block.
    """

    def __init__(self, pairs: HeadPairs, cutoffs: np.ndarray) -> None:
        self.pairs = pairs
        self.cutoffs = cutoffs
        self.sorts_points = gains_by_sorting(pairs, cutoffs)
        self.block_tokens = self._block_tokens()
        self._leaves_out_keys = bool((cutoffs > -np.inf).any())
        self._unit = SCORE_ERROR[pairs.arithmetic]
        # Rows with few keys are determined even if these repeat, so they need no search.
        self._may_repeat = self.sorts_points or not pairs.value_dim or pairs.seen.longest_run <= REPEAT_TOKENS
        self._first_hashes = np.zeros(0)

    def _block_tokens(self) -> int:
        heads, rows, dim = self.pairs.queries.shape
        dims = dim + self.pairs.value_dim
        if self.sorts_points:
            tokens = _SORTED_ELEMENTS // (dims + 2)  # each key also has a number and a place in the order
        else:
            tokens = min(_BLOCK_TOKENS, _BLOCK_ELEMENTS // dims, _BLOCK_PAIRS // (heads * rows))
            tokens = min(tokens, _TILE_PAIRS // min(heads * rows, _TILE_ROWS))
        return max(1, min(max(1, tokens // REPEAT_TOKENS) * REPEAT_TOKENS, _MAX_BLOCK_ELEMENTS // dims))

    @property
    def block_bytes(self) -> int:
        """The memory for the keys and values of a block, for a copy of them, and for the temporaries of a tile."""
        heads, _, dim = self.pairs.queries.shape
        tile_pairs = max(_TILE_PAIRS, heads * self.block_tokens)
        return 8 * (2 * self.block_tokens * (dim + self.pairs.value_dim + 3) + 6 * tile_pairs)

    def __iter__(self) -> Iterator[Block]:
        """Yield the blocks that any row sees."""
        for number, block in enumerate(self.pairs.seen.blocks(self.block_tokens)):
            tokens = block[0]
            if number == 0 and not self._may_repeat:
                self._first_hashes = _hashes(self.pairs.read("k", tokens[:REPEAT_TOKENS]))
            yield Block(*block)

    def compute(self, block: Block, steps: Steps) -> BlockValues:
        """Return what ``block`` adds. Raises NeedsBounds."""
        pairs = self.pairs
        tokens = block.tokens
        keys = pairs.read("k", tokens)
        values = pairs.read("v", tokens) if pairs.value_dim else np.empty((len(tokens), 0))
        may_repeat = self._may_repeat or self._has_repeats(tokens, keys)
        if may_repeat:
            self._may_repeat = True  # later blocks need no search
        shown, is_condition_applied = self._shown_keys(block, keys, values)
        if not len(shown.tokens):
            return BlockValues([], 0.0, may_repeat)
        largest_square = float(shown.squares.max())
        base = base_range(pairs, block.rows, shown.keys)
        is_missing = np.isnan(pairs.queries[:, block.rows]).any(axis=2, keepdims=True)  # NaN, whatever the keys
        if not (largest_square < _MAX_SQUARE and ((base.high < _MAX_SQUARE) | is_missing).all()):  # also for NaN
            raise NeedsBounds
        is_whole = block.pairs == len(block.rows) * len(tokens)
        largest_base = np.zeros(self.cutoffs.shape)
        largest_base[:, block.rows] = base.high[..., 0]
        tiles = []
        for rows, indices in self._tiles(block.rows, shown, base):
            near = shown if indices is None else shown.take(indices)
            visible = None
            if not is_condition_applied:
                visible = pairs.visible(rows, near.tokens)
            elif not is_whole:
                visible = pairs.in_intervals(rows, near.tokens)
            tiles.append(self._tile_values(rows, near, visible, largest_base[:, rows], steps))
        if not self.sorts_points and len(tiles) > 1:
            tiles = [_stacked(tiles)]
        return BlockValues(tiles, largest_square, may_repeat)

    def _has_repeats(self, tokens: np.ndarray, keys: np.ndarray) -> bool:
        """Return True at least where the search of ``sweeps.py`` does."""
        hashes = _hashes(keys)
        if tokens[0] == self.pairs.seen.runs[0].start:
            hashes = hashes[REPEAT_TOKENS:]
        return has_equal_hashes(hashes, self._first_hashes)

    def _shown_keys(self, block: Block, keys: np.ndarray, values: np.ndarray) -> tuple[_Keys, bool]:
        """Return the keys that no mask or bias of the keys hides, and whether that is all that a condition hides."""
        pairs = self.pairs
        tokens = block.tokens
        is_shown = np.ones(len(tokens), bool)
        is_condition_applied = True
        if pairs.has_condition:
            selected = np.atleast_2d(pairs.meets_condition(block.rows[:2], tokens))
            is_condition_applied = len(selected) == 1  # it does not depend on the query, or there is only one
            if is_condition_applied:
                is_shown &= selected[0]
        bias = None if pairs.has_pair_bias else pairs.bias_at(block.rows[:1], tokens)
        if bias is not None:
            bias = np.broadcast_to(bias, (len(bias), 1, len(tokens)))
            is_shown &= (bias != -np.inf).any(axis=(0, 1))
        every = _Keys(np.arange(len(tokens)), tokens, keys, values, squared_norms(values), bias)
        return every if is_shown.all() else every.take(np.flatnonzero(is_shown)), is_condition_applied

    def _tiles(self, rows: np.ndarray, shown: _Keys, base: Interval) -> Iterator[Tile]:
        """Yield tiles with all pairs of the ``rows`` that may reach their cutoffs."""
        if self._leaves_out_keys:
            tokens = Range(int(shown.tokens[0]), int(shown.tokens[-1]) + 1)
            cutoffs = self.cutoffs[:, rows]
            if shown.bias is not None:
                cutoffs = cutoffs - shown.bias.max(axis=2)
            if self.sorts_points:
                yield from near_points(self.pairs, rows, tokens, shown.keys, cutoffs)
                return
            rows = near_rows(self.pairs, rows, tokens, base, cutoffs)
        rows_at_once = max(1, _TILE_PAIRS // (len(self.pairs.heads) * len(shown.tokens)))
        for part in Range(0, len(rows)).split(rows_at_once):
            yield Tile(rows[part.slice], None)

    def _tile_values(
        self, rows: np.ndarray, near: _Keys, visible: np.ndarray | None, largest_base: np.ndarray, steps: Steps
    ) -> TileValues:
        """Return what the ``near`` keys add to some ``rows``, none of whose bases exceeds ``largest_base`` (g, R)."""
        pairs = self.pairs
        score = pairs.attention.score
        bias = pairs.bias_at(rows, near.tokens) if pairs.has_pair_bias else near.bias
        base = steps.base(score, pairs.queries[:, rows], near.keys)
        sizes = np.zeros(1)
        unit = 0.0
        formula_sizes = None if score.formula is None else self._formula_limits(rows, near, base, largest_base)
        if score.formula is not None and formula_sizes is None:
            sizes = self._base_sizes(base, largest_base)
            unit = self._unit
        scored = pairs.scores(rows, near.tokens, base, visible=visible, bias=bias, sizes=sizes, unit=unit).hidden()
        exponents = np.require(scored.scores, np.float64, ["C", "W"])
        is_unbiased = bias is None and pairs.attention.bias is None
        is_product = isinstance(score, DotProduct) and score.formula is None and is_unbiased
        is_moderate = is_product and scored.visible is None and largest_base.max() < _MAX_UNSHIFTED
        shift = np.zeros(largest_base.shape) if is_moderate else exponents.max(axis=2)

        if is_product:
            score_sizes = self._product_sizes(largest_base) + 2 * largest_base
        elif unit:
            score_sizes = self._sizes_of_pairs(scored, shift)
        elif formula_sizes is not None and is_unbiased:
            score_sizes = formula_sizes
        else:
            score_sizes = self._sizes_of_sums(rows, near.tokens, shift, largest_base, bias, formula_sizes)

        if not is_moderate:
            exponents -= finite_shift(shift)[..., None]
            # Exponentials that underflow are slow. The weights that this raises are as negligible as those left out.
            exponents.clip(-2 * GAP, np.inf, out=exponents)
        weights = np.exp(exponents, out=exponents)
        sums = tile_sums(shift, weights, near.values, near.places, pairs.arithmetic)
        squares, moments = _squares_and_moments(weights, near)
        return TileValues(rows, sums, squares, moments, score_sizes)

    def _formula_limits(
        self, rows: np.ndarray, near: _Keys, base: np.ndarray, largest_base: np.ndarray
    ) -> np.ndarray | None:
        """Return ``score_sizes`` of the formula without the biases, or None if no small limit holds for the tile."""
        pairs = self.pairs
        score = pairs.attention.score
        high = base.max(axis=2, keepdims=True)
        if isinstance(score, DotProduct):
            cuts = base.min(axis=2, keepdims=True) * (1 - _PRODUCT_CUTS) + high * _PRODUCT_CUTS
        else:
            cuts = high * _DISTANCE_CUTS
        pieces = Interval(cuts[..., :-1], cuts[..., 1:])
        keys = Range(int(near.tokens[0]), int(near.tokens[-1]) + 1)
        sizes = self._base_sizes(pieces.high, largest_base)
        limits = formula_size_limit(score, pairs.heads, pairs.seen.rows[rows], keys, pieces, sizes, self._unit)
        return limits if (self._unit * limits <= _MAX_FORMULA_ERROR).all() else None

    def _base_sizes(self, base: np.ndarray, largest_base: np.ndarray) -> np.ndarray:
        """Return a limit on ``Steps.sizes`` for a formula. It broadcasts to the ``base`` (g, R, n)."""
        if isinstance(self.pairs.attention.score, DotProduct):
            return self._product_sizes(largest_base)[..., None]
        return ROUNDED_OF_DISTANCE * base

    def _product_sizes(self, largest_base: np.ndarray) -> np.ndarray:
        """Return a limit on ``Steps.sizes`` of products: no partial sum exceeds the product of the norms."""
        return (1 + ROUNDING * math.sqrt(self.pairs.queries.shape[2])) * largest_base

    def _sizes_of_sums(
        self, rows: np.ndarray, tokens: np.ndarray, shift: np.ndarray, largest_base: np.ndarray,
        bias: np.ndarray | None, formula_sizes: np.ndarray | None,
    ) -> np.ndarray:  # fmt: skip
        """Return ``score_sizes`` of a score with biases, or of distances.

        The magnitudes of the terms of a sum add up to at most that of the sum, plus twice its positive terms.
        """
        pairs = self.pairs
        keys = Range(int(tokens[0]), int(tokens[-1]) + 1)
        positive = np.maximum(bias_limit(pairs.attention.bias, pairs.heads, pairs.seen.rows[rows], keys), 0.0)
        if bias is not None:
            positive += np.maximum(bias.max(axis=2), 0.0)
        magnitude = np.abs(finite_shift(shift)) + GAP
        if formula_sizes is not None:
            return 2 * (formula_sizes + magnitude + positive)
        if isinstance(pairs.attention.score, DotProduct):
            return self._product_sizes(largest_base) + 2 * (magnitude + positive + largest_base)
        return 4 * (magnitude + 2 * positive) + magnitude  # the size of a distance score is four times its magnitude

    def _sizes_of_pairs(self, scored: Scores, shift: np.ndarray) -> np.ndarray:
        """Return ``score_sizes`` of a formula, also over the keys that their errors may raise into the gap."""
        sizes = np.abs(scored.scores)
        sizes += scored.sizes
        is_negligible = scored.scores + self._unit * sizes < shift[..., None] - GAP
        is_negligible |= scored.scores == -np.inf
        return sizes.max(axis=2, where=~is_negligible, initial=0.0)


def _squares_and_moments(weights: np.ndarray, keys: _Keys) -> tuple[np.ndarray, np.ndarray]:
    """Return these fields of ``TileValues``. This overwrites the ``weights`` (g, R, n)."""
    shape = weights.shape[:2]
    matrix = weights.reshape(-1, weights.shape[2])
    squares = np.zeros((len(matrix), keys.values.shape[1] + 2))
    moments = np.zeros(len(matrix))
    if keys.values.size:
        moments = matrix @ keys.squares
        np.square(matrix, out=matrix)
        squares[:, :-2] = matrix @ keys.values
        squares[:, -2] = matrix.sum(axis=1)
        squares[:, -1] = matrix @ keys.squares
    return squares.reshape(*shape, -1), moments.reshape(shape)


def _stacked(tiles: list[TileValues]) -> TileValues:
    """Return one tile for several that have the same keys and different rows."""
    rows, sums, *others = zip(*tiles, strict=True)
    shift, weights, running = zip(*sums, strict=True)
    stacked = TileSums(np.hstack(shift), np.hstack(weights), np.concatenate(running, axis=2))
    return TileValues(np.concatenate(rows), stacked, *map(np.hstack, others))


def _hashes(keys: np.ndarray) -> np.ndarray:
    """Return a number for each of (n, D) keys, the same for equal keys."""
    first = keys[:, : len(_HASH_FACTORS)]
    return np.einsum("nd,d->n", first, _HASH_FACTORS[: first.shape[1]])  # BLAS may round equal rows differently
