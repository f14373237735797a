"""Estimates from a few points of a head whether a search would find many distant pairs."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ..scoring.expressions.formula import SQUARE, evaluate
from ..scoring.expressions.tree import variables_of
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..storage import HostSource
from ..system.arithmetic import ceil_div
from .bounds.decay import DistanceRounding, decay_of
from .first_pass import SAMPLE_POINTS
from .inputs.file_arrays import Vector
from .inputs.mask_pieces import each_advancing
from .inputs.reading import MIN_SLICE_BYTES, Head, Resources, Side, identity, key_head_of, read_block
from .inputs.visibility import Visibility
from .segments.token_segments import Segments
from .sort.spatial_order import CELL
from .sort.tiers import MAX_DIM

# This many queries are compared with all keys. They are few, because a call pays for them even if it stays dense.
SCANNED_QUERIES = 8
# A cautious estimate from the sample alone counts only the keys beyond this many times the reach: the boxes
# of a search reach farther than their points.
CAUTIOUS_MARGIN = 2


class _Pairs(NamedTuple):
    """The indices of some ``queries`` and ``keys``, and their squared distances (queries, keys)."""

    queries: np.ndarray
    keys: np.ndarray
    squares: np.ndarray


@dataclass(frozen=True)
class Sample:
    """Predicts the result of a search from ``SAMPLE_POINTS`` keys and half as many queries of a head.

    A search uses boxes, which overstate the distance of the nearest key. The sample assumes an excess of ``looseness``
    times the spacing of the keys, or times that distance if it is smaller. The larger the looseness, the less likely a
    search seems to pay.

    If the sample ``is_cautious``, it counts only keys that lie far beyond the reach of a query. With ``by_scores``, it
    judges by the scores themselves, whether or not bounds can prove that they are low. If there are ``segments``, it is
    taken from a typical one, because the pairs between segments are not computed anyway.
    """

    queries: Side
    keys: Side
    visibility: Visibility
    score: Distance
    factors: np.ndarray
    gap: int
    looseness: float
    is_cautious: bool
    resources: Resources
    segments: Segments | None = None
    by_scores: bool = False

    @np.errstate(all="ignore")
    def far_share(self, head: Head, *, in_stored_order: bool) -> float:
        """Estimate the share of the pairs of a query ``head`` that can be skipped.

        A query's *floor* is a lower bound on its best score. Keys whose scores are ``gap`` below it can be skipped.
        """
        key_head = key_head_of(head, self.queries.points, self.keys.points)
        key_places, query_places = self._places(head)
        keys = _points_at(self.keys, key_head, key_places)
        squares = self._squares(_points_at(self.queries, head, query_places), keys)
        is_finite = np.isfinite(squares).any(axis=1)
        pairs = _Pairs(query_places[is_finite], key_places, squares[is_finite])
        squares = pairs.squares
        if not squares.size:  # the sample says nothing, so let the pass decide
            return 1.0

        # Estimate the distance at which a search would find each query's floor.
        between_keys = self._squares(keys, keys)
        np.fill_diagonal(between_keys, np.inf)
        spacing = _median(np.sqrt(np.fmin.reduce(between_keys)))
        nearest = np.sqrt(np.fmin.reduce(squares, axis=1, keepdims=True))
        if in_stored_order:  # the box of a leaf of CELL consecutive keys may be large
            following = _points_at(self.keys, key_head, np.minimum(key_places + CELL - 1, self.keys.tokens - 1))
            extent = _median(np.linalg.norm((following - keys) * self.factors, axis=1))
            nearest = np.maximum(nearest, extent)
            spacing = max(spacing, extent)
        assumed_overstatement = self.looseness * np.minimum(nearest, spacing)
        nearest += assumed_overstatement

        # Count the pairs whose scores are a gap below that floor.
        margin = CAUTIOUS_MARGIN if self.is_cautious else 1
        return self._share_beyond_reach(head, pairs, np.square(nearest), margin)

    @np.errstate(all="ignore")
    def far_share_at_best(self, head: Head) -> float:
        """Return what ``far_share_by_scan`` would give if each query had its keys at distance 0. This needs no scan."""
        queries, pairs = self._scanned_queries(head)
        return self._share_beyond_reach(head, pairs, np.zeros((len(queries), 1)), self._box_margin())

    @np.errstate(all="ignore")
    def far_share_by_scan(self, head: Head, rank: int) -> float:
        """Like ``far_share`` for sorted points, but with floors from the ``rank``-th nearest of all keys.

        This reads all keys. It sees what a sample of them misses: a copy of each query, or small clusters.
        """
        queries, pairs = self._scanned_queries(head)
        nearest = self._nearest_squares(queries, head, rank)
        return self._share_beyond_reach(head, pairs, nearest, self._box_margin())

    def _box_margin(self) -> float:
        """Return how many times the reach two points must be apart, so that their boxes are out of reach, too.

        In many dimensions, a tree splits each axis only once or twice. Boxes then part two points only by their
        difference in one coordinate. The factors on that difference are fitted to searches of normal points.
        """
        dim = len(self.factors)
        factor = min(max(dim**2 / 3, 1), 20) if self.is_cautious else 2
        return factor * math.sqrt(dim)

    def _scanned_queries(self, head: Head) -> tuple[np.ndarray, _Pairs]:
        """Return the points of some of the sampled queries, and their pairs with the sampled keys."""
        key_head = key_head_of(head, self.queries.points, self.keys.points)
        key_places, query_places = self._places(head)
        step = ceil_div(len(query_places), SCANNED_QUERIES)
        queries = _points_at(self.queries, head, query_places[::step])
        squares = self._squares(queries, _points_at(self.keys, key_head, key_places))
        return queries, _Pairs(query_places[::step], key_places, squares)

    def _nearest_squares(self, queries: np.ndarray, head: Head, rank: int) -> np.ndarray:
        """Return the squared distances (n, 1) of the ``queries`` from their ``rank``-th nearest visible keys."""
        key_head = key_head_of(head, self.queries.points, self.keys.points)
        shown = self.visibility.shown_keys(head)
        nearest = np.full((len(queries), rank), np.inf, self.keys.dtype)
        token_bytes = max(self.keys.point_bytes, len(queries) * nearest.itemsize)
        block_tokens = self.resources.block_tokens(self.keys.points, token_bytes, self.resources.size_bytes // 4)
        for some in each_advancing(self.keys.tokens, self.resources, block_tokens):
            keys = read_block(self.keys.points, key_head, some, self.keys.dtype)
            coordinates = np.ascontiguousarray(keys.T)  # NumPy is slow along short rows
            is_shown = shown.within(some)
            for query, smallest in zip(queries, nearest, strict=True):
                differences = coordinates - query[:, None]
                differences *= self.factors[:, None]
                squares = np.einsum("dk,dk->k", differences, differences)
                candidates = np.append(smallest, squares[is_shown & (squares < smallest[-1])])
                smallest[:] = np.partition(candidates, rank - 1)[:rank]
        return nearest[:, -1:]

    def _share_beyond_reach(self, head: Head, pairs: _Pairs, nearest: np.ndarray, margin: float) -> float:
        """Return the share of the finite ``pairs`` that lie ``margin`` times as far apart as rows reach.

        The floor of a row is its score at the squared distance ``nearest`` (queries, 1).
        """
        if not np.isfinite(pairs.squares).any():
            return 0.0
        squares = np.where(np.isfinite(pairs.squares), pairs.squares, np.nan)
        _, head_number = head
        if not self.by_scores and not variables_of(self.score.node) & {"query", "key"}:
            rounding = DistanceRounding.of(len(self.factors), self.keys.dtype)
            decay = decay_of(self.score, head_number, float(np.nanmax(squares)), rounding)
            is_far = squares > margin**2 * decay.reach(self._thresholds(decay.floor_at(nearest)))
        else:  # the bounds of tables would take longer than a small call, so the scores stand in for them
            tokens = {"head": self.score.first_head + head_number, "query": pairs.queries[:, None], "key": pairs.keys}
            floors, _ = evaluate(self.score.node, {SQUARE: nearest, **tokens}, {})
            if self._may_rest_on_own_keys(head):  # the sampled keys may all have other labels
                own_floors, _ = evaluate(self.score.node, {SQUARE: nearest, **tokens, "key": tokens["query"]}, {})
                floors = np.fmax(floors, own_floors)
            scores, _ = evaluate(self.score.node, {SQUARE: squares / margin**2, **tokens}, {})
            is_far = (scores < self._thresholds(floors)) & (squares >= 0)
        finite_pairs = np.count_nonzero(squares >= 0)  # the others are NaN
        return np.count_nonzero(is_far) / finite_pairs

    def _may_rest_on_own_keys(self, head: Head) -> bool:
        """Whether a query's own key can give its floor: q is k, and the mask shows that pair or is ignored."""
        if identity(self.queries.points) != identity(self.keys.points):
            return False
        return self.by_scores or self.visibility.own_pairs(self.visibility.intervals.of(*head)) > 0

    def _thresholds(self, floors: np.ndarray) -> np.ndarray:
        return np.maximum(floors - self.gap, -np.finfo(np.float64).max)

    def _places(self, head: Head) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices of evenly spread keys, and of half as many queries between them. Padding is left out."""
        rows, keys = self.visibility.extent(self.visibility.intervals.of(*head))
        if not len(rows):
            return np.zeros(1, np.intp), np.zeros(1, np.intp)
        key_places = self._tokens_to_sample("key", head, keys, np.arange(0, 2 * SAMPLE_POINTS, 2))
        query_places = self._tokens_to_sample("query", head, rows, np.arange(1, 2 * SAMPLE_POINTS, 4))
        if self.visibility.has_weights:
            key_places = self._spread_among(self.visibility.visible_keys(head), key_places)
        shown = self.visibility.shown_queries(head).flags
        if shown is not None:
            query_places = self._spread_among(shown, query_places)
        return key_places, query_places

    def _tokens_to_sample(self, axis: str, head: Head, runs: np.ndarray, steps: np.ndarray) -> np.ndarray:
        """Return the tokens at ``steps / (2 * SAMPLE_POINTS)`` of the way through a typical segment or the ``runs``."""
        count = sum(map(len, self._typical_tokens(axis, head)))
        if not count:
            return runs[0, 0] + steps * int(runs[-1, 1] - runs[0, 0]) // (2 * SAMPLE_POINTS)
        ranks = steps * count // (2 * SAMPLE_POINTS)
        places = []
        for tokens in self._typical_tokens(axis, head):
            places += tokens[ranks[(ranks >= 0) & (ranks < len(tokens))]].tolist()
            ranks -= len(tokens)
        return np.array(places)

    def _typical_tokens(self, axis: str, head: Head) -> Iterator[np.ndarray]:
        """Yield the tokens of a typical segment, if there are segments, block by block."""
        if self.segments is not None:
            entry, _ = head
            ids = self.segments.of_tokens(axis, entry)
            typical = self.segments.typical(entry)
            for some in each_advancing(len(ids), self.resources):
                yield some.start + np.flatnonzero(ids[some.slice] == typical)

    def _spread_among(self, shown: Vector, places: np.ndarray) -> np.ndarray:
        """Move each of the ascending ``places`` to the first ``shown`` token up to the next place.

        Places without such a token are dropped. If that would drop all, they are returned unchanged.
        """
        end = len(shown)
        lasts = np.append(places[1:], end - 1)
        moved = np.full(len(places), end)
        for some in each_advancing(end, self.resources):
            is_waiting = (moved == end) & (places < some.stop) & (lasts >= some.start)
            if is_waiting.any():
                tokens = np.append(some.start + np.flatnonzero(shown[some.slice]), end)
                moved[is_waiting] = tokens[tokens.searchsorted(places[is_waiting])]
        return moved[moved <= lasts] if (moved <= lasts).any() else places

    def _squares(self, queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
        squares = np.empty((len(queries), len(keys)))
        for some in self.resources.slices(len(queries), keys.nbytes):
            differences = (queries[some.slice, None] - keys) * self.factors
            squares[some.slice] = np.einsum("qkd,qkd->qk", differences, differences)
        return squares


@np.errstate(all="ignore")
def neighbour_square(keys: Side, rank: int) -> float:
    """Estimate the squared distance of a key from its ``rank``-th neighbour, to a few orders of magnitude."""
    places = np.unique(np.arange(SAMPLE_POINTS) * keys.tokens // SAMPLE_POINTS)
    points = _points_at(keys, (0, 0), places).astype(np.float64)
    squares = np.array([np.square(points - point).sum(axis=1) for point in points])
    nearest = np.fmin.reduce(np.where(squares > 0, squares, np.inf))
    filled_dim = min(points.shape[1], MAX_DIM)
    return _median(nearest) * (len(places) * rank / keys.tokens) ** (2 / filled_dim)


def _median(numbers: np.ndarray) -> float:
    finite = np.sort(numbers[np.isfinite(numbers)])
    return float(finite[len(finite) // 2]) if len(finite) else 0.0


def _points_at(side: Side, head: Head, places: np.ndarray) -> np.ndarray:
    """Return the points at ascending ``places``. Those that are near each other are read together."""
    if side.points.in_place and isinstance(side.points, HostSource):
        return side.points.array[head][places]
    slice_numbers = places * side.point_bytes // MIN_SLICE_BYTES
    blocks = []
    for nearby in np.split(places, np.flatnonzero(np.diff(slice_numbers)) + 1):
        tokens = Range(int(nearby[0]), int(nearby[-1]) + 1)
        blocks.append(read_block(side.points, head, tokens, side.dtype)[nearby - nearby[0]])
    return np.concatenate(blocks)
