"""Find the intervals of keys that a condition shows, for the sizes of a call. If they are exact, they replace it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial, reduce

import numpy as np

from ...system.errors import ArgumentError
from ..expressions.integers import MIN_OPERANDS, is_of_difference, magnitude, possible, values
from ..expressions.tracing import check_tables
from ..expressions.tree import Node, nodes_of, substituted, variables_of
from ..ranges import Range
from . import algebra
from .base import Mask
from .condition import Condition, joined_by, true_runs
from .intervals import Full, layered, piecewise
from .patterns import FEW_LAYERS, MAX_LAYERS, NEAR_KEYS, TILE, Integers, Outline, common_segments, runs_of
from .tables import END, NOTHING, bridged, table_of

# Stretches of so many tokens are computed token by token, and never more than _MAX_TOKENS in all.
_SHORT, _MAX_TOKENS = 4096, 1 << 28
_MAX_RUNS = 1 << 16
# The groups of rows for which an envelope has bounds.
_MAX_GROUPS = 4096
_ZERO = Range(0, 1)


def resolved(mask: Condition, lengths: Mapping[str, int]) -> Mask:
    """Return ``mask`` with tight intervals, for axes of these ``lengths``. Raises ArgumentError if it does not fit."""
    check_tables(mask.node, lengths, "mask")
    parts, arrays = parts_of("and", mask.node), nodes_of(mask.node, "array")
    if not (others := [part for part in parts if part not in arrays]):
        return mask
    node = joined_by("and", others)

    def of_head(batch: int, head: int) -> Outline:
        own = substituted(node, {"batch": float(batch), "head": float(head)})
        _check_numbers(own, lengths)
        return _outline(own, lengths["query"], lengths["key"])

    counts = (lengths[name] if name in variables_of(node) else 1 for name in ("batch", "head"))
    intervals, is_exact = algebra.per_head(of_head, *counts)
    left = [part for part in parts if part in arrays or not is_exact]
    return (Condition(joined_by("and", left), intervals) if left else intervals) & mask.intervals


@np.errstate(all="ignore")
def _check_numbers(node: Node, lengths: Mapping[str, int]) -> None:
    """Raise ArgumentError unless the condition of one head can be computed in 64-bit integers."""
    for name, least in MIN_OPERANDS.items():
        for _, _, operand in nodes_of(node, name):
            if (number := possible(operand, {}, float)[0]) < least:
                remedy = "Heads and batch entries count from 0."
                raise ArgumentError("mask", f"np.{name} by {number:g}", f"at least {least}", remedy)
    if (size := magnitude(node, lengths)) >= 2**62:
        raise ArgumentError("mask", f"numbers of up to {size:.3g}", "less than 2^62", "Multiply by smaller numbers.")


def _outline(node: Node, queries: int, keys: int) -> Outline:
    """Return the intervals of a condition of one head."""
    outline = None
    match node:
        case _ if (variable := _only_variable(node)) is not None:
            outline = _of_one_variable(variable, node, queries, keys)
        case ("and" | "or" as name, _, _):
            return reduce(partial(_combined, name), (_outline(part, queries, keys) for part in _grouped(name, node)))
        case ("not", shown) if (inner := _outline(shown, queries, keys)).is_exact:
            return algebra.inverted(inner.intervals)
        case ("within", mask, str() as row, str(), batch, head) if algebra.is_listed(
            own := mask.of(int(batch), int(head))
        ):
            return Outline(layered(own.layers), True) if row == "query" else algebra.transposed(own)
        case ("equal" | "less" as name, a, b) if max(queries, keys) <= _MAX_TOKENS:
            outline = _of_comparison(name, a, b, queries, keys)
    return outline or Outline(_envelope(node, queries, keys), False)


def _combined(operation: str, one: Outline, other: Outline) -> Outline:
    intervals, is_exact = algebra.combined(operation, one.intervals, other.intervals)
    return Outline(intervals, is_exact and one.is_exact and other.is_exact)


def _only_variable(node: Node) -> str | None:
    """Return "query", "key" or "difference" if a condition depends on nothing else."""
    if len(variables := variables_of(node)) < 2 and not nodes_of(node, "array"):
        return variables.pop() if variables else "query"
    return "difference" if is_of_difference(node) else None


def parts_of(operation: str, node: Node) -> list[Node]:
    """Return the parts that ``operation``, "and" or "or", joins in ``node``."""
    is_joined = isinstance(node, tuple) and node[0] == operation
    return [part for side in node[1:] for part in parts_of(operation, side)] if is_joined else [node]  # type: ignore[index]


def _grouped(operation: str, node: Node) -> list[Node]:
    """Return the parts that ``operation`` joins in ``node``; those of the same single variable are one part."""
    groups: dict[str | None, list[Node]] = {}
    for part in parts_of(operation, node):
        groups.setdefault(_only_variable(part), []).append(part)
    return [*groups.pop(None, []), *(joined_by(operation, parts) for parts in groups.values())]


def _of_one_variable(variable: str, node: Node, queries: int, keys: int) -> Outline | None:
    """Return the intervals of a condition on one variable; None if they are too many."""
    domain = Range(0, queries) if variable == "query" else Range(0 if variable == "key" else 1 - queries, keys)
    runs = _true_runs(substituted(node, {"query": "key" if variable == "query" else 0.0}), domain)
    if runs is None:
        return None
    if variable == "query":
        starts = np.append(-1, runs)
        high = np.resize([-END, END], len(starts))
        return Outline(piecewise(table_of(starts, -high, high)), True)
    kept = runs if len(runs) <= FEW_LAYERS else bridged(runs, NEAR_KEYS)
    if len(kept) > MAX_LAYERS:
        return None
    slope = int(variable == "difference")
    bounds = [  # a bound beyond all tokens is none
        ((-END, 0) if start == domain.start else (start, slope)) + ((END, 0) if stop == domain.stop else (stop, slope))
        for start, stop in kept.tolist()
    ]
    layers = (piecewise(np.array([(-END, *piece)]).T) for piece in bounds or [NOTHING])
    return Outline(layered(layers), len(kept) == len(runs))


def _true_runs(node: Node, domain: Range) -> Integers | None:
    """Return the runs of keys for which ``node`` holds, or None for too many. Undecided stretches are halved."""
    runs, waiting, tokens, count = [np.empty((0, 2), np.int64)], [domain], 0, 0
    while waiting:
        keys = waiting.pop()
        always, sometimes = possible(node, {"key": (keys.start, keys.stop - 1)})
        if always:
            runs.append(np.array([[keys.start, keys.stop]]))
        elif sometimes and len(keys) > _SHORT:
            waiting += keys.split((len(keys) + 1) // 2)[::-1]
        elif sometimes:
            runs.append(true_runs(values(node, _ZERO, keys), keys))
            tokens, count = tokens + len(keys), count + len(runs[-1])
        if tokens > _MAX_TOKENS or count > _MAX_RUNS:
            return None
    return bridged(np.concatenate(runs), 0)


def _of_comparison(name: str, a: Node, b: Node, queries: int, keys: int) -> Outline | None:
    """Return the intervals if a function of the query equals one of the key, or is compared with a monotonic one."""
    if variables_of(a) == {"key"}:
        a, b = ("negative", b), ("negative", a)
    if (variables_of(a), variables_of(b)) != ({"query"}, {"key"}):
        return None
    sides = (values(side, Range(0, queries), Range(0, keys)) for side in (a, b))
    of_query, of_key = (side.ravel().astype(np.int64, copy=False) for side in sides)
    if name == "equal":
        return common_segments(of_query, of_key)
    starts, numbers = runs_of(of_query)
    if (of_key[1:] >= of_key[:-1]).all():
        low, high = np.searchsorted(of_key, numbers, "right"), np.full_like(starts, keys)
    elif (of_key[1:] <= of_key[:-1]).all():
        low, high = np.zeros_like(starts), keys - np.searchsorted(of_key[::-1], numbers, "right")
    else:
        return None
    return Outline(piecewise(table_of(starts, low, high)), True)


def _envelope(node: Node, queries: int, keys: int) -> Mask:
    """Return one interval per group of rows, without the first and last keys that interval arithmetic rules out."""
    starts = np.arange(0, queries, max(TILE, queries // _MAX_GROUPS))
    rows, low, high = (starts, np.append(starts[1:], queries) - 1), np.zeros_like(starts), np.full_like(starts, keys)

    def is_empty(start: Integers, stop: Integers) -> Integers:
        return 1 - possible(node, {"query": rows, "key": (start.clip(0, keys - 1), stop.clip(1, keys) - 1)})[1]

    for power in reversed(range((keys // TILE).bit_length())):
        step = TILE << power
        low, high = low + step * is_empty(low, low + step), high - step * is_empty(high - step, high)
    return Full() if (high - low == keys).all() else piecewise(table_of(starts, low, high))
