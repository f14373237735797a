"""Find the intervals of conditions that compare a function of the query with a sorted function of the key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from ..expressions.integers import magnitude, values
from ..expressions.sides import with_sides_apart
from ..expressions.tree import Node, nodes_of
from ..ranges import Range
from . import algebra
from .base import Mask
from .condition import tree_of
from .intervals import piecewise
from .patterns import Integers, runs_of
from .tables import table_of

# Functions of tokens are evaluated for this many at a time.
_SLICE_TOKENS = 1 << 16
# Intervals take memory outside the budget for each step of their functions. A difference may have this many steps, or
# one for each entry of its tables, or one for every ``_TOKENS_PER_STEP`` tokens.
_FEW_STEPS = 1 << 16
_TOKENS_PER_STEP = 64


class _Steps(NamedTuple):
    """A function of a token, which is ``numbers[i]`` from the token ``starts[i]`` on."""

    starts: Integers
    numbers: Integers


def keys_above(of_query: Node, of_key: Node, queries: int, keys: int, max_steps: int) -> Mask | None:
    """Return the pairs with ``of_query < of_key``; None if ``of_key`` is not monotonic, or for too many steps."""
    key_steps = _steps(of_key, keys, max_steps)
    if key_steps is None:
        return None
    key_numbers = key_steps.numbers
    rises = (key_numbers[1:] >= key_numbers[:-1]).all()
    if not (rises or (key_numbers[1:] <= key_numbers[:-1]).all()):
        return None
    query_steps = _steps(of_query, queries, max_steps)
    if query_steps is None:
        return None
    starts, numbers = query_steps
    borders = np.append(key_steps.starts, keys)
    if rises:
        low = borders[np.searchsorted(key_numbers, numbers, "right")]
        high = np.full_like(starts, keys)
    else:
        low = np.zeros_like(starts)
        high = borders[len(key_numbers) - np.searchsorted(key_numbers[::-1], numbers, "right")]
    return piecewise(table_of(starts, low, high))


def _steps(function: Node, tokens: int, max_steps: int) -> _Steps | None:
    """Evaluate a function of the query or of the key. Return None if it has more than ``max_steps`` steps."""
    all_starts = []
    all_numbers = []
    count = 0
    for some in Range(0, tokens).split(_SLICE_TOKENS):
        starts, numbers = runs_of(values(function, some, some).ravel().astype(np.int64, copy=False))
        all_starts.append(starts + some.start)
        all_numbers.append(numbers)
        count += len(starts)
        if count > max_steps:
            return None
    return _Steps(np.concatenate(all_starts), np.concatenate(all_numbers))


def has_differences(node: Node) -> bool:
    """Whether "and" and "or" lead from ``node`` to a comparison that ``with_sides_apart`` can rearrange."""
    match node:
        case ("and" | "or", one, other):
            return has_differences(one) or has_differences(other)
    return with_sides_apart(node) is not None


def with_differences_as_intervals(node: Node, lengths: Mapping[str, int]) -> Node:
    """Return the condition of one head, with a mask of intervals for each comparison of a sorted difference."""
    match node:
        case ("and" | "or" as name, one, other):
            return name, with_differences_as_intervals(one, lengths), with_differences_as_intervals(other, lengths)
    rearranged = with_sides_apart(node)
    if rearranged is None or magnitude(rearranged, lengths) >= 2**62:  # its sums are new, and might overflow
        return node
    queries = lengths["query"]
    keys = lengths["key"]
    table_lengths = [len(table) for *_, table in nodes_of(node, "table")]
    max_steps = max(_FEW_STEPS, max(queries, keys) // _TOKENS_PER_STEP, *table_lengths)
    intervals = _intervals(rearranged, queries, keys, max_steps)
    return node if intervals is None else tree_of(intervals)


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
