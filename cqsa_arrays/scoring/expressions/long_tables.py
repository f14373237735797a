"""The memory of long tables. A tree's tables are long if they hold more than ``MAX_ENTRIES`` numbers in all."""

from __future__ import annotations

import numpy as np

from .formula import MAX_ENTRIES
from .tree import PADDING, Node, nodes_of, of_tokens, tables_of


def has_long_tables(node: Node | None) -> bool:
    """Whether the distinct tables of a tree are so long that the budget counts them."""
    return node is not None and sum(map(len, tables_of(node))) > MAX_ENTRIES


def host_bytes(node: Node, compute_dtype: str) -> int:
    """Return the bytes of a tree's tables, and of the copies that ``Table.padded`` makes for kernels."""
    itemsize = np.dtype(compute_dtype).itemsize
    entry_bytes = 8 if compute_dtype == "float64" else 8 + itemsize
    size_bytes = sum((len(table) + 2 * PADDING) * entry_bytes for table in tables_of(node))
    # A table of key - query also has a reversed copy.
    of_differences = {table for _, index, table in nodes_of(node, "table") if _is_difference(index)}
    return size_bytes + sum((len(table) + 2 * PADDING) * itemsize for table in of_differences)


def _is_difference(index: Node) -> bool:
    of_query, of_key, _ = of_tokens(index) or (0, 0, 0)
    return of_query != 0 and of_key != 0
