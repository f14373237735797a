"""Expression trees as records store them."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from ...system.binary_tables import BinaryTable, is_stored_in_binary
from ...system.json_text import plain
from .tree import FUNCTIONS, MAX_OPERATIONS, Node, PackedTable, Table, table_from_stored, table_from_text

# A longer table is not a list in JSON, which would need a Python object for each number.
MAX_LISTED_ENTRIES = 4096


def to_json(node: Any) -> Any:
    """Return a tree as nested lists."""
    return plain(json_record(node))


def json_record(node: Any) -> Any:
    """Return ``to_json`` as a record of ``system.json_text``, in which short tables stay arrays."""
    match node:
        case ("table", index, PackedTable() as table):
            return ["table", json_record(index), _stored_bytes(table)]
        case ("table", index, table):
            return ["table", "difference" if index == table.by_difference else json_record(index), _entries(table)]
        case tuple():
            return [json_record(part) for part in node]
    return node.json_record() if hasattr(node, "json_record") else node


def _entries(table: Table) -> np.ndarray | str | BinaryTable:
    if len(table) <= MAX_LISTED_ENTRIES and table.is_finite:  # JSON has no NaN and no infinity
        return table.numbers
    return _stored_bytes(table)


def _stored_bytes(table: Table) -> str | BinaryTable:
    size_bytes = len(table) * np.dtype(table.stored_dtype).itemsize
    return table.binary if is_stored_in_binary(size_bytes) else table.to_text()


def _read_table(stored: object) -> Table:
    """Return the table of ``_entries``. Releases before 0.11 stored lists and text of any length."""
    match stored:
        case [_, *_] as numbers if all(type(number) is float for number in numbers):  # a table has at least one
            return Table(numbers)
        case str():
            return table_from_text(stored)
        case BinaryTable():
            return table_from_stored(stored.read())
    raise ValueError(f"not a formula: it has the table {str(stored)[:200]}")


def _argument_count(operation: str) -> int:
    return getattr(FUNCTIONS[operation], "nin", 3)  # np.where is not a ufunc


def from_json(
    stored: object,
    variables: Collection[str],
    operations: Collection[str],
    read_leaf: Callable[[Any], Node | None] = lambda _: None,
) -> Node:
    """Return the tree that ``to_json`` stored. ``read_leaf`` reads other kinds of nodes.

    Raises ValueError, or StorageError if the file of a long table has lost it.
    """

    def read(part: object, depth: int) -> Node:
        match part:
            case _ if depth > MAX_OPERATIONS:
                raise ValueError(f"not a formula: it has more than {MAX_OPERATIONS} operations")
            case int() | float() if not isinstance(part, bool) and math.isfinite(part):
                return float(part)
            case str() if part in variables:
                return part
            case ["table", index, entries]:  # ``to_json`` stores an index by key - query as "difference"
                table = _read_table(entries)
                return "table", table.by_difference if index == "difference" else read(index, depth + 1), table
            case [str() as name, *rest] if name in operations and len(rest) == _argument_count(name):
                return (name, *[read(argument, depth + 1) for argument in rest])
        leaf = read_leaf(part)
        if leaf is None:
            raise ValueError(f"not a formula: {str(part)[:200]}")
        return leaf

    return read(stored, 0)
