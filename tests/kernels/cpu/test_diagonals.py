"""The diagonal kernel: random windows with every kind of score, special values, and the same bits for any division."""

import numpy as np
import pytest
from support.cases.dense import assert_close
from support.cases.grid_windows import Grid, random_grid

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.diagonal_tiles import Shape, best_tiling, least_tiling
from cqsa_arrays.kernels.cpu.diagonals import DiagonalKernel
from cqsa_arrays.kernels.cpu.tiles import largest_scratch_bytes
from cqsa_arrays.operations.attention.diagonals import (
    MAX_LINE_DIM,
    MAX_LINE_KEYS,
    MIN_LINE_ROWS,
    VALUE_WEIGHT,
    diagonals_for,
)
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.block_statistics import BlockStatistics
from cqsa_arrays.scoring.masking.condition import as_mask
from cqsa_arrays.scoring.masking.diagonals import diagonals_of
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.scoring.scores.score import DotProduct

IMAGE = Grid((7, 45), [(1, 2), (3, 3)], ["wrap", "clip"])


@pytest.fixture
def launches(monkeypatch):
    """Collect the first query of each launch of the kernel."""
    starts = []
    compute = DiagonalKernel.compute

    def counted(self, queries, start, *arguments, **more):
        starts.append(start)
        compute(self, queries, start, *arguments, **more)

    monkeypatch.setattr(DiagonalKernel, "compute", counted)
    return starts


@np.errstate(all="ignore")
def softmax_mean(scores, shown, v):
    """Return the output and the log-sum-exp. Hidden scores and values have no effect, whatever they are."""
    scores = np.where(shown, scores, -np.inf)
    largest = scores.max(-1, keepdims=True)
    weights = np.exp(scores - np.where(largest == -np.inf, 0, largest))
    total = weights.sum(-1, keepdims=True)
    terms = (weights / np.where(total == 0, 1, total))[..., None] * v[..., None, :, :]
    return np.where(shown[..., None], terms, 0).sum(-2), (largest + np.log(total))[..., 0]


def squares(q, k, widths=1.0):
    return np.square((q[..., None, :].astype("f8") - k[..., None, :, :]) / widths).sum(-1)


def scored(kind, q, k):
    """Return the arguments of a kind of score, and its scores."""
    cells, dim = q.shape[-2:]
    query, key = np.ogrid[:cells, :cells]
    products = q.astype("f8") @ k.swapaxes(-1, -2) / dim**0.5
    widths = np.linspace(1, 2, dim) * dim**0.5
    numbers = np.sin(np.arange(2 * cells + 1))
    table = cqsa.table(numbers[:cells])
    by_distance = cqsa.table(numbers)

    def formula(product, query, key):
        return product * table[query] + table[key] + by_distance[key - query] + (key + query) / cells

    match kind:
        case "product":
            return {}, products
        case "softcap":
            return {"softcap": 2}, 2 * np.tanh(products / 2)
        case "gaussian":
            return {"score": cqsa.gaussian(dim**0.5)}, -squares(q, k, dim**0.5) / 2
        case "laplacian":
            return {"score": cqsa.laplacian(0.3)}, -np.sqrt(squares(q, k, 0.3))
        case "bandwidths":
            return {"score": cqsa.gaussian(widths)}, -squares(q, k, widths) / 2
        case "alibi":
            return {"bias": cqsa.alibi(0.02, 3)}, products - 0.02 * abs(query + 3 - key)
    with_tables = products * numbers[query] + numbers[key] + numbers[key - query + cells] + (key + query) / cells
    return {"score": formula}, with_tables


@pytest.mark.parametrize("kind", ["product", "softcap", "gaussian", "laplacian", "bandwidths", "alibi", "formula"])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_every_score(kind, dtype, launches):
    rng = np.random.default_rng(0)
    q = rng.standard_normal((4, IMAGE.cells, 11)).astype(dtype)
    k, v = rng.standard_normal((2, 2, IMAGE.cells, 11)).astype(dtype)
    arguments, scores = scored(kind, q, k.repeat(2, 0))
    out, lse = softmax_mean(scores, IMAGE.shown, v.repeat(2, 0))
    tolerance = 2e-5 if dtype == "f4" else 1e-13
    assert_close(cqsa.attention(q, k, v, mask=IMAGE.mask, **arguments), out, tolerance)
    launches.clear()
    assert_close(cqsa.log_sum_exp(q, k, mask=IMAGE.mask, **arguments), lse, tolerance)
    assert launches == [0]


def test_a_table_that_a_diagonal_would_read_backwards_takes_the_panels():
    """No function of a user has such an index, but a record may."""
    for index, is_taken in (("key", True), (("subtract", 9.0, "key"), False), (("add", "query", "key"), False)):
        score = DotProduct(1.0, formula=("table", index, cqsa.table([1, 2])))
        assert bool(diagonals_for(Attention(IMAGE.mask, score), {"q": (1, 1, IMAGE.cells, 1)}, 1)) == is_taken


@pytest.mark.parametrize("dtype", ["f4", pytest.param("f8", marks=pytest.mark.slow)])
def test_random_grids_hide_nan_behind_masks_and_biases_of_the_keys(dtype, launches):
    rng = np.random.default_rng(1)
    for _ in range(25):
        grid = random_grid(rng, max_cells=400)
        query, key = np.ogrid[: grid.cells, : grid.cells]
        q, k = rng.standard_normal((2, 2, grid.cells, rng.choice([1, 3, 9, 27]))).astype(dtype)
        v = rng.standard_normal((2, grid.cells, rng.choice([1, 2, 10]))).astype(dtype)
        sea = rng.random((2, 1, grid.cells)) < 0.8
        ice = rng.random(grid.cells) < 0.1
        bias = np.where(rng.random(grid.cells) < 0.1, -np.inf, rng.standard_normal(grid.cells)).astype(dtype)
        mask, shown = grid.mask & sea & ~as_mask(ice), grid.shown & sea & ~ice & (bias > -np.inf)
        if rng.random() < 0.3:
            mask, shown = mask & cqsa.causal(2) & ~cqsa.window(0, 0), shown & (key <= query + 2) & (key != query)
        is_hidden = ~shown.any(axis=1)
        k[is_hidden] = v[is_hidden] = np.nan
        q[0, rng.integers(grid.cells)] = k[0, rng.integers(grid.cells)] = v[1, rng.integers(grid.cells)] = np.nan
        launches.clear()
        out = cqsa.attention(q, k, v, mask=mask, bias=bias, score=cqsa.gaussian(2))
        means, _ = softmax_mean(bias - squares(q, k, 2) / 2, shown, v)
        assert_close(out, np.where(shown.any(axis=-1, keepdims=True), means, np.nan))
        assert launches


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_the_largest_values_do_not_overflow_and_infinities_stay_in_their_windows(dtype):
    largest = np.finfo(dtype).max
    q = np.zeros((IMAGE.cells, 1), dtype)
    v = np.full((IMAGE.cells, 2), largest / 1.01, dtype)
    v[100, 1] = np.inf
    out = cqsa.attention(q, q, v, mask=IMAGE.mask)
    assert np.array_equal(np.isinf(out[:, 1]), IMAGE.shown[:, 100])
    others = out[~IMAGE.shown[:, 100]]
    assert_close(others / largest, np.full(others.shape, 1 / 1.01), 1e-6)


@pytest.mark.parametrize("unit", [1e-13, 1e-7, 1e10])
def test_distances_in_any_unit(unit):
    x, v = np.random.default_rng(2).standard_normal((2, IMAGE.cells, 3))
    x = (x * unit * 30).astype("f4")
    out = cqsa.attention(x, x, v.astype("f4"), mask=IMAGE.mask, score=cqsa.gaussian(unit * 30))
    assert_close(out, softmax_mean(-squares(x, x, unit * 30) / 2, IMAGE.shown, v)[0], 2e-6)


def test_long_vectors_and_large_windows_stay_accurate():
    rng = np.random.default_rng(3)
    x, v = rng.standard_normal((2, IMAGE.cells, 300), "f4")
    out = cqsa.attention(x, x, v[:, :1], mask=IMAGE.mask, score=cqsa.gaussian(15))
    assert_close(out, softmax_mean(-squares(x, x, 15) / 2, IMAGE.shown, v[:, :1])[0], 1e-6)
    # Equal terms are all rounded in the same direction.
    x = np.zeros((100 * 100, 1), "f4")
    out = cqsa.attention(x, x, x + np.float32(0.1), mask=cqsa.grid_window((100, 100), (45, 20)))
    assert abs(out / np.float32(0.1) - 1).max() < 3e-7


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_the_bits_depend_neither_on_parts_nor_on_tiles_nor_on_threads(dtype):
    rng = np.random.default_rng(4)
    for _ in range(15):
        grid = random_grid(rng, max_cells=3000)
        q, k, v = rng.standard_normal((3, 1, 1, grid.cells, 3)).astype(dtype)
        v[..., rng.integers(grid.cells), :] = np.inf  # some rows are computed again
        attention = Attention(grid.mask, cqsa.gaussian(1))
        diagonals = diagonals_of(grid.mask)
        kernel = DiagonalKernel(dtype, attention, diagonals, 3)
        shape = Shape(q.itemsize, 3, 3)
        steps = Range(0, grid.cells).split(rng.integers(grid.cells // 3, grid.cells) + 1)
        states = []
        for tiling, threads, part_rows in (
            (best_tiling(diagonals, shape, grid.cells), 1, grid.cells),
            (least_tiling(diagonals, shape), 2, grid.cells),
            (best_tiling(diagonals, shape, 100), 3, 37),
        ):
            state = BlockStatistics.empty((1, 1, grid.cells), 3, dtype)
            state.acc[...] = 0
            scratch = [np.full(tiling.scratch_bytes(shape), 255, np.uint8) for _ in range(threads)]
            for keys in steps:
                blocks = [(keys.start, k[:, :, keys.slice], v[:, :, keys.slice])]
                for rows in Range(0, grid.cells).split(part_rows):
                    targets = tuple(array[:, :, rows.slice] for array in (state.acc, state.m, state.l))
                    kernel.compute(q[:, :, rows.slice], rows.start, blocks, attention, None, [], targets, scratch)
            states.append([np.nan_to_num(array).tobytes() for array in (state.acc, state.m, state.l)])
        assert states[0] == states[1] == states[2]


@pytest.mark.parametrize(
    ("mask", "differences"),
    [
        (cqsa.window(4, 2, offset=-3), range(-7, 0)),
        (cqsa.window(9, 9) & cqsa.causal(), range(-9, 1)),
        (cqsa.window(2, 2) & ~cqsa.window(0, 0), [-2, -1, 1, 2]),
        (cqsa.visible(lambda query, key: (abs(key - query) == 100) | (key == query)), [-100, 0, 100]),
    ],
)
def test_narrow_windows_in_a_line(mask, differences, launches):
    rng = np.random.default_rng(5)
    q = rng.standard_normal((MIN_LINE_ROWS + 50, 2))
    k, v = rng.standard_normal((2, MIN_LINE_ROWS - 20, 2))  # the last rows see no key
    keys = np.arange(len(q))[:, None] + np.array(differences)
    exists = (keys >= 0) & (keys < len(k))
    keys = keys.clip(0, len(k) - 1)
    scores = np.einsum("qd,qkd->qk", q, k[keys]) / 2**0.5
    expected, _ = softmax_mean(scores[:, None], exists[:, None], v[keys])
    whole = cqsa.attention(q, k, v, mask=mask)
    assert launches
    assert_close(whole, expected[:, 0], 1e-13)
    assert np.array_equal(whole, cqsa.attention(q, k, v, mask=mask, options=cqsa.Options(chunks=1)))
    assert_close(cqsa.attention(q, k, v, mask=mask, options=cqsa.Options(chunks=7)), expected[:, 0], 1e-13)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_line_needs_no_more_scratch_than_panels(dtype):
    """So budgets and unfinished jobs of earlier releases still fit."""
    diagonals = diagonals_of(cqsa.window(MAX_LINE_KEYS - 1, 0))
    for value_dim in range(MAX_LINE_DIM // VALUE_WEIGHT):
        for head_dim in range(1, MAX_LINE_DIM - VALUE_WEIGHT * value_dim + 1):
            shape = Shape(np.dtype(dtype).itemsize, head_dim, value_dim)
            of_panels = largest_scratch_bytes(dtype, 1, head_dim, value_dim, lean=True)
            assert least_tiling(diagonals, shape).scratch_bytes(shape) <= of_panels


def test_wide_windows_of_long_vectors_take_the_panels():
    shapes = {"q": (1, 1, 500 * 500, 128)}
    for radius, is_taken in ((3, True), (100, False)):
        attention = Attention(cqsa.grid_window((500, 500), radius), DotProduct(1.0))
        assert bool(diagonals_for(attention, shapes, 128)) == is_taken
