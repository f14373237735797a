"""Prepares one head for a search: its clouds, and which keys a row may use for its floor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...scoring.masking.base import IntervalMask
from ...scoring.ranges import Range
from ...storage.sources.inputs import MASKS
from ..inputs.file_arrays import Array, Store, each_piece, flat, part_of
from ..inputs.hidden_windows import HiddenKeys, HiddenWindow
from ..inputs.reading import Head, Resources, Side, key_head_of
from ..inputs.visibility import Visibility
from ..segments.token_segments import HiddenSegments, Segments
from ..sort.clouds import ORDINARY, Cloud, SortedCloud, StoredCloud
from ..sort.restoring import Order
from ..sort.sorter import KEY_KINDS, QUERY_KINDS, Arrangement
from .boxes import Tree, boxes_of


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
    key_order: Array | None = None  # the caller's index of each key, if they are sorted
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
        sees_own=not hides_pairs or visibility.own_pairs(intervals) == keys.tokens,
    )


def sorted_head(
    order: Order, queries: Side, keys: Side, arrangements: Sequence[Arrangement], head: Head, store: Store, *,
    sees_own: bool, window: HiddenWindow, segments: Segments | None,
) -> HeadClouds:  # fmt: skip
    """Return a query ``head`` of the sorted inputs, without the hidden keys at their end."""
    of_queries = arrangements[0]
    of_keys = arrangements[-1]  # the same, if q is k
    dtype = keys.dtype
    key_head = key_head_of(head, queries.points, keys.points)
    visible = Range(0, of_keys.visible_keys(key_head))
    query_order = of_queries.order[head]
    key_order = part_of(of_keys.order[key_head], visible)
    hidden: HiddenKeys | HiddenSegments | None = None
    if window.width:
        hidden = HiddenKeys(window, query_order[:], key_order[:])
    elif segments is not None and segments.are_inverse:
        query_segments = segments.of_tokens("query", head[0])[:][query_order[:]]
        hidden = HiddenSegments(query_segments, segments.of_tokens("key", head[0])[:][key_order[:]])
    key_points = part_of(order.arrays["k"][key_head], visible)
    key_kinds = of_keys.kinds(key_head, KEY_KINDS).part(visible)
    weights = _sorted_weights(order, head, visible, dtype, store)
    query_kinds = of_queries.kinds(head, QUERY_KINDS)
    query_classes = queries.listed_classes(query_order, store)
    return HeadClouds(
        queries=SortedCloud(order.arrays["q"][head], dtype, query_kinds, classes=query_classes),
        keys=SortedCloud(key_points, dtype, key_kinds, weights, keys.listed_classes(key_order, store)),
        borders=of_queries.group_ends(head),
        layers=None,
        sees_own=sees_own and hidden is None,
        hidden=hidden,
        key_order=key_order,
    )


def _sorted_weights(order: Order, head: Head, keys: Range, dtype: str, store: Store) -> Array | None:
    """Return the bias of some sorted ``keys``, and -inf where booleans hide one. None stands for zeros."""
    bias = part_of(flat(order.arrays["bias"][head]), keys) if "bias" in order.arrays else None
    if MASKS[0] not in order.arrays:
        return bias
    is_visible = flat(order.arrays[MASKS[0]][head])
    weights = store.array((len(keys),), dtype)
    for piece in each_piece(weights):
        weights[piece] = np.where(is_visible[piece], 0 if bias is None else bias[piece], -np.inf)
    return weights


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
