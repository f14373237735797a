"""The geometry of ``grid_window``: every method of the mask against the pairs of its definition."""

import json
import pickle

import numpy as np
import pytest
from support.cases.grid_windows import random_grid
from support.cases.random_attention import pairs_of

import cqsa_arrays as cqsa
from cqsa_arrays.plotting.masks import shown as plotted
from cqsa_arrays.scoring.definitions import in_intervals, key_intervals
from cqsa_arrays.scoring.masking import tables
from cqsa_arrays.scoring.masking.base import Mask
from cqsa_arrays.scoring.ranges import Range


def random_range(rng, stop):
    return Range(*sorted(rng.integers(0, stop + 1, 2).tolist()))


def keys_in(runs, keys):
    flags = np.zeros(keys, bool)
    for run in runs:
        flags[run.slice] = True
    return flags


def assert_shows(mask, shown, rng):
    queries, keys = shown.shape
    assert np.array_equal(pairs_of(mask, queries, keys), shown)  # each pair in exactly one layer
    assert np.array_equal(in_intervals(key_intervals(mask, 0, 0, np.arange(queries)), np.arange(keys)), shown)
    assert np.array_equal(mask.shows(*np.ogrid[:queries, :keys]), shown)
    assert (pairs_of(mask.outline, queries, keys) >= shown).all()
    assert Mask.from_dict(json.loads(json.dumps(mask.to_dict()))) == mask == pickle.loads(pickle.dumps(mask))
    for _ in range(4):
        rows = random_range(rng, queries)
        columns = random_range(rng, keys)
        assert mask.pairs(rows, columns) == shown[rows.slice, columns.slice].sum()
        assert np.array_equal(keys_in(mask.runs(rows), keys), shown[rows.slice].any(axis=0))
        number = rng.integers(len(mask.layers))
        layer = mask.layers[number]
        of_layer = pairs_of(layer, queries, keys)[rows.slice]
        assert layer.pairs(rows, columns) == of_layer[:, columns.slice].sum()
        assert (keys_in(layer.runs(rows), keys) >= of_layer.any(axis=0)).all()
        if len(rows):
            assert np.array_equal(tables.bounds(mask.tables(rows)[number], rows), layer.bounds(rows))


@pytest.mark.parametrize("seed", range(4))
def test_random_grids_show_the_pairs_of_the_definition(seed):
    rng = np.random.default_rng(seed)
    for _ in range(20):
        grid = random_grid(rng, max_cells=300)
        shown = grid.shown
        assert_shows(grid.mask, shown, rng)
        assert_shows(grid.mask.transposed(), shown.T, rng)
        first_row, first_key = rng.integers(0, grid.cells, 2).tolist()
        part = grid.mask.shifted(first_row).transposed().shifted(first_key).transposed()
        assert_shows(part, shown[first_row:, first_key:], rng)


def test_a_huge_grid_has_a_short_description_and_exact_counts():
    side = 10**6
    mask = cqsa.grid_window((side, side, side), 3, edges=("clip", "wrap", "clip"))
    cells = Range(0, side**3)
    assert mask.pairs(cells, cells) == (7 * side - 12) ** 2 * 7 * side
    assert len(mask.layers) == 49
    assert len(json.dumps(mask.to_dict())) < 150
    assert len(pickle.dumps(mask)) < 250
    assert str(mask) == f"window of 7 x 7 x 7 in a grid of {side} x {side} x {side}, wrapped along axis 1"


def test_the_forms_of_the_arguments():
    expected = cqsa.grid_window((4, 5), [(2, 2), (2, 2)], edges=["clip", "clip"])
    assert cqsa.grid_window([4, 5], 2) == cqsa.grid_window(np.array([4, 5]), np.int8(2)) == expected
    assert cqsa.grid_window((4, 5), (2, (2, 2))) == cqsa.grid_window((4, 5), np.full((2, 2), 2)) == expected
    assert cqsa.grid_window((4, 5), (1, 2)) == cqsa.grid_window((4, 5), [(1, 1), (2, 2)])
    assert cqsa.grid_window(7, [(1, 0)]) == cqsa.grid_window((7,), [(1, 0)])


@pytest.mark.parametrize(
    ("shape", "radius", "edges", "message"),
    [
        ((), 1, "clip", "shape: .* at least one axis"),
        ((4, 0), 1, "clip", "shape: found 0"),
        ((4, 2.0), 1, "clip", "shape: found 2.0"),
        (np.zeros((4, 4)), 1, "clip", r"shape: found an array .* image\.shape"),
        ((2**40, 2**40), 1, "clip", r"fewer than 2\*\*60 cells"),
        ((4, 4), -1, "clip", "radius: found -1"),
        ((4, 4), 1.5, "clip", "radius: found 1.5"),
        ((4, 4), None, "clip", "radius: found None"),
        ((4, 4, 4), (1, 2), "clip", r"each of the 3 axes.*\[\(before, after\)\]"),
        ((4,), (1, 2), "clip", "the one axis"),
        ((4, 4), [(1, 2, 3), 1], "clip", "a pair"),
        ((4, 4), 1, "reflect", "edges: found 'reflect'"),
        ((4, 4), 1, ["wrap"], "edges: .* each of the 2 axes"),
        ((4, 4), 1, ["wrap", True], "edges: found True"),
    ],
)
def test_bad_arguments(shape, radius, edges, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        cqsa.grid_window(shape, radius, edges=edges)


@pytest.mark.parametrize(
    "change",
    [
        {"shape": []},
        {"shape": [4, 0]},
        {"before": [1]},
        {"after": [1, -1]},
        {"wraps": [0, 1]},
        {"origins": 3},
        {"x": 1},
    ],
)
def test_a_damaged_record_is_refused(change):
    with pytest.raises(ValueError, match="not a mask"):
        Mask.from_dict(cqsa.grid_window((4, 4), 1).to_dict() | change)


def test_the_arrays_must_have_a_token_for_each_cell():
    x = np.zeros((15, 2))
    for mask in (cqsa.grid_window((4, 4), 1), cqsa.grid_window((4, 4), 1) | cqsa.causal()):
        with pytest.raises(cqsa.ArgumentError, match="it was made for 16 queries, but the inputs have 15"):
            cqsa.attention(x, x, x, mask=mask)


def test_a_plot_may_have_more_tokens_than_the_grid():
    picture = plotted(cqsa.grid_window((2, 2), (0, 1)), Range(0, 5), np.arange(5))
    assert picture.sum(axis=1).tolist() == [2, 2, 2, 2, 0]
