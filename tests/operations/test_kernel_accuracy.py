"""Products of a kernel matrix that skips entries are accurate in every row, whatever the range of the vector."""

from collections import defaultdict

import ml_dtypes
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.operations.kernel_matrix import multiplier
from cqsa_arrays.operations.kernel_matrix.accuracy import is_wide

N = 2000
WIDTH = 0.01
RNG = np.random.default_rng(0)
X, Y = RNG.random((2, N, 2)) * [1, 0.05]
NOISE = RNG.standard_normal(N)
SCORES = {"built in": cqsa.gaussian(WIDTH), "formula": lambda squared_distance: 3 - squared_distance / (2 * WIDTH**2)}
WIDE = {
    "scalings": lambda along, span: np.exp(span * (along - 0.5)),
    "both signs": lambda along, span: NOISE * np.exp(span * (along - 0.5)),
    "a step": lambda along, span: np.where(along < 0.5, 1, np.exp(-span / 2)),
    "zeros": lambda along, span: 1.0 * (along < 0.5),
    "one element": lambda along, span: 1.0 * (along == along[0]),
    "one of two columns": lambda along, span: np.stack([NOISE, np.exp(span * (along - 0.5))], axis=1),
}


@pytest.fixture(autouse=True)
def products(monkeypatch):
    """Make small matrices skip, and list the number of rows of each product that is computed."""
    rows = []
    multiply = multiplier.Multiplier.multiply

    def counted(self, v):
        product = multiply(self, v)
        rows.append(len(product))
        return product

    monkeypatch.setattr(multiplier.Multiplier, "multiply", counted)
    monkeypatch.setattr("cqsa_arrays.skipping.first_pass.MIN_SAVED_FLOPS", 0)
    monkeypatch.setattr("cqsa_arrays.skipping.first_pass.MIN_TOKEN_PAIRS", defaultdict(int))
    return rows


@pytest.mark.parametrize("case", WIDE)
@pytest.mark.parametrize(
    ("y", "score", "dtype", "span", "tolerance"),
    [(X, "built in", "f8", 600, 1e-11), (Y, "formula", "f8", 600, 1e-11), (Y, "built in", "f4", 80, 1e-4)],
    ids=["symmetric", "formula", "float32"],
)
def test_a_wide_vector_is_as_accurate_as_without_skipping(case, y, score, dtype, span, tolerance):
    x = X.astype(dtype)
    y = y.astype(dtype)
    matrix = cqsa.kernel_matrix(x, y, score=SCORES[score], device="cpu")
    dense = cqsa.kernel_matrix(x, y, score=SCORES[score], device="cpu", options=cqsa.Options(skip=False))
    for skipping, whole, points in (matrix, dense, y), (matrix.T, dense.T, x):
        v = WIDE[case](points[:, 0].astype("f8"), span).astype(dtype)
        flushed = (2.0**-900 if dtype == "f8" else 2.0**-80) * abs(v).max(axis=0)
        assert (abs(skipping @ v - whole @ v) <= tolerance * (whole @ abs(v)) + flushed).all()


@pytest.mark.parametrize("dtype", ["bool", "uint8", "uint64", "int8", "float16", ml_dtypes.bfloat16])
def test_a_vector_of_any_type_gives_the_product_of_its_values(dtype, products):
    matrix = cqsa.kernel_matrix(X, score=SCORES["built in"], device="cpu")
    step = WIDE["zeros"](X[:, 0], 0)
    np.testing.assert_array_equal(matrix @ step.astype(dtype), matrix @ step)
    products.clear()
    matrix @ np.ones(N, dtype)
    assert products == [N]


def test_an_ordinary_vector_takes_one_product(products):
    matrix = cqsa.kernel_matrix(X, score=SCORES["built in"], device="cpu")
    squares = ((X[:, None] - X) ** 2).sum(-1)
    cancelling = np.linalg.solve(np.exp(-squares / (2 * WIDTH**2)) + 1e-9 * np.eye(N), NOISE)
    vectors = [NOISE, np.ones(N), np.zeros(N), np.exp(NOISE), 1.0 * (NOISE > 0), np.sin(9 * X[:, 0]), cancelling]
    for v in vectors:
        matrix @ v
    assert products.count(N) == len(vectors)
    assert sum(products) < (len(vectors) + 0.01) * N


def test_rows_are_computed_again_within_a_small_budget():
    v = WIDE["scalings"](X[:, 0], 600) * (NOISE > 0)
    matrix = cqsa.kernel_matrix(X, score=SCORES["built in"], device="cpu", memory="4MiB")
    squares = ((X[:, None] - X) ** 2).sum(-1)
    np.testing.assert_allclose(matrix @ v, np.exp(-squares / (2 * WIDTH**2)) @ v, rtol=1e-11)


@pytest.mark.parametrize(("first", "others", "last"), [(1e30, 1e-15, 1e-15), (1e30, 1e-15, 0), (-1, -1e-36, -1e-36)])
def test_a_float32_vector_may_have_any_span(first, others, last):
    x = np.linspace(0, 30, 300, dtype="f4")[:, None]
    v = np.array([[1, first], *[[1, others]] * 298, [1, last]], "f4")
    matrix = cqsa.kernel_matrix(x, score=cqsa.gaussian(1))
    expected = np.exp(-0.5 * (x.astype("f8") - x.T) ** 2) @ v
    for product in (matrix @ v, (v.T @ matrix).T):
        assert product.dtype == "float32"
        np.testing.assert_allclose(product, expected, rtol=1e-5)


def test_ordinary_vectors_stay_in_float32():
    x = np.linspace(0, 30, 300, dtype="f4")
    for v in (x, x * 1e30, x == 0, np.exp(-x), np.exp(-(x**2)), 0 * x):
        assert not is_wide(v.astype("f4")[:, None])


@pytest.mark.parametrize("dtype", ["?", "i1", "u2", "f2", ml_dtypes.bfloat16])
def test_a_vector_of_a_narrow_type_is_multiplied(dtype):
    x = np.linspace(0, 3, 20, dtype="f4")[:, None]
    v = (np.arange(20) % 3).astype(dtype)
    expected = np.exp(-0.5 * (x.astype("f8") - x.T) ** 2) @ v.astype("f8")
    np.testing.assert_allclose(cqsa.kernel_matrix(x, score=cqsa.gaussian(1)) @ v, expected, rtol=1e-5)
