"""Searches the segments of a sorted head one by one, if queries see only their own."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Protocol, cast

import numpy as np

from ...scoring.ranges import Range
from ..inputs.file_arrays import Steps, part_of
from ..segments.token_segments import Segments
from ..sort.clouds import HIDDEN, Cloud, SortedCloud
from ..sort.sorter import origin_of
from .heads import HeadClouds


class Search(Protocol):
    """Yields the runs (3, n) of ascending leaves of some ``clouds``: first row, first key, end."""

    def __call__(self, clouds: HeadClouds, *, is_square: bool) -> Iterator[np.ndarray]: ...


def runs_by_segment(
    clouds: HeadClouds, segments: Segments, entry: int, row_borders: np.ndarray, key_borders: np.ndarray,
    search: Search, *, is_square: bool,
) -> Iterator[np.ndarray]:  # fmt: skip
    """Yield the runs of a head of a batch ``entry``, whose slots have these borders."""
    slots = np.flatnonzero(np.diff(row_borders))
    own_segments = slots % segments.count
    # A slot that is not searched is one leaf, whose run is its segment.
    whole = np.stack([row_borders[slots], key_borders[own_segments], key_borders[own_segments + 1]])
    unbounded_keys = Range(0, 0)
    if segments.score is not None:  # queries without bounds see all keys, and all queries see such keys
        whole[1, own_segments == segments.count - 1] = 0
        unbounded_keys = Range(*key_borders[segments.count - 1 : segments.count + 1].tolist())
    is_searched = segments.are_searched(entry)[own_segments] & (whole[1] < whole[2])

    done_slots = 0
    for number in np.flatnonzero(is_searched).tolist():
        yield _with_keys(whole[:, done_slots:number], unbounded_keys)
        first_row, first_key, key_stop = whole[:, number].tolist()
        rows = Range(first_row, int(row_borders[slots[number] + 1]))
        keys = Range(first_key, key_stop)
        for runs in search(_within(clouds, rows, keys), is_square=is_square and rows == keys):
            yield _with_keys(_in_head(runs, rows, keys), unbounded_keys)
        done_slots = number + 1
    yield _with_keys(whole[:, done_slots:], unbounded_keys)


def _with_keys(runs: np.ndarray, keys: Range) -> np.ndarray:
    """Add a run of these ``keys``, which are the last, to each leaf that lacks them."""
    if not len(keys):
        return runs
    leaves = np.unique(runs[0, runs[2] <= keys.start])
    runs = np.hstack([runs, np.stack([leaves, np.full_like(leaves, keys.start), np.full_like(leaves, keys.stop)])])
    return runs[:, runs[0].argsort(kind="stable")]


def _within(clouds: HeadClouds, rows: Range, keys: Range) -> HeadClouds:
    """Return the clouds of one segment. Each is padded at its start with hidden tokens, back to its tree's origin."""
    key_origin = origin_of(keys.start)
    assert clouds.key_order is not None
    first, stop = clouds.borders.searchsorted([rows.start, rows.stop])
    return clouds._replace(
        queries=_part(clouds.queries, rows),
        keys=_part(clouds.keys, keys),
        borders=clouds.borders[first:stop] - origin_of(rows.start),
        key_order=part_of(clouds.key_order, Range(key_origin, keys.stop)),
        first_key=keys.start - key_origin,
    )


def _part(cloud: Cloud, tokens: Range) -> SortedCloud:
    cloud = cast(SortedCloud, cloud)
    places = Range(origin_of(tokens.start), tokens.stop)
    own = cast(Steps, cloud.kinds).part(tokens)
    kinds = Steps(np.append(0, own.borders + tokens.start - places.start), np.insert(own.values, 0, HIDDEN))
    weights = None if cloud.weights is None else part_of(cloud.weights, places)
    classes = None if cloud.classes is None else part_of(cloud.classes, places)
    return replace(cloud, points=part_of(cloud.points, places), kinds=kinds, weights=weights, classes=classes)


def _in_head(runs: np.ndarray, rows: Range, keys: Range) -> np.ndarray:
    """Return the ``runs`` of a search ``_within`` some ``rows`` and ``keys``, with the places of the whole head."""
    first_rows = runs[0] + origin_of(rows.start)
    in_head = np.vstack([np.maximum(first_rows, rows.start), (runs[1:] + origin_of(keys.start)).clip(keys.start)])
    # The leaves before the rows are hidden, and see no keys. A dense search has only one leaf, which begins there too.
    return in_head[:, (first_rows >= rows.start) | (runs[1] < runs[2])]
