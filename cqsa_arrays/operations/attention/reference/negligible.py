"""Find the keys of a block that may have weight for a row, so that the reference can leave out the others.

Each row has a *cutoff*. A key is left out if a limit on its score (``score_limits.py``) lies below it. Cutoffs are
guesses: ``values.py`` checks afterwards that such keys were negligible.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ....scoring.definitions import bandwidths, base_of
from ....scoring.ranges import Range
from ....scoring.scores.score import DotProduct
from .pairs import HeadPairs
from .rounding import SCORE_ERROR
from .score_limits import Interval, bias_limit, score_limit

GAP = 80.0
"""A key whose score lies this far below the largest of its row is taken to be negligible."""

# With more coordinates, sorting along one of them excludes few points.
_MAX_SORTED_DIM = 8
# Points are sorted if at most this share of the pairs is near.
_MAX_NEAR_SHARE = 1 / 16
_PROBE_KEYS = 1024
_PROBE_ROWS = 32
# Rows of sorted points are joined up to this many pairs. Most of these are not near, but each tile takes time.
_JOINED_PAIRS = 1 << 14
# The squared distances at which scores are tested, as shares of the largest one in the block.
_LADDER = 2.0 ** (np.arange(-96, 1) / 2)


class Tile(NamedTuple):
    """The indices of some ``rows``, and those of the ascending ``keys`` of a block that they need; None for all."""

    rows: np.ndarray
    keys: np.ndarray | None


def first_cutoffs(pairs: HeadPairs) -> np.ndarray:
    """Return a cutoff for each row, (g, R), as if its best key had a base of 0. It is -inf if no key is left out."""
    attention = pairs.attention
    score = attention.score
    shape = pairs.queries.shape[:2]
    is_flat = isinstance(score, DotProduct) and score.formula is None and attention.bias is None
    if is_flat or pairs.has_pair_bias or pairs.seen.longest_run < _PROBE_KEYS:
        return np.full(shape, -np.inf)
    keys = Range(pairs.seen.runs[0].start, pairs.seen.runs[-1].stop)
    zeros = np.zeros((*shape, 1))
    best = score_limit(attention, pairs.heads, pairs.seen.rows, keys, Interval(zeros, zeros), 0.0)[..., 0]
    best = np.where(np.isfinite(best), best, 0.0)
    return best + bias_limit(attention.bias, pairs.heads, pairs.seen.rows, keys) - GAP


def gains_by_sorting(pairs: HeadPairs, cutoffs: np.ndarray) -> bool:
    """Whether the keys are points of which few are near each row, judging by the first keys."""
    score = pairs.attention.score
    if isinstance(score, DotProduct) or pairs.queries.shape[2] > _MAX_SORTED_DIM or (cutoffs == -np.inf).all():
        return False
    run = max(pairs.seen.runs, key=len)
    tokens = np.arange(run.start, run.start + _PROBE_KEYS)
    keys = pairs.read("k", tokens)
    keys = keys[np.isfinite(keys).all(axis=1)]
    if not keys.size:
        return False
    rows = np.arange(len(pairs.seen.rows))[:: max(1, len(pairs.seen.rows) // _PROBE_ROWS)]
    reach = _reach(pairs, rows, run, keys, cutoffs[:, rows])
    is_near = base_of(score, pairs.queries[:, rows], keys) <= reach[..., None]
    return bool(is_near.mean() <= _MAX_NEAR_SHARE)


def near_rows(pairs: HeadPairs, rows: np.ndarray, tokens: Range, base: Interval, cutoffs: np.ndarray) -> np.ndarray:
    """Return those of the ``rows`` that may reach their ``cutoffs`` with these keys. All bases lie in ``base``."""
    return rows[~_is_negligible(pairs, rows, tokens, base, cutoffs).all(axis=(0, 2))]


def near_points(
    pairs: HeadPairs, rows: np.ndarray, tokens: Range, keys: np.ndarray, cutoffs: np.ndarray
) -> Iterator[Tile]:
    """Yield tiles with all pairs of ``rows`` and finite ``keys`` (n, D) that may reach their ``cutoffs``."""
    score = pairs.attention.score
    reach = _reach(pairs, rows, tokens, keys, cutoffs)
    queries = pairs.queries[:, rows]
    widths = bandwidths(score, keys.shape[1])
    factors = widths**-2.0
    # Only the keys in a slab around a query can be near it.
    axis = (keys[:: max(1, len(keys) // _PROBE_KEYS)].std(axis=0) / widths).argmax()
    order = keys[:, axis].argsort()
    coordinates = keys.T.take(order, axis=1)
    radii = np.sqrt(reach) * widths[axis] * (1 + 1e-9)
    starts = coordinates[axis].searchsorted(queries[..., axis] - radii, side="left")
    stops = coordinates[axis].searchsorted(queries[..., axis] + radii, side="right")
    is_unlimited = reach == np.inf  # as for a query with NaN, which has no place in the order
    starts[is_unlimited] = 0
    stops[is_unlimited] = len(keys)
    joined_rows: list[int] = []
    joined_keys: list[np.ndarray] = []
    for place, row in enumerate(rows.tolist()):
        near = []
        for head in range(len(queries)):
            slab = slice(starts[head, place], stops[head, place])
            differences = coordinates[:, slab] - queries[head, place, :, None]
            squares = factors @ np.square(differences, out=differences)
            near.append(order[slab][~(squares > reach[head, place])])
        count = sum(map(len, near))
        if not count:
            continue
        if joined_rows and (len(joined_rows) + 1) * (sum(map(len, joined_keys)) + count) > _JOINED_PAIRS:
            yield _joined(joined_rows, joined_keys)
            joined_rows = []
            joined_keys = []
        joined_rows.append(row)
        joined_keys += near
    if joined_rows:
        yield _joined(joined_rows, joined_keys)


def base_range(pairs: HeadPairs, rows: np.ndarray, keys: np.ndarray) -> Interval:
    """Return limits (g, rows, 1) on the products or squared distances of ``rows`` and ``keys`` (n, D)."""
    score = pairs.attention.score
    queries = pairs.queries[:, rows]
    if isinstance(score, DotProduct):
        radius = np.sqrt(squared_norms(keys).max())
        largest = abs(score.scale) * radius * np.sqrt(np.vecdot(queries, queries))[..., None]
        return Interval(-largest, largest)
    radius = np.sqrt(squared_norms(keys - keys[0]).max())
    distances = np.sqrt(np.vecdot(queries - keys[0], queries - keys[0]))[..., None]
    largest = np.square((distances + radius) / bandwidths(score, keys.shape[1]).min())
    return Interval(np.zeros(largest.shape), largest)


def squared_norms(vectors: np.ndarray) -> np.ndarray:
    """Return the squared norms of (n, D) ``vectors``."""
    if vectors.shape[1] <= 16:  # a loop along each short vector is slow
        return np.square(vectors) @ np.ones(vectors.shape[1])
    return np.vecdot(vectors, vectors)


def _reach(pairs: HeadPairs, rows: np.ndarray, tokens: Range, keys: np.ndarray, cutoffs: np.ndarray) -> np.ndarray:
    """Return for each row a squared distance (g, rows) beyond which no key reaches its cutoff."""
    largest = base_range(pairs, rows, keys).high
    ladder = largest * _LADDER
    is_negligible = _is_negligible(
        pairs, rows, tokens, Interval(ladder, np.broadcast_to(largest, ladder.shape)), cutoffs
    )
    return np.where(is_negligible, ladder, np.inf).min(axis=2)


def _is_negligible(
    pairs: HeadPairs, rows: np.ndarray, tokens: Range, base: Interval, cutoffs: np.ndarray
) -> np.ndarray:
    """Return whether the scores of bases in these intervals (g, rows, c) lie below the ``cutoffs``, even if rounded."""
    unit = SCORE_ERROR[pairs.arithmetic]
    numbers = pairs.seen.rows[rows]
    margin = unit * (4 + np.sqrt(pairs.queries.shape[2]))  # at least the size of a base, relative to these limits
    rounded = Interval(base.low - margin * np.abs(base.low), base.high * (1 + margin))
    limits = score_limit(pairs.attention, pairs.heads, numbers, tokens, rounded, unit)
    return limits + bias_limit(pairs.attention.bias, pairs.heads, numbers, tokens)[..., None] < cutoffs[..., None]


def _joined(rows: list[int], keys: list[np.ndarray]) -> Tile:
    ascending = np.sort(np.concatenate(keys))
    return Tile(np.array(rows), ascending[np.diff(ascending, prepend=-1) > 0])
