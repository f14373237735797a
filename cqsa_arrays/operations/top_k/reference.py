"""Checks listed keys against float64 scores. Rounding may exchange near ties, so there is no single right list."""

from __future__ import annotations

from itertools import product

import numpy as np

from ...planner.sample import Expected, Sample
from ..exact import read_tokens, tiles_of_queries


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
    scores, indices, errors = np.zeros((3, batches, heads, len(rows), count))
    if all(one.shape == (batches, heads, tokens, count) for one in sample.outputs.named.values()):  # else verify raises
        for b, h in product(range(batches), range(heads)):
            scores[b, h], indices[b, h], errors[b, h] = _check_head(sample, b, h, rows)
    allowed = np.hypot.reduce(errors, axis=-1)
    return {"scores": Expected(rows, scores, allowed), "indices": Expected(rows, indices, np.zeros_like(allowed))}


@np.errstate(all="ignore")
def _check_head(sample: Sample, batch: int, head: int, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    stored, listed = (read_tokens(sample.outputs[name], batch, head, rows) for name in ("scores", "indices"))
    listed, (batches, heads, _, _), keys = listed.astype(np.int64), sample.inputs.q.shape, sample.inputs.k.shape[2]
    scores, errors = np.full(listed.shape, -np.inf), np.zeros(listed.shape)
    best_unlisted = np.full(len(rows), -np.inf)  # a lower bound; NaN spreads through maxima, as it ranks first
    for at, tile in tiles_of_queries(sample, batch, head, rows):
        columns = listed[at] - tile.keys[0]
        row, place = np.nonzero((columns >= 0) & (columns < len(tile.keys)))
        pairs, lower = (row, columns[row, place]), tile.scores - tile.errors
        scores[at[row], place], errors[at[row], place], lower[pairs] = tile.scores[pairs], tile.errors[pairs], -np.inf
        best_unlisted[at] = np.maximum(best_unlisted[at], lower.max(axis=1))
        sample.progress((batch * heads + head + tile.keys[-1] / keys) / (batches * heads))

    # Bounds are rounded like scores, which may overflow.
    dtype, later = sample.outputs["scores"].dtype, np.column_stack([(scores - errors)[:, 1:], best_unlisted])
    best_later = np.maximum.accumulate(later[:, ::-1], axis=1)[:, ::-1].astype(dtype)
    is_right = np.isnan(scores) | ((scores + errors).astype(dtype) >= best_later)
    is_right &= (scores == -np.inf) == (listed == -1)
    # The stored scores must be in order exactly, and no key may be listed twice.
    is_right &= best_of(stored, listed, listed.shape[1])[1] == listed
    ascending = np.sort(listed)
    is_right[((np.diff(ascending) == 0) & (ascending[:, 1:] >= 0)).any(axis=1)] = False
    return scores, np.where(is_right, listed, ~listed), errors
