"""Resolve a condition beside a window in a grid into the forms that the diagonal kernel tests.

``resolved`` would merge lengths and segments with all other parts into one mask of intervals, which has a layer for
each line of the grid. Here they stay apart: as one interval of keys for each query, and as ids.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial, reduce
from operator import and_

from ..expressions.tracing import check_tables
from ..expressions.tree import Node
from .algebra import is_listed
from .base import Mask
from .condition import Condition, intervals_of, joined_by, parts_of, tree_of
from .diagonals import bands_of, has_one_layer
from .segment_ids import factors_of, intersection, segments_of_layers, segments_of_tree
from .visible import resolved


def resolved_beside_grid(mask: Condition, lengths: Mapping[str, int]) -> Mask:
    """Return ``resolved`` for a ``mask`` whose intervals are a window in a grid. Raises ArgumentError."""
    check_tables(mask.node, lengths, "mask")
    parts = [factor for part in parts_of("and", mask.node) for factor in _factored(part)]
    selections = [part for part in parts if _is_selection(part)]
    others = [part for part in parts if not _is_selection(part)]
    rest = resolved(Condition(joined_by("and", others), mask.intervals), lengths) if others else mask.intervals
    # The other parts may have become such intervals too.
    resolved_parts = parts_of("and", rest.node) if isinstance(rest, Condition) else []
    selections += filter(_is_selection, resolved_parts)
    if not selections:
        return rest
    others = [part for part in resolved_parts if not _is_selection(part)]
    return Condition(joined_by("and", others + _merged(selections, lengths)), intervals_of(rest))


def _factored(node: Node) -> list[Node]:
    """Return the parts of a condition that ``&`` has merged with segments before it met the window."""
    intervals = _intervals_in(node)
    if intervals is None or has_one_layer(intervals):
        return [node]
    factors = factors_of(intervals)
    return [*(segments.tree for segments in factors.segments), *map(tree_of, factors.others)]


def _is_selection(node: Node) -> bool:
    """Whether a part of a condition compares ids, or tests intervals that are more than bands."""
    return _intervals_in(node) is not None or segments_of_tree(node) is not None


def _intervals_in(node: Node) -> Mask | None:
    """Return the mask of tables that ``node`` tests, unless it has only bands; else None."""
    match node:
        case ("within", Mask() as mask, *_) if node == tree_of(mask) and is_listed(mask) and bands_of(mask) is None:
            return mask
    return None


def _merged(selections: list[Node], lengths: Mapping[str, int]) -> list[Node]:
    """Return the same condition with at most one mask of a single layer, and at most one comparison of ids."""
    single_layers = []
    all_segments = []
    parts = []
    for node in selections:
        intervals = _intervals_in(node)
        if intervals is not None and has_one_layer(intervals):
            single_layers.append(intervals)
            continue
        segments = segments_of_tree(node) if intervals is None else segments_of_layers(intervals, lengths)
        if segments is None:
            parts.append(node)
        else:
            all_segments.append(segments)
    if single_layers:
        parts.append(tree_of(reduce(and_, single_layers)))
    if all_segments:
        common = reduce(partial(intersection, lengths=lengths), all_segments)
        parts.append(common.tree)
    return parts
