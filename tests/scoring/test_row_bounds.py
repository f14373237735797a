"""The bounds of each row of a launch are right, and take little more memory than the result."""

import tracemalloc

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking import joined_tables, tables
from cqsa_arrays.scoring.masking.tables import END, NOTHING
from cqsa_arrays.scoring.ranges import Range


def random_table(rng, first_row):
    """Return a table with empty pieces, open bounds and all slopes, whose pieces change from ``first_row`` on."""
    starts = first_row + np.cumsum(rng.integers(1, 6, rng.integers(0, 12)))
    pieces = []
    for start in (-END, *starts):
        low, high = rng.integers(-50, 50, 2)
        low_slope, high_slope = rng.integers(0, 2, 2)
        kinds = [(low, low_slope, high, high_slope), (-END, 0, high, high_slope), (low, low_slope, END, 0), NOTHING]
        pieces.append((start, *kinds[rng.integers(4)]))
    return np.array(pieces, np.int64).T


def row_by_row(table, rows):
    expected = np.empty((2, len(rows)), np.int64)
    for place, row in enumerate(range(rows.start, rows.stop)):
        _, low, low_slope, high, high_slope = [piece for piece in table.T.tolist() if piece[0] <= row][-1]
        expected[:, place] = low + low_slope * row, high + high_slope * row
    return expected


@pytest.mark.parametrize("first_row", [0, 1 << 59])
def test_random_tables(first_row):
    rng = np.random.default_rng(0)
    for _ in range(200):
        entries = [random_table(rng, first_row) for _ in range(3)]
        start = first_row + int(rng.integers(0, 30))
        rows = Range(start, start + int(rng.integers(0, 30)))
        expected = np.stack([row_by_row(table, rows) for table in entries], axis=1)
        np.testing.assert_array_equal(tables.bounds(entries[0], rows), expected[:, 0], strict=True)
        joined = np.concatenate(entries, axis=1)
        np.testing.assert_array_equal(joined_tables.bounds(joined, rows), expected, strict=True)


def test_the_bounds_of_long_segments_need_no_temporary_array_of_rows():
    rows = np.arange(1 << 18)
    mask = cqsa.window(127, 0) & cqsa.segments(rows >> 10)
    tracemalloc.start()
    bounds = mask.bounds(Range(0, len(rows)))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    np.testing.assert_array_equal(bounds, [np.maximum(rows - 127, rows >> 10 << 10), rows + 1])
    assert bounds.flags.c_contiguous  # or the launch would copy it
    assert peak_bytes < 1.25 * bounds.nbytes
