"""Trees on the indices of a pair: their values on a tile, and bounds on them (Moore, "Interval Analysis").

Conditions have two nodes of their own. ``("within", mask, query, key, batch, head)`` holds where a mask of intervals
shows the pair with these indices, and ``("array", n)`` where the n-th mask array of the call does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from ..ranges import Range
from .tree import FUNCTIONS, PREDICATES, Array, Node, Table, of_tokens, variables_of, walk

Interval = tuple[Array, Array]  # the least and the largest value
VARIABLES = ("batch", "head", "query", "key")
# Trees hold their numbers in float64, in which an integer of this size may be a rounded one.
INTEGER_LIMIT = 2**53
_BOUNDS_AT_ONCE = 1024
# If each number is compared with more than this many others, converting them to the shortest type first is faster.
_NARROWING_GAIN = 8


def _extremes(*values: Array) -> Interval:
    return reduce(np.minimum, values), reduce(np.maximum, values)


def _remainder(a: Interval, b: Interval) -> Interval:
    wraps = a[0] // b[0] != a[1] // b[0]
    return np.where(wraps, 0, a[0] % b[0]), np.where(wraps, b[0] - 1, a[1] % b[0])


def _where(condition: Interval, a: Interval, b: Interval) -> Interval:
    low, high = condition
    always = (low > 0) | (high < 0)
    never = (low == 0) & (high == 0)
    # If the condition is undecided, ``always`` selects the ends of b, and ``~never`` those of a.
    return _extremes(*(np.where(takes_a, x, y) for takes_a in (always, ~never) for x, y in zip(a, b, strict=True)))


# The second argument of these operations must be constant for each head, and at least this number.
MIN_OPERANDS = {"floor_divide": 1, "remainder": 1, "power": 0}
# The interval of each operation, from those of its arguments. None means that it rises with every argument.
OPERATIONS: Mapping[str, Callable[..., Interval] | None] = {
    **dict.fromkeys(("add", "minimum", "maximum", "floor_divide", "and", "or")),
    "subtract": lambda a, b: (a[0] - b[1], a[1] - b[0]),
    "multiply": lambda a, b: _extremes(*(x * y for x in a for y in b)),
    "negative": lambda a: (-a[1], -a[0]),
    "absolute": lambda a: (np.maximum(np.maximum(a[0], -a[1]), 0), np.maximum(-a[0], a[1])),
    "remainder": _remainder,
    "less": lambda a, b: (a[1] < b[0], a[0] < b[1]),
    "equal": lambda a, b: ((a[0] == b[1]) & (a[1] == b[0]), (a[0] <= b[1]) & (b[0] <= a[1])),
    "not": lambda a: (1 - a[1], 1 - a[0]),
    "where": _where,
    "power": lambda a, b: _extremes(*(x ** b[0] for x in (*a, np.clip(0, *a)))),
}


def possible(node: Node, ranges: Mapping[str, Interval], dtype: type = np.int64) -> Interval:
    """Return the least and the largest value that a tree may have. The ends of ``ranges`` may be arrays."""
    low: Array = node
    high: Array = node
    match node:
        case str():
            low, high = ranges[node]
        case ("within" | "array", *_):
            low, high = 0, 1
        case ("table", index, table):
            first, last = (np.clip(end, 0, len(table) - 1) for end in possible(index, ranges))
            # NaN and infinities, which only the tables of scores have, are left out.
            takes_slice = table.is_finite and not (first.ndim or last.ndim)
            entries = table.numbers[first : last + 1] if takes_slice else table.extremes
            low, high = np.min(entries), np.max(entries)
        case (name, *arguments):
            parts = [possible(argument, ranges, dtype) for argument in arguments]
            rule = OPERATIONS[name]
            # Without a rule, apply the operation to all lower ends, and to all upper ends.
            low, high = rule(*parts) if rule else map(FUNCTIONS[name], *parts)
    return np.asarray(low, dtype), np.asarray(high, dtype)


@np.errstate(all="ignore")
def magnitude(node: Node, lengths: Mapping[str, int]) -> float:
    """Return a bound on the size of all numbers in a tree, whose variables are indices of axes of these ``lengths``."""
    ranges = {name: (0, length - 1) for name, length in lengths.items()}
    parts = (part for part in walk(node) if isinstance(part, (tuple, str, float)))
    return float(np.nanmax(np.abs([possible(part, ranges, float) for part in parts])))


def first_fraction(node: Node) -> float | None:
    """Return the first constant or entry of a table that is not an exact integer, or None if all are."""
    for part in walk(node):
        if isinstance(part, float) and not (part.is_integer() and abs(part) < INTEGER_LIMIT):
            return part
        if isinstance(part, Table):
            for numbers in part.slices():
                is_wrong = (numbers != np.floor(numbers)) | (abs(numbers) >= INTEGER_LIMIT)
                if is_wrong.any():
                    return float(numbers[is_wrong.argmax()])
    return None


def is_of_indices(node: Node) -> bool:
    """Whether a tree has only the variables and operations of conditions."""
    operations = {part[0] for part in walk(node) if isinstance(part, tuple)}
    return operations <= {"table", *OPERATIONS} and variables_of(node) <= {*VARIABLES}


def is_of_difference(node: Node) -> bool:
    """Whether a tree depends on the tokens by ``key - query`` alone."""
    if not isinstance(node, tuple):
        return node not in ("query", "key")
    # A comparison depends only on the difference of its sides.
    linear = of_tokens(("subtract", *node[1:]) if node[0] in ("less", "equal") else node)
    if linear is not None:
        query_factor, key_factor, _ = linear
        return query_factor == -key_factor
    return node[0] != "array" and all(map(is_of_difference, node[1:]))


def values(node: Node, rows: Range, keys: Range, arrays: Sequence[Array] = ()) -> Array:
    """Return the values of a tree of one head, which broadcast to (rows, keys). ``arrays`` are those of this tile."""
    match node:
        case "query":
            return np.arange(rows.start, rows.stop)[:, None]
        case "key":
            return np.arange(keys.start, keys.stop)
        case ("array", number):
            return arrays[number]
        case ("within", mask, *indices):
            return _within(mask, *(values(index, rows, keys) for index in indices))
        case tuple() if len(rows) > 1 and is_of_difference(node) and variables_of(node):
            # It depends on key - query alone. Compute it once for each diagonal; the rows are overlapping views.
            diagonals = values(node, Range(0, 1), Range(keys.start - rows.stop + 1, keys.stop - rows.start))
            return sliding_window_view(diagonals.ravel(), len(keys))[::-1]
        case ("table", index, table):
            return table.at(values(index, rows, keys)).astype(np.int64)
        case (name, *arguments):
            parts = [values(argument, rows, keys, arrays) for argument in arguments]
            if name in ("less", "equal") and max(part.size for part in parts) * _NARROWING_GAIN < len(rows) * len(keys):
                # The shortest type that holds both sides; the negative argument makes it signed. See _NARROWING_GAIN.
                narrow = np.min_scalar_type(-1 - max(int(abs(part).max()) for part in parts))
                parts = [part.astype(narrow) for part in parts]
            return _applied(name, parts)
    return np.array(node, np.int64)


def values_at(node: Node, tokens: Array) -> Array:
    """Return the values of a tree of one head that depends only on the query, or only on the key, at any ``tokens``."""
    match node:
        case str():
            return tokens
        case ("table", index, table):
            return table.at(values_at(index, tokens)).astype(np.int64)
        case (name, *arguments):
            return _applied(name, [values_at(argument, tokens) for argument in arguments])
    return np.array(node, np.int64)


def _applied(name: str, parts: Sequence[Array]) -> Array:
    if name in PREDICATES or name == "where":
        return FUNCTIONS[name](*parts)
    return FUNCTIONS[name](*parts, dtype=np.int64)  # arithmetic takes booleans as integers


def _within(mask: Any, query: Array, key: Array, batch: Array, head: Array) -> Array:
    """Return which pairs a mask of intervals shows.

    ``query`` and ``key`` are consecutive indices: a column and a row, or the reverse for a transposed mask.
    """
    if hasattr(mask, "shows"):  # a window in a grid has many layers, but few axes
        return mask.shows(query, key)
    rows = Range(int(query.min()), int(query.max()) + 1)
    layers = mask.of(int(batch), int(head)).layers
    shown = np.zeros(query.size * key.size, bool)
    row_starts = np.arange(query.size) * key.size
    for some in Range(0, len(layers)).split(max(1, _BOUNDS_AT_ONCE // query.size)):
        bounds = (np.stack([layer.bounds(rows) for layer in layers[some.slice]]) - key.min()).clip(0, key.size)
        # With the rows laid end to end, hidden and visible runs alternate.
        edges = np.sort(np.maximum.accumulate(bounds, 1) + row_starts, None)
        shown |= np.repeat(np.arange(len(edges) + 1) % 2 == 1, np.diff(edges, prepend=0, append=len(shown)))
    shown = shown.reshape(query.size, key.size)
    return shown if query.ndim == 2 else shown.T


def pair_bytes(node: Node) -> tuple[int, int]:
    """Return the bytes that ``values`` allocates for each pair: for its result, and at most at one time."""
    if not isinstance(node, tuple) or node[0] == "array" or is_of_difference(node):
        return 0, 0
    if node[0] == "within":
        return 1, 4 if hasattr(node[1], "shows") else 2
    held = peak = 0
    for argument in node[1:]:
        argument_bytes, argument_peak = pair_bytes(argument)
        peak = max(peak, held + argument_peak)
        held += argument_bytes
    if node[0] in PREDICATES:
        result_bytes = 1
    elif {"query", "key"} <= variables_of(node):
        result_bytes = 8
    else:  # only a row or a column
        result_bytes = 0
    return result_bytes, max(peak, held + result_bytes)
