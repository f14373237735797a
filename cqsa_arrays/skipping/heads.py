"""Prepares one head for a search: its clouds, and which keys a row may use for its floor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, cast

import numpy as np

from ..scoring.masking.base import IntervalMask
from ..scoring.masking.intervals import Window
from ..scoring.ranges import Range
from ..storage import HostSource, TokenSource
from ..storage.sources.inputs import Inputs
from .arrangement import KEY_KINDS, QUERY_KINDS, Arrangement
from .boxes import Tree, boxes_of
from .clouds import ORDINARY, Cloud, SortedCloud, StoredCloud
from .hidden_windows import HiddenKeys, HiddenWindow
from .reading import Head, Resources, Side, key_head_of
from .segments import HiddenSegments, Segments
from .visibility import Visibility


class HeadClouds(NamedTuple):
    """The ``queries`` and the ``keys`` of one head.

    In sorted order, the kind of the queries changes only at ``borders``; in stored order there are no borders.
    ``layers`` say which keys a row sees. None means all keys, except those that are ``hidden``, or else the row's own
    unless it ``sees_own``.
    """

    queries: Cloud
    keys: Cloud
    borders: np.ndarray
    layers: Sequence[IntervalMask] | None
    sees_own: bool
    hidden: HiddenKeys | HiddenSegments | None = None
    key_order: np.ndarray | None = None  # the caller's index of each key, if they are sorted
    first_key: int = 0  # the keys before it belong to other segments


def stored_head(queries: Side, keys: Side, visibility: Visibility, head: Head, resources: Resources) -> HeadClouds:
    """Return a query ``head`` in stored order."""
    key_head = key_head_of(head, queries.points, keys.points)
    intervals = visibility.intervals.of(*head)
    hides_pairs = visibility.pairs(intervals) < queries.tokens * keys.tokens
    return HeadClouds(
        queries=StoredCloud(queries, head, resources, visibility.shown_queries(head)),
        keys=StoredCloud(keys, key_head, resources, visibility.shown_keys(head), visibility.key_weights(head)),
        borders=np.zeros(0, np.intp),
        layers=intervals.layers if hides_pairs else None,
        sees_own=not hides_pairs or visibility.pairs(intervals & Window(0, 0)) == keys.tokens,
    )


def sorted_head(
    inputs: Inputs, queries: Side, keys: Side, arrangements: Sequence[Arrangement], head: Head, *, sees_own: bool,
    window: HiddenWindow, segments: Segments | None,
) -> HeadClouds:  # fmt: skip
    """Return a query ``head`` of the sorted ``inputs``, without the hidden keys at their end."""
    of_queries = arrangements[0]
    of_keys = arrangements[-1]  # the same, if q is k
    dtype = keys.dtype
    key_head = key_head_of(head, inputs.q, inputs.k)
    key_count = of_keys.visible_keys(key_head)
    weights = None if inputs.bias is None else array_of(inputs.bias)[head][0, :key_count]
    if inputs.masks:
        is_visible = array_of(inputs.masks[0])[head][0, :key_count]
        weights = np.where(is_visible, np.zeros(key_count, dtype) if weights is None else weights, -np.inf)
    key_kinds = of_keys.kinds(key_head, KEY_KINDS)[:key_count]
    key_order = of_keys.order[key_head][:key_count]
    hidden: HiddenKeys | HiddenSegments | None = None
    if window.width:
        hidden = HiddenKeys(window, of_queries.order[head], key_order)
    elif segments is not None and segments.are_inverse:
        query_segments = segments.of_tokens("query", head[0])[:][of_queries.order[head]]
        hidden = HiddenSegments(query_segments, segments.of_tokens("key", head[0])[:][key_order])
    query_kinds = of_queries.kinds(head, QUERY_KINDS)
    query_classes = queries.classes_at(of_queries.order[head])
    key_classes = keys.classes_at(key_order)
    return HeadClouds(
        queries=SortedCloud(array_of(inputs.q)[head], dtype, query_kinds, classes=query_classes),
        keys=SortedCloud(array_of(inputs.k)[key_head][:key_count], dtype, key_kinds, weights, key_classes),
        borders=of_queries.group_ends(head),
        layers=None,
        sees_own=sees_own and hidden is None,
        hidden=hidden,
        key_order=key_order,
    )


def array_of(source: TokenSource) -> np.ndarray:
    """Return the elements of a sorted input that is in memory."""
    return cast(HostSource, source).array


@np.errstate(all="ignore")
def largest_square(queries: Cloud, tree: Tree, factors: np.ndarray, resources: Resources) -> np.ndarray:
    """Return the squared distance of the farthest corners of the boxes of all ordinary queries and keys."""

    def box(rows: Range) -> np.ndarray:
        points, kinds = queries.read(rows)
        return boxes_of(points, kinds == ORDINARY, np.zeros(1, np.intp))

    boxes = resources.map(box, resources.slices(queries.tokens, factors.nbytes))
    query_box = np.min(boxes, axis=0)
    opposite_key_box = np.roll(tree.box, len(factors), axis=0)
    # Along each axis: the highest key minus the lowest query, and the highest query minus the lowest key.
    sides = -np.add(query_box, opposite_key_box, dtype=np.float64).reshape(2, -1)
    longest = sides.max(axis=0).clip(0)
    return np.square(longest * factors).sum()
