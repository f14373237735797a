"""Expression trees as records store them."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

from ...system.json_text import plain
from .tree import FUNCTIONS, MAX_OPERATIONS, Node, PackedTable, Table


def to_json(node: Any) -> Any:
    """Return a tree as nested lists."""
    return plain(json_record(node))


def json_record(node: Any) -> Any:
    """Return ``to_json`` as a record of ``system.json_text``, in which tables stay arrays."""
    match node:
        case ("table", index, PackedTable() as table):
            return ["table", json_record(index), table.to_text()]
        case ("table", index, table):
            return ["table", "difference" if index == table.by_difference else json_record(index), table.numbers]
        case tuple():
            return [json_record(part) for part in node]
    return node.json_record() if hasattr(node, "json_record") else node


def _argument_count(operation: str) -> int:
    return getattr(FUNCTIONS[operation], "nin", 3)  # np.where is not a ufunc


def from_json(
    stored: object,
    variables: Collection[str],
    operations: Collection[str],
    read_leaf: Callable[[Any], Node | None] = lambda _: None,
) -> Node:
    """Return the tree that ``to_json`` stored. ``read_leaf`` reads other kinds of nodes. Raises ValueError."""

    def read(part: object, depth: int) -> Node:
        match part:
            case _ if depth > MAX_OPERATIONS:
                raise ValueError(f"not a formula: it has more than {MAX_OPERATIONS} operations")
            case int() | float() if not isinstance(part, bool) and math.isfinite(part):
                return float(part)
            case str() if part in variables:
                return part
            # A table has at least one number. ``to_json`` stores its index by key - query as "difference".
            case ["table", index, [_, *_] as numbers] if all(type(number) is float for number in numbers):
                table = Table(numbers)
                return "table", table.by_difference if index == "difference" else read(index, depth + 1), table
            case ["table", index, str() as text]:
                return "table", read(index, depth + 1), PackedTable.from_text(text)
            case [str() as name, *rest] if name in operations and len(rest) == _argument_count(name):
                return (name, *[read(argument, depth + 1) for argument in rest])
        leaf = read_leaf(part)
        if leaf is None:
            raise ValueError(f"not a formula: {str(part)[:200]}")
        return leaf

    return read(stored, 0)
