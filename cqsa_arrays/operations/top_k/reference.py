"""Checks listed keys against float64 scores. Rounding may exchange near ties, so there is no single right list."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...planner.sample import Expected, Sample, SampledHead
from ..exact import finite, norms, read_tokens, tiles_of_queries


def best_of(scores: np.ndarray, indices: np.ndarray, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the first ``count`` scores and indices along the last axis: NaN, then by falling score, then by index.

    A score of -inf gets the index -1.

    >>> best_of(np.array([1, -np.inf, 2, np.nan, 2]), np.arange(5), 5)[1]
    array([ 3,  2,  4,  0, -1])
    """
    indices = np.where(scores == -np.inf, -1, indices)
    order = np.lexsort((indices, -scores, ~np.isnan(scores)))[..., :count]
    return np.take_along_axis(scores, order, -1), np.take_along_axis(indices, order, -1)


def expected_keys(sample: Sample, count: int) -> dict[str, Expected]:
    """Return the exact scores of the listed keys, and their indices, changed in each place that cannot be right."""
    batches, heads, tokens, _ = sample.inputs.q.shape
    rows = sample.rows(tokens)
    scores, indices, errors = np.zeros((3, *sample.head_shape, len(rows), count))
    may_overflow, is_unbounded, misorders_ties = np.zeros((3, *sample.head_shape, len(rows)), bool)
    shape = batches, heads, tokens, count
    if all(output.shape == shape for output in sample.outputs.named.values()):  # otherwise ``verify`` raises an error
        for head in sample.each_head():
            at = head.place
            lists = _check_head(sample, head, rows)
            scores[at], indices[at], errors[at], may_overflow[at], is_unbounded[at], misorders_ties[at] = lists
    allowed = np.hypot.reduce(errors, axis=-1)
    return {
        "scores": Expected(rows, scores, allowed, may_overflow=may_overflow, is_unbounded=is_unbounded),
        "indices": Expected(
            rows, indices, np.zeros_like(allowed), is_unbounded=is_unbounded, misorders_ties=misorders_ties
        ),
    }


class _Lists(NamedTuple):
    """The exact ``scores`` of the listed keys, their ``indices``, and the ``errors`` of the scores, (rows, count).

    An index that cannot be right is inverted, so that it differs from the stored one. ``may_overflow`` marks the rows
    that list a score that may overflow, and ``is_unbounded`` all whose list such a score may have changed. A row that
    ``misorders_ties`` has no other fault.
    """

    scores: np.ndarray
    indices: np.ndarray
    errors: np.ndarray
    may_overflow: np.ndarray
    is_unbounded: np.ndarray
    misorders_ties: np.ndarray


@np.errstate(all="ignore")
def _check_head(sample: Sample, sampled: SampledHead, rows: np.ndarray) -> _Lists:
    """Check the lists of some ``rows`` of one head."""
    batch, head = sampled.batch, sampled.head
    keys = sample.inputs.k.shape[2]
    stored = read_tokens(sample.outputs["scores"], batch, head, rows)
    listed = read_tokens(sample.outputs["indices"], batch, head, rows).astype(np.int64)
    scores = np.full(listed.shape, -np.inf)
    errors = np.zeros(listed.shape)
    best_unlisted = np.full(len(rows), -np.inf)  # a lower bound
    nan_counts = np.zeros(len(rows), np.int64)
    lists_overflow = np.zeros(len(rows), bool)
    best_dropped = np.full(len(rows), -np.inf)  # an upper bound, for the keys that overflow may drop
    # Find the exact score of each listed key, and the best of all other keys. A tile's keys ascend.
    for tile_rows, tile in tiles_of_queries(sample, batch, head, rows):
        columns = np.searchsorted(tile.keys.numbers, listed[tile_rows]).clip(max=len(tile.keys.numbers) - 1)
        row, place = np.nonzero(tile.keys.numbers[columns] == listed[tile_rows])
        listed_pairs = row, columns[row, place]
        scores[tile_rows[row], place] = tile.scores[listed_pairs]
        errors[tile_rows[row], place] = tile.errors[listed_pairs]
        lower = tile.scores - tile.errors
        lower[listed_pairs] = -np.inf
        is_nan = np.isnan(tile.scores)
        lower[is_nan] = -np.inf
        nan_counts[tile_rows] += is_nan.sum(axis=1)
        best_unlisted[tile_rows] = np.maximum(best_unlisted[tile_rows], lower.max(axis=1))
        if tile.overflows is not None:
            overflows = tile.overflows.may_be_nan | tile.overflows.may_drop
            lists_overflow[tile_rows[row[overflows[listed_pairs]]]] = True
            upper = np.maximum(tile.scores + tile.errors, np.finfo(np.float64).min)
            upper = np.where(tile.overflows.may_drop, upper, -np.inf)
            best_dropped[tile_rows] = np.maximum(best_dropped[tile_rows], upper.max(axis=1))
        sample.report_head(sampled, tile.keys.numbers[-1] / keys)

    # NaN ranks first. Its index does not count: a query with NaN has -1, and had some of its keys before 0.14.0.
    places = np.arange(listed.shape[1])
    must_be_nan = places < nan_counts[:, None]
    scores[must_be_nan] = np.nan
    errors[must_be_nan] = 0.0
    keys_listed = np.where(must_be_nan, -1, listed)

    # The upper bound of a listed key must reach the lower bound of every later or unlisted key. The bounds are rounded
    # to the type of the arithmetic, because scores may overflow in it.
    dtype = sample.outputs["scores"].dtype
    arithmetic = np.float64 if sample.arithmetic == "float64" else dtype
    later = np.column_stack([(scores - errors)[:, 1:], best_unlisted])
    best_later = np.maximum.accumulate(later[:, ::-1], axis=1)[:, ::-1].astype(arithmetic)
    is_right = np.isnan(scores) | ((scores + errors).astype(arithmetic) >= best_later)
    is_right &= must_be_nan | ((scores == -np.inf) == (listed == -1))  # a place is empty, or has a visible key
    # The scores of a row are judged by their norm, in which a huge one hides the errors of the others.
    info = np.finfo(dtype)
    allowed = errors + float(info.eps) * np.abs(finite(scores)) + float(info.tiny)
    differences = np.abs(finite(stored - scores))
    is_hidden = norms(differences) <= norms(allowed)
    is_right &= (differences <= 2 * allowed) | ~is_hidden[:, None]
    # The stored scores must be in order exactly, and no key may be listed twice. Equal scores are ordered by their
    # indices, unless they were rounded from a wider arithmetic.
    by_place = np.where(keys_listed < 0, -1, places)
    is_right &= best_of(stored, by_place, len(places))[1] == by_place
    ascending = np.sort(keys_listed)
    has_duplicate = ((np.diff(ascending) == 0) & (ascending[:, 1:] >= 0)).any(axis=1)
    is_right[has_duplicate] = False
    is_right_but_for_ties = is_right.all(axis=1)
    if dtype == arithmetic:
        is_right &= best_of(stored, keys_listed, len(places))[1] == keys_listed
    misorders_ties = is_right_but_for_ties & ~is_right.all(axis=1)
    misses_dropped = ~(best_dropped < (scores - errors)[:, -1]) & (best_dropped != -np.inf)
    indices = np.where(is_right, listed, ~listed)
    return _Lists(scores, indices, errors, lists_overflow, lists_overflow | misses_dropped, misorders_ties)
