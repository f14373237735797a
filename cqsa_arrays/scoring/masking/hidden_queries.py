"""The queries that a mask hides as queries: by ``lengths(queries=)``, or by an array with a flag for each query.

Other queries may see no key either, but they have asked for a result.
"""

from __future__ import annotations

from collections.abc import Container

from ..expressions.tree import Node
from ..ranges import Range
from .base import ANY, Mask
from .condition import attached_query_lengths, intervals_of, joined_by, parts_of


def query_lengths(mask: Mask) -> tuple[int, ...]:
    """Return the number of queries before the padding: one number, or one for each batch entry; () without padding."""
    return attached_query_lengths(mask) or _lengths_by_sizes(intervals_of(mask))


def _lengths_by_sizes(intervals: Mask) -> tuple[int, ...]:
    """Find the lengths of a mask that is transposed, or from an earlier release. It fits any longer queries."""
    batch, _, queries, _ = intervals.sizes
    if queries.start == 0 or queries.stop < ANY.stop or intervals.by_head:
        return ()
    lengths = []
    for entry in range(batch.start if intervals.by_batch else 1):
        entry_mask = intervals.of(entry, 0)
        length = entry_mask.sizes[2].start
        if entry_mask.runs(Range(length, ANY.stop)):  # a union shows keys to the padding
            return ()
        lengths.append(length)
    return tuple(lengths)


def hiding_condition(node: Node, columns: Container[int]) -> Node | None:
    """Return the tree that holds where the arrays with the numbers ``columns`` alone make ``node`` false.

    Return None if they never do.

    >>> hiding_condition(("and", ("array", 0), ("array", 1)), {1})
    ('not', ('array', 1))
    >>> hiding_condition(("or", ("array", 0), ("array", 1)), {1}) is None
    True
    """
    return _deciding_condition(node, columns, outcome=False)


def _deciding_condition(node: Node, columns: Container[int], *, outcome: bool) -> Node | None:
    match node:
        case ("array", int() as number) if number in columns:
            return node if outcome else ("not", node)
        case ("not", inner):
            return _deciding_condition(inner, columns, outcome=not outcome)
        case ("and" | "or" as operation, _, _):
            parts = [_deciding_condition(part, columns, outcome=outcome) for part in parts_of(operation, node)]
            deciding = [part for part in parts if part is not None]
            is_one_enough = outcome == (operation == "or")
            if is_one_enough and deciding:
                return joined_by("or", deciding)
            if len(deciding) == len(parts):
                return joined_by("and", deciding)
    return None
