"""Searches the segments of a sorted head one by one, if queries see only their own."""

from __future__ import annotations

from dataclasses import replace
from typing import Protocol, cast

import numpy as np

from ..scoring.ranges import Range
from .arrangement import origin_of
from .clouds import HIDDEN, Cloud, SortedCloud
from .heads import HeadClouds
from .segments import Segments


class Search(Protocol):
    """Returns the runs (3, n) of some ``clouds``: first row, first key, end. None if they exceed ``max_runs``."""

    def __call__(self, clouds: HeadClouds, max_runs: int, *, is_square: bool) -> np.ndarray | None: ...


def runs_by_segment(
    clouds: HeadClouds, segments: Segments, entry: int, row_borders: np.ndarray, key_borders: np.ndarray,
    search: Search, max_runs: int, *, is_square: bool,
) -> np.ndarray | None:  # fmt: skip
    """Return the runs of a head of a batch ``entry``, whose slots have these borders; None if they are too many."""
    slots = np.flatnonzero(np.diff(row_borders))
    own_segments = slots % segments.count
    # A slot that is not searched is one leaf, whose run is its segment.
    whole = np.stack([row_borders[slots], key_borders[own_segments], key_borders[own_segments + 1]])
    if segments.score is not None:  # queries without bounds see all keys
        whole[1, own_segments == segments.count - 1] = 0
    is_searched = segments.are_searched(entry)[own_segments] & (whole[1] < whole[2])
    parts = [whole[:, ~is_searched]]

    for slot, (first_row, first_key, key_stop) in zip(slots[is_searched], whole.T[is_searched].tolist(), strict=True):
        rows = Range(first_row, int(row_borders[slot + 1]))
        keys = Range(first_key, key_stop)
        runs = search(_within(clouds, rows, keys), max_runs, is_square=is_square and rows == keys)
        if runs is None:
            return None
        parts.append(_in_head(runs, rows, keys))
        max_runs -= runs.shape[1]

    runs = np.hstack(parts)
    unbounded_keys = key_borders[segments.count - 1 : segments.count + 1]
    if segments.score is not None and unbounded_keys[0] < unbounded_keys[1]:  # all queries see them
        leaves = np.unique(runs[0, runs[2] <= unbounded_keys[0]])
        runs = np.hstack([runs, np.vstack([leaves, unbounded_keys[:, None].repeat(len(leaves), axis=1)])])
    if runs.shape[1] - sum(part.shape[1] for part in parts[1:]) > max_runs:
        return None
    return np.ascontiguousarray(runs[:, runs[0].argsort(kind="stable")])


def _within(clouds: HeadClouds, rows: Range, keys: Range) -> HeadClouds:
    """Return the clouds of one segment. Each begins at the origin of its tree, with hidden tokens."""
    key_origin = origin_of(keys.start)
    assert clouds.key_order is not None
    first, stop = clouds.borders.searchsorted([rows.start, rows.stop])
    return clouds._replace(
        queries=_part(clouds.queries, rows),
        keys=_part(clouds.keys, keys),
        borders=clouds.borders[first:stop] - origin_of(rows.start),
        key_order=clouds.key_order[key_origin : keys.stop],
        first_key=keys.start - key_origin,
    )


def _part(cloud: Cloud, tokens: Range) -> SortedCloud:
    cloud = cast(SortedCloud, cloud)
    places = slice(origin_of(tokens.start), tokens.stop)
    kinds = cloud.kinds[places].copy()
    kinds[: tokens.start - places.start] = HIDDEN
    weights = None if cloud.weights is None else cloud.weights[places]
    classes = None if cloud.classes is None else cloud.classes[places]
    return replace(cloud, points=cloud.points[places], kinds=kinds, weights=weights, classes=classes)


def _in_head(runs: np.ndarray, rows: Range, keys: Range) -> np.ndarray:
    """Return the ``runs`` of a search ``_within`` some ``rows`` and ``keys``, with the places of the whole head."""
    first_rows = runs[0] + origin_of(rows.start)
    # The leaves before the rows are hidden. A dense search has only one leaf, which begins there too.
    first_leaf = first_rows[first_rows <= rows.start].max()
    in_head = np.vstack([np.maximum(first_rows, rows.start), (runs[1:] + origin_of(keys.start)).clip(keys.start)])
    return in_head[:, first_rows >= first_leaf]
