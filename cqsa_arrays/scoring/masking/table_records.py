"""Read and check a table of pieces, which a record stores as five lists or as a ``Packed`` matrix."""

from __future__ import annotations

import numpy as np

from ...system.binary_tables import BinaryTable
from ...system.json_text import Packed
from .tables import END, HIGH, LOW, START, Table

_ROWS = 5


def read_table(stored: object) -> Table | None:
    """Return the table of a record in either form; None if it is invalid. Releases before 0.10.8 listed all tables."""
    try:
        if isinstance(stored, (str, BinaryTable)):
            table = Packed.from_stored(stored, _ROWS).matrix
        else:
            table = _of_lists(stored)
    except (ValueError, OverflowError):
        return None
    return table if _is_valid(table) else None


def _of_lists(rows: object) -> Table:
    """Raises ValueError unless ``rows`` are equally long lists of integers, and OverflowError for more than 64 bits."""
    if not isinstance(rows, list) or len(rows) != _ROWS:
        raise ValueError("not the rows of a table")
    # A table may have millions of numbers, so only built-in functions loop over them.
    if not all(isinstance(row, list) and set(map(type, row)) == {int} for row in rows):
        raise ValueError("not lists of integers")
    return np.array(rows, np.int64)


def _is_valid(table: Table) -> bool:
    if not table.size or table.min() < -2 * END or table.max() > 2 * END:
        return False
    for slopes in (table[LOW[1]], table[HIGH[1]]):
        if slopes.min() < 0 or slopes.max() > 1:
            return False
    starts = table[START]
    return bool(starts[0] == -END and (starts[:-1] < starts[1:]).all())
