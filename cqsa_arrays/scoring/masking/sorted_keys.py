"""Find the intervals of conditions that compare a function of the query with a sorted function of the key."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

import numpy as np

from ...system.arithmetic import ceil_div
from ..expressions.integers import is_of_difference, magnitude, values_at
from ..expressions.sides import with_sides_apart
from ..expressions.tree import Node, nodes_of, variables_of
from ..ranges import Range
from . import algebra, tables
from .base import Mask
from .condition import joined_by, parts_of, tree_of
from .intervals import piecewise
from .patterns import Integers
from .tables import END, START, Table

# Functions of tokens are evaluated for this many at a time, and a search keeps the numbers of this many keys.
_SLICE_TOKENS = 1 << 16
# Intervals take memory outside the budget for each step of their functions. A difference may have this many steps, or
# one for each entry of its tables, or one for every ``_TOKENS_PER_STEP`` tokens.
_FEW_STEPS = 1 << 16
_TOKENS_PER_STEP = 64


@dataclass(frozen=True, slots=True, eq=False)
class _Comparison:
    """The pairs with ``of_query < of_key``. ``of_key`` either ``rises`` or falls over the ``keys``.

    ``samples`` are its numbers at every ``stride``-th key, times -1 if it falls.
    """

    of_query: Node
    of_key: Node
    keys: int
    rises: bool
    stride: int
    samples: Integers

    def border(self, numbers: Integers) -> Integers:
        """Return for these ``numbers`` of queries the first key that they see if it rises, else the first hidden."""
        sign = 1 if self.rises else -1
        limits = numbers if self.rises else -numbers - 1
        # Count the keys up to the limit: among the samples, and then by bisection behind the last of these.
        samples = np.searchsorted(self.samples, limits, "right")
        counts = np.maximum((samples - 1) * self.stride + 1, 0)
        for power in reversed(range((self.stride - 1).bit_length())):
            tried = np.minimum(counts + (1 << power), self.keys)
            counts = np.where(sign * _numbers(self.of_key, tried - 1) <= limits, tried, counts)
        return counts


def keys_above(of_query: Node, of_key: Node, queries: int, keys: int, max_steps: int) -> Mask | None:
    """Return the pairs with ``of_query < of_key``; None if ``of_key`` is not monotonic, or for too many steps."""
    comparison = _comparison(of_query, of_key, queries, keys, max_steps)
    return None if comparison is None else _common([comparison], queries)


def _comparison(of_query: Node, of_key: Node, queries: int, keys: int, max_steps: int) -> _Comparison | None:
    key_directions = _directions(of_key, keys, max_steps)
    if key_directions is None or key_directions >= {-1, 1} or _directions(of_query, queries, max_steps) is None:
        return None
    rises = -1 not in key_directions
    stride = ceil_div(keys, _SLICE_TOKENS)
    samples = _numbers(of_key, np.arange(0, keys, stride))
    return _Comparison(of_query, of_key, keys, rises, stride, samples if rises else -samples)


def _directions(function: Node, tokens: int, max_steps: int) -> set[int] | None:
    """Return 1 if a function of a token ever rises, and -1 if it falls; None for more than ``max_steps`` steps."""
    directions = set()
    steps = 0
    for some in Range(0, tokens).split(_SLICE_TOKENS):
        changes = np.diff(_numbers(function, np.arange(max(some.start - 1, 0), some.stop)))
        directions |= {sign for sign in (-1, 1) if (sign * changes > 0).any()}
        steps += 1 + int(np.count_nonzero(changes[1:] if some.start else changes))  # each slice begins a step
        if steps > max_steps:
            return None
    return directions


def _numbers(function: Node, tokens: Integers) -> Integers:
    return values_at(function, tokens).astype(np.int64, copy=False)


def _common(comparisons: Sequence[_Comparison], queries: int) -> Mask:
    """Return the pairs for which all ``comparisons`` hold."""
    return piecewise(tables.of_parts(_common_parts(comparisons, queries)))


def _common_parts(comparisons: Sequence[_Comparison], queries: int) -> Iterator[Table]:
    for some in Range(0, queries).split(tables.SLICE_PIECES):
        rows = np.arange(some.start, some.stop)
        all_numbers = np.stack([_numbers(comparison.of_query, rows) for comparison in comparisons])
        is_step = np.append(True, np.diff(all_numbers).any(axis=0))
        starts = rows[is_step]
        flat = np.zeros_like(starts)
        low = flat
        high = flat + comparisons[0].keys
        for comparison, numbers in zip(comparisons, all_numbers[:, is_step], strict=True):
            if comparison.rises:
                low = np.maximum(low, comparison.border(numbers))
            else:
                high = np.minimum(high, comparison.border(numbers))
        part = np.stack([starts, low, flat, high, flat])
        if not some.start:
            part[START, 0] = -END  # as in every table
        yield part


def has_differences(node: Node) -> bool:
    """Whether "and" and "or" lead from ``node`` to a comparison that ``with_sides_apart`` can rearrange."""
    match node:
        case ("and" | "or", one, other):
            return has_differences(one) or has_differences(other)
    return with_sides_apart(node) is not None


def with_differences_as_intervals(node: Node, lengths: Mapping[str, int]) -> Node:
    """Return the condition of one head, with masks of intervals for the comparisons of sorted differences."""
    match node:
        case ("or", one, other):
            return "or", with_differences_as_intervals(one, lengths), with_differences_as_intervals(other, lengths)
    # Neighbouring parts that each bound the keys on one side, or on both, share one table.
    parts = parts_of("and", node)
    bounds = {part: _bounds(part, lengths) for part in parts}
    changed: list[Node] = []
    for are_bounds, group in groupby(parts, lambda part: bool(bounds[part])):
        neighbours = list(group)
        if not any(map(has_differences, neighbours)):
            changed += neighbours
        elif are_bounds:
            comparisons = [comparison for part in neighbours for comparison in bounds[part]]
            changed.append(tree_of(_common(comparisons, lengths["query"])))
        else:
            changed += [_with_unions_as_intervals(part, lengths) for part in neighbours]
    return joined_by("and", changed)


def _bounds(node: Node, lengths: Mapping[str, int]) -> list[_Comparison]:
    """Return comparisons with sorted keys that all hold exactly where ``node`` does; none if it has another form."""
    rearranged = _rearranged(node, lengths)
    if rearranged is None:
        return []
    max_steps = _max_steps(node, lengths)
    comparisons = []
    for part in parts_of("and", rearranged):
        assert isinstance(part, tuple)
        name, of_query, of_key = part
        if name == "or":
            return []
        comparison = _comparison(of_query, of_key, lengths["query"], lengths["key"], max_steps)
        if comparison is None:
            return []
        comparisons.append(comparison)
    # ``a[query] <= b[key]`` becomes two layers by the general rule, and stored masks must keep that form.
    is_complement = isinstance(node, tuple) and node[0] == "not" and not has_differences(node)
    return [] if is_complement and comparisons[0].rises else comparisons


def _with_unions_as_intervals(node: Node, lengths: Mapping[str, int]) -> Node:
    """Return a part of a condition that has no ``_bounds``, with masks of intervals for what it joins by "or"."""
    if len(parts_of("or", node)) > 1:
        return with_differences_as_intervals(node, lengths)
    rearranged = _rearranged(node, lengths) if has_differences(node) else None
    if rearranged is None:
        return node
    intervals = _intervals(rearranged, lengths["query"], lengths["key"], _max_steps(node, lengths))
    return node if intervals is None else tree_of(intervals)


def _rearranged(node: Node, lengths: Mapping[str, int]) -> Node | None:
    """Return a comparison of the query with the key as ``with_sides_apart`` does, unless it follows a diagonal."""
    if is_of_difference(node) or variables_of(node) != {"query", "key"}:
        return None
    rearranged = with_sides_apart(node, only_mixed=False)
    if rearranged is None or magnitude(rearranged, lengths) >= 2**62:  # its sums are new, and might overflow
        return None
    return rearranged


def _max_steps(node: Node, lengths: Mapping[str, int]) -> int:
    table_lengths = [len(table) for *_, table in nodes_of(node, "table")]
    return max(_FEW_STEPS, max(lengths["query"], lengths["key"]) // _TOKENS_PER_STEP, *table_lengths)


def _intervals(rearranged: Node, queries: int, keys: int, max_steps: int) -> Mask | None:
    """Return the exact intervals of a result of ``with_sides_apart``, if all its comparisons have some."""
    assert isinstance(rearranged, tuple)
    name, left, right = rearranged
    if name == "less":
        return keys_above(left, right, queries, keys, max_steps)
    one = _intervals(left, queries, keys, max_steps)
    other = None if one is None else _intervals(right, queries, keys, max_steps)
    if one is None or other is None:
        return None
    intervals, is_exact = algebra.combined(name, one, other)
    return intervals if is_exact else None
