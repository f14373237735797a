"""Find the intervals of keys that a condition shows, for the sizes of a call. If they are exact, they replace it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial, reduce

import numpy as np

from ...system.arithmetic import ceil_div
from ...system.errors import ArgumentError
from ..expressions.integers import MIN_OPERANDS, is_of_difference, magnitude, possible, values
from ..expressions.tracing import check_tables
from ..expressions.tree import Node, nodes_of, substituted, variables_of
from ..ranges import Range
from . import algebra
from .base import Mask
from .condition import Condition, joined_by, parts_of, true_runs, windows_in
from .entry_segments import MAX_SLICE_TOKENS, segments_of_tables
from .grid import GridWindow
from .intervals import Full, layered, piecewise
from .patterns import FEW_LAYERS, MAX_LAYERS, NEAR_KEYS, TILE, Integers, Outline
from .segment_ids import entry_segments_of
from .segment_intervals import ComputedIds, computed_segments
from .sorted_keys import keys_above, with_differences_as_intervals
from .tables import END, NOTHING, bridged, table_of

# A stretch of at most this many tokens is evaluated token by token.
_SHORT = 4096
# The search for exact intervals gives up after evaluating this many tokens, or finding this many runs.
_MAX_TOKENS = 1 << 28
_MAX_RUNS = 1 << 16
# An envelope has bounds for up to about this many groups of rows.
_MAX_GROUPS = 4096
_ZERO = Range(0, 1)


def resolved(mask: Condition, lengths: Mapping[str, int], *, with_differences: bool = False) -> Mask:
    """Return ``mask`` with tight intervals, for axes of these ``lengths``. Raises ArgumentError if it does not fit.

    ``with_differences``, it also looks for the intervals of comparisons such as ``abs(time[query] - time[key]) < 9``.
    """
    check_tables(mask.node, lengths, "mask")
    # Nothing is known about the boolean arrays of the call, so only the other parts can give intervals.
    parts = parts_of("and", mask.node)
    arrays = nodes_of(mask.node, "array")
    others = [part for part in parts if part not in arrays]
    if not others:
        return mask
    node = joined_by("and", others)

    def of_head(batch: int, head: int) -> Outline:
        head_node = substituted(node, {"batch": float(batch), "head": float(head)})
        _check_numbers(head_node, lengths)
        if with_differences and max(lengths["query"], lengths["key"]) <= _MAX_TOKENS:
            head_node = with_differences_as_intervals(head_node, lengths)
        outline = _outline(head_node, lengths["query"], lengths["key"])
        if isinstance(outline.intervals, GridWindow) and batch_count * head_count > 1:  # masks of heads need tables
            return Outline(outline.intervals.outline, False)
        return outline

    variables = variables_of(node)
    batch_count = lengths["batch"] if "batch" in variables else 1
    head_count = lengths["head"] if "head" in variables else 1
    segments = entry_segments_of(node)
    if segments is not None and batch_count > 1 and max(lengths["query"], lengths["key"]) <= MAX_SLICE_TOKENS:
        _check_numbers(node, lengths)
        intervals, is_exact = segments_of_tables(segments, batch_count, lengths["query"], lengths["key"])
    else:
        intervals, is_exact = algebra.per_head(of_head, batch_count, head_count)
    if not is_exact and windows_in(mask) and not isinstance(mask.intervals, Full):
        return mask  # its intervals are those of a grid, and the tree would have to test the new ones in addition
    # Exact intervals replace all parts but the arrays.
    remaining = [part for part in parts if part in arrays or not is_exact]
    if remaining:
        return Condition(joined_by("and", remaining), intervals) & mask.intervals
    return intervals & mask.intervals


@np.errstate(all="ignore")
def _check_numbers(node: Node, lengths: Mapping[str, int]) -> None:
    """Raise ArgumentError unless the condition of one head can be computed in 64-bit integers."""
    for name, least in MIN_OPERANDS.items():
        for _, _, operand in nodes_of(node, name):
            number, _ = possible(operand, {}, float)
            if number < least:
                remedy = "Heads and batch entries count from 0."
                sentence = f"the function computes np.{name} by {number:g}, but that operand must be at least {least}"
                raise ArgumentError("mask", f"np.{name} by {number:g}", f"at least {least}", remedy, sentence=sentence)
    size = magnitude(node, lengths)
    if size >= 2**62:
        found = f"numbers of up to {size:.3g}"
        sentence = f"the function computes numbers of up to {size:.3g}, but they must be less than 2^62"
        raise ArgumentError("mask", found, "less than 2^62", "Multiply by smaller numbers.", sentence=sentence)


def _outline(node: Node, queries: int, keys: int) -> Outline:
    """Return the intervals of a condition of one head: by a rule for its form, or else an inexact envelope."""
    outline = _outline_by_rule(node, queries, keys)
    return Outline(_envelope(node, queries, keys), False) if outline is None else outline


def _outline_by_rule(node: Node, queries: int, keys: int) -> Outline | None:
    """Return the intervals of a condition that has one of the known forms; None for all others."""
    variable = _only_variable(node)
    if variable is not None:
        return _of_one_variable(variable, node, queries, keys)
    match node:
        case ("and" | "or" as name, _, _):
            return reduce(partial(_combined, name), (_outline(part, queries, keys) for part in _grouped(name, node)))
        case ("not", shown):
            inner = _outline(shown, queries, keys)
            if inner.is_exact:
                return algebra.inverted(inner.intervals)
        case ("within", mask, str() as row, str(), batch, head):
            head_mask = mask.of(int(batch), int(head))
            if isinstance(head_mask, GridWindow):
                return Outline(head_mask if row == "query" else head_mask.transposed(), True)
            if algebra.is_listed(head_mask):
                return Outline(layered(head_mask.layers), True) if row == "query" else algebra.transposed(head_mask)
        case ("equal" | "less" as name, a, b) if max(queries, keys) <= _MAX_TOKENS:
            return _of_comparison(name, a, b, queries, keys)
    return None


def _combined(operation: str, one: Outline, other: Outline) -> Outline:
    intervals, is_exact = algebra.combined(operation, one.intervals, other.intervals)
    return Outline(intervals, is_exact and one.is_exact and other.is_exact)


def _only_variable(node: Node) -> str | None:
    """Return "query", "key" or "difference" if a condition depends on nothing else."""
    variables = variables_of(node)
    if len(variables) < 2 and not nodes_of(node, "array"):
        return variables.pop() if variables else "query"
    return "difference" if is_of_difference(node) else None


def _grouped(operation: str, node: Node) -> list[Node]:
    """Return the parts that ``operation`` joins in ``node``. Parts of the same single variable are joined again."""
    groups: dict[str | None, list[Node]] = {}
    for part in parts_of(operation, node):
        groups.setdefault(_only_variable(part), []).append(part)
    return [*groups.pop(None, []), *(joined_by(operation, parts) for parts in groups.values())]


def _of_one_variable(variable: str, node: Node, queries: int, keys: int) -> Outline | None:
    """Return the intervals of a condition on "query", "key" or their "difference"; None if they are too many."""
    domains = {"query": Range(0, queries), "key": Range(0, keys), "difference": Range(1 - queries, keys)}
    domain = domains[variable]
    # Rewrite it as a condition on the key alone. With query = 0, the key is the difference.
    runs = _true_runs(substituted(node, {"query": "key" if variable == "query" else 0.0}), domain)
    if runs is None:
        return None
    if variable == "query":  # rows that see no key alternate with rows that see all
        # A piece begins at each end of a run. The first one is hidden, and stands for the rows before the first run.
        starts = np.append(-1, runs)
        high = np.resize([-END, END], len(starts))
        return Outline(piecewise(table_of(starts, -high, high)), True)

    # Merging near runs saves layers, but also shows the keys between them, so the result is then inexact.
    kept = runs if len(runs) <= FEW_LAYERS else bridged(runs, NEAR_KEYS)
    if len(kept) > MAX_LAYERS:
        return None
    # Each run becomes a layer of one piece: (first row, lower bound and its slope, upper bound and its slope). A run
    # that reaches an end of the domain is open on that side; END lies beyond every token.
    slope = 1 if variable == "difference" else 0
    pieces = []
    for start, stop in kept.tolist():
        lower = (-END, 0) if start == domain.start else (start, slope)
        upper = (END, 0) if stop == domain.stop else (stop, slope)
        pieces.append((-END, *lower, *upper))
    if not pieces:
        pieces.append((-END, *NOTHING))
    layers = (piecewise(np.array([piece]).T) for piece in pieces)
    return Outline(layered(layers), len(kept) == len(runs))


def _true_runs(node: Node, domain: Range) -> Integers | None:
    """Return the runs (n, 2) of the keys for which ``node`` holds; None if they are too many or take too long.

    Interval arithmetic decides whole stretches of keys. An undecided stretch is halved until it is short.
    """
    runs = [np.empty((0, 2), np.int64)]
    waiting = [domain]
    evaluated_tokens = 0
    evaluated_runs = 0
    while waiting:
        keys = waiting.pop()
        always, sometimes = possible(node, {"key": (keys.start, keys.stop - 1)})
        if always:
            runs.append(np.array([[keys.start, keys.stop]]))
        elif sometimes and len(keys) > _SHORT:
            waiting += keys.split(ceil_div(len(keys), 2))[::-1]
        elif sometimes:
            runs.append(true_runs(values(node, _ZERO, keys), keys))
            evaluated_tokens += len(keys)
            evaluated_runs += len(runs[-1])
        if evaluated_tokens > _MAX_TOKENS or evaluated_runs > _MAX_RUNS:
            return None
    return bridged(np.concatenate(runs), 0)


def _of_comparison(name: str, a: Node, b: Node, queries: int, keys: int) -> Outline | None:
    """Return the intervals of ``a == b`` or ``a < b``, if one side depends on the query and the other on the key.

    For ``a < b``, the function of the key must be monotonic. Return None in all other cases.
    """
    if variables_of(a) == {"key"}:  # bring the query to the left side
        a, b = ("negative", b), ("negative", a)
    if (variables_of(a), variables_of(b)) != ({"query"}, {"key"}):
        return None
    if name == "less":
        intervals = keys_above(a, b, queries, keys, max_steps=_MAX_TOKENS)
        return None if intervals is None else Outline(intervals, True)
    return computed_segments(ComputedIds(a, queries), ComputedIds(b, keys))


def _envelope(node: Node, queries: int, keys: int) -> Mask:
    """Return one interval per group of rows, without the first and last keys that interval arithmetic rules out."""
    starts = np.arange(0, queries, max(TILE, queries // _MAX_GROUPS))
    rows = starts, np.append(starts[1:], queries) - 1  # the first and the last row of each group
    low = np.zeros_like(starts)
    high = np.full_like(starts, keys)

    def is_empty(start: Integers, stop: Integers) -> Integers:
        """Return 1 for each group that provably sees none of the keys from ``start`` to ``stop``, else 0."""
        _, sometimes = possible(node, {"query": rows, "key": (start.clip(0, keys - 1), stop.clip(1, keys) - 1)})
        return 1 - sometimes

    # Move both bounds inward, in steps that are halved down to one tile.
    for power in reversed(range((keys // TILE).bit_length())):
        step = TILE << power
        low = low + step * is_empty(low, low + step)
        high = high - step * is_empty(high - step, high)
    return Full() if (high - low == keys).all() else piecewise(table_of(starts, low, high))
