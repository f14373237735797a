"""``kernel_matrix`` beside the dense matrix."""

import gc
import pickle
import tracemalloc
import weakref
from concurrent.futures import ThreadPoolExecutor

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import prepare
from cqsa_arrays.operations.kernel_matrix.accuracy import Accuracy
from cqsa_arrays.operations.kernel_matrix.term_products import TermProducts
from cqsa_arrays.skipping.first_pass import FirstPass


def matern(squared_distance):
    r = np.sqrt(squared_distance) / 0.002
    return np.log(1 + r) - r


def wider_for_later_rows(squared_distance, query):
    return -squared_distance * 1e4 / (1 + query)


# Each score, and its values for the squared distances (N, M).
SCORES = {
    "narrow": (cqsa.gaussian(0.01), lambda squares: -squares / 2e-4),
    "wide": (cqsa.gaussian(0.5), lambda squares: -squares / 0.5),
    "laplacian": (cqsa.laplacian(0.002), lambda squares: -np.sqrt(squares) / 0.002),
    "matern": (matern, matern),
    "by row": (wider_for_later_rows, lambda squares: wider_for_later_rows(squares, np.arange(len(squares))[:, None])),
}
NARROW = SCORES["narrow"][0]


def dense(x, y, name="narrow"):
    x = np.asarray(x, "float64")
    y = np.asarray(y, "float64")
    squares = sum(np.square(x[:, None, axis] - y[:, axis]) for axis in range(x.shape[1]))
    return np.exp(SCORES[name][1](squares))


def assert_product(product, matrix, v, dtype):
    """The promise: an error that is small beside the row's sum times the largest element of the column."""
    assert product.dtype == dtype
    assert product.shape == (matrix @ v).shape
    # A score s has a relative error of some roundings, and so its exponential has |s| times as much.
    largest = np.maximum(matrix.max(axis=1), np.finfo("float64").tiny)
    row_scales = matrix.sum(axis=1) * (4 + abs(np.log(largest))) * 8 * np.finfo(dtype).eps + np.finfo(dtype).tiny
    assert (abs(product - matrix @ v) <= np.multiply.outer(row_scales, abs(v).max(axis=0))).all()


@pytest.fixture
def searches(monkeypatch):
    """The verdicts of all first passes."""
    verdicts = []
    run = FirstPass.run

    def recording(first):
        verdicts.append(run(first))
        return verdicts[-1]

    monkeypatch.setattr(FirstPass, "run", recording)
    return verdicts


@pytest.mark.parametrize("name", SCORES)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_random_products_equal_those_of_the_dense_matrix(name, dtype, searches):
    rng = np.random.default_rng([len(name), len(dtype), int(dtype[-2:])])
    for is_square in (True, False):
        dim = rng.integers(1, 3)
        x = rng.random((rng.integers(2500, 3000), dim)).astype(dtype)
        y = x if is_square else rng.random((rng.integers(2500, 3000), dim)).astype(dtype)
        matrix = cqsa.kernel_matrix(x, None if is_square else y, score=SCORES[name][0])
        expected = dense(x, y, name)
        assert (matrix.shape, matrix.T.shape, matrix.dtype) == (expected.shape, expected.T.shape, dtype)
        for columns in ((), (1,), (rng.integers(2, 9),)):
            v = rng.standard_normal((len(y), *columns)).astype(dtype)
            u = rng.standard_normal((len(x), *columns)).astype(dtype)
            assert_product(matrix @ v, expected, v, dtype)
            assert_product(matrix.T @ u, expected.T, u, dtype)
            assert np.array_equal(u.T @ matrix, (matrix.T @ u).T)
    assert len(searches) == (0 if name in ("wide", "by row") else 3)


def test_products_neither_search_nor_plan_again(searches, monkeypatch):
    x, y = np.random.default_rng(0).random((2, 4000, 2))
    matrix = cqsa.kernel_matrix(x, y, score=NARROW)
    assert len(searches) == 1
    first = matrix @ x[:, 0], matrix.T @ x[:, 0]
    monkeypatch.setattr(prepare, "plan_for", None)
    assert np.array_equal(first, (matrix @ x[:, 0], matrix.T @ x[:, 0]))
    assert [verdict.method for verdict in searches] == ["sorted", "sorted"]


def test_kernel_matrix_skips_less_of_a_row_than_the_rounding_of_its_largest_entry(monkeypatch):
    monkeypatch.setattr(Accuracy, "doubtful_rows", lambda *arguments: None)  # to see what the search leaves out
    monkeypatch.setattr(TermProducts, "expects_doubts", lambda *arguments: False)
    rng = np.random.default_rng(1)
    x = rng.random((3000, 2))
    y = np.concatenate([rng.random((2000, 2)), 0.5 + 1e-3 * rng.standard_normal((1000, 2))])
    expected = dense(x, y)
    left_out = expected * (cqsa.kernel_matrix(x, y, score=NARROW) @ np.eye(3000) == 0)
    assert np.count_nonzero(left_out > 2.0**-900) > 100_000
    assert (left_out.sum(axis=1) <= 2.0**-54 * expected.max(axis=1)).all()


def test_without_skipping_a_tiny_entry_meets_a_huge_element():
    x = np.linspace(0, 1, 4000)[:, None]
    v = np.where(np.arange(4000) == 0, 1e150, 1.0)
    product = cqsa.kernel_matrix(x, score=NARROW, options=cqsa.Options(skip=False)) @ v
    np.testing.assert_allclose(product, dense(x, x) @ v, rtol=1e-11)


def test_a_float64_vector_is_not_narrowed():
    rng = np.random.default_rng(2)
    x = rng.random((3000, 2), "float32")
    v = 1e100 * rng.standard_normal(3000)
    assert_product(cqsa.kernel_matrix(x, score=NARROW) @ v, dense(x, x), v, "float64")


def test_equal_points_use_the_symmetric_mode():
    x = np.random.default_rng(3).random((7000, 2))
    matrix = cqsa.kernel_matrix(x, x.copy(), score=SCORES["wide"][0])
    [multiplier] = matrix._products._multipliers.values()
    assert multiplier._planned[1].job.plan.kernel.startswith("symmetric")
    assert matrix.T is matrix
    assert_product((matrix @ x)[:100], dense(x[:100], x, "wide"), x, "float64")


@pytest.mark.parametrize("memory", [None, "12MiB"])
def test_later_changes_of_the_points_do_not_reach_the_products(tmp_path, memory):
    rng = np.random.default_rng(4)
    x = rng.random((50, 2))
    y = rng.random((60_000, 2))  # a copy does not fit its share of the smaller budget
    v = rng.standard_normal(len(y))
    expected = dense(x, y)
    with h5py.File(tmp_path / "y.h5", "w") as file:
        file.create_dataset("y", data=y, compression="gzip")
    matrix = cqsa.kernel_matrix(x, f"{tmp_path}/y.h5:/y", score=NARROW, memory=memory)
    x[:] = 0
    h5py.File(tmp_path / "y.h5", "w").close()
    assert_product(matrix @ v, expected, v, "float64")
    assert_product(matrix.T @ v[:50], expected.T, v[:50], "float64")


def test_points_larger_than_the_budget_and_the_budget_that_an_error_names(tmp_path):
    rng = np.random.default_rng(5)
    y = rng.random((1_000_000, 2))
    np.save(tmp_path / "y.npy", y)
    v = rng.standard_normal((len(y), 2))
    with pytest.raises(cqsa.BudgetError, match="Pass memory=") as refusal:
        cqsa.kernel_matrix(y[:4], tmp_path / "y.npy", score=NARROW, memory="1MiB")
    budget = refusal.value.needed_bytes
    assert budget < y.nbytes
    matrix = cqsa.kernel_matrix(y[:4], tmp_path / "y.npy", score=NARROW, memory=budget)
    tracemalloc.start()
    try:
        product = matrix @ v
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < budget
    assert_product(product, dense(y[:4], y), v, "float64")


def test_scipy_accepts_it():
    linalg = pytest.importorskip("scipy.sparse.linalg")
    rng = np.random.default_rng(6)
    x = rng.random((200, 2))
    y = rng.random((150, 2))
    b = rng.standard_normal(200)
    solution, info = linalg.cg(cqsa.kernel_matrix(x, score=NARROW), b, rtol=1e-10)
    assert info == 0
    np.testing.assert_allclose(dense(x, x) @ solution, b, atol=1e-8)
    wide = SCORES["wide"][0]
    eigenvalues = linalg.eigsh(cqsa.kernel_matrix(x, score=wide), 3, v0=b, return_eigenvectors=False)
    np.testing.assert_allclose(np.sort(eigenvalues), np.linalg.eigvalsh(dense(x, x, "wide"))[-3:])
    _, singular_values, _ = linalg.svds(cqsa.kernel_matrix(x, y, score=wide), 3, v0=b[:150])
    np.testing.assert_allclose(np.sort(singular_values), np.linalg.svd(dense(x, y, "wide"))[1][2::-1])


def test_threads_share_a_matrix_and_it_keeps_no_array_of_the_caller():
    rng = np.random.default_rng(7)
    x = rng.random((3000, 2))
    vectors = rng.standard_normal((8, 3000))
    matrix = cqsa.kernel_matrix(x, score=NARROW)
    with ThreadPoolExecutor(4) as pool:
        assert np.array_equal(list(pool.map(matrix.matvec, vectors)), [matrix @ v for v in vectors])
    references = weakref.ref(x), weakref.ref(vectors)
    del x, vectors
    gc.collect()
    assert [reference() is None for reference in references] == [True, True]


def test_lists_integers_and_rows_without_entries():
    def within_two(squared_distance):
        return np.log(np.maximum(1 - squared_distance / 4, 0))

    matrix = cqsa.kernel_matrix([0, 1, 50], [0, 1], score=within_two)
    np.testing.assert_allclose(matrix @ [4, 8], [10, 11, 0])
    assert (matrix @ np.zeros((2, 0))).shape == (3, 0)


POINTS = np.zeros((5, 2))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: cqsa.kernel_matrix(np.zeros((2, 5, 2)), score=NARROW), r"x: found shape \(2, 5, 2\)"),
        (
            lambda: cqsa.kernel_matrix(POINTS, np.zeros((4, 3)), score=NARROW),
            r"y: its points have 3 coordinates, but those of x have 2 \(shapes \(4, 3\) and \(5, 2\)\)",
        ),
        (lambda: cqsa.kernel_matrix(POINTS, np.zeros((0, 2)), score=NARROW), r"y: found shape \(0, 2\)"),
        (lambda: cqsa.kernel_matrix(POINTS.astype(complex), score=NARROW), "x: found dtype complex128"),
        (lambda: cqsa.kernel_matrix(POINTS, score=None), "score: found None"),
        (lambda: cqsa.kernel_matrix(POINTS, score=lambda product: product), "score: found a function that does not"),
        (lambda: cqsa.kernel_matrix(POINTS, score=NARROW) @ np.ones(5, complex), "Multiply v.real and v.imag"),
        (lambda: cqsa.kernel_matrix(POINTS, score=NARROW, options=cqsa.Options(durable=True)), "durable: "),
        (lambda: cqsa.kernel_matrix(POINTS, score=NARROW) @ np.zeros(4), r"v: found shape \(4,\); expected \(5,\)"),
        (lambda: POINTS @ cqsa.kernel_matrix(POINTS, score=NARROW), r"u: found shape \(5, 2\)"),
        (lambda: cqsa.kernel_matrix(POINTS, score=NARROW) @ np.zeros((5, 4, 1)), r"v: found shape \(5, 4, 1\)"),
        (lambda: cqsa.kernel_matrix(POINTS, score=NARROW) @ [[[0.0]] * 5], "v: .*a vector or a matrix"),
        (lambda: cqsa.kernel_matrix(POINTS, score=NARROW).matvec(POINTS[:4]), r"\(5, columns\) or \(..., 5\)"),
    ],
)
def test_bad_arguments_are_named(call, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        call()


def test_a_masked_element_is_not_taken_for_its_stored_number():
    v = np.ma.masked_equal([1.0, 2.0, -9999.0, 4.0, 5.0], -9999)
    assert np.isnan(cqsa.kernel_matrix(POINTS, score=NARROW) @ v).all()


def test_it_does_not_pass_for_an_array_or_a_pickle():
    with pytest.raises(TypeError, match="never stored"):
        np.asarray(cqsa.kernel_matrix(POINTS, score=NARROW))
    with pytest.raises(TypeError, match="call kernel_matrix in the process"):
        pickle.dumps(cqsa.kernel_matrix(POINTS, score=NARROW))


def labelled_points(kind, labels, points, tmp_path):
    pd = pytest.importorskip("pandas")
    xr = pytest.importorskip("xarray")
    if kind == "pandas":
        return pd.DataFrame(points, index=labels)
    array = xr.DataArray(points, dims=("site", "axis"), coords={"site": labels})
    if kind == "xarray":
        return array
    path = tmp_path / f"{labels[0]}.h5"
    with h5py.File(path, "w") as file:
        file["points"] = points
        for axis, name in enumerate(array.dims):
            file[name] = array[name].values
            file[name].make_scale(name)
            file["points"].dims[axis].attach_scale(file[name])
    return f"{path}:/points"


@pytest.mark.parametrize("kind", ["pandas", "xarray", "file"])
@pytest.mark.parametrize("are_equal_points", [False, True])
def test_labels_that_contradict_the_positions_are_refused(kind, are_equal_points, tmp_path, caplog):
    pd = pytest.importorskip("pandas")
    rng = np.random.default_rng(8)
    x, y = rng.random((2, 6, 2))
    y = x if are_equal_points else y
    rows = np.arange(10, 16)
    columns = np.arange(20, 26)
    points = labelled_points(kind, rows, x, tmp_path), labelled_points(kind, columns, y, tmp_path)
    matrix = cqsa.kernel_matrix(*points, score=SCORES["wide"][0])
    for path in tmp_path.iterdir():
        path.unlink()
    expected = dense(x, y, "wide")
    v = rng.standard_normal(6)
    products = [
        (columns, expected, lambda labels: matrix @ pd.Series(v, labels)),
        (columns, expected, lambda labels: matrix.dot(labelled_points("xarray", labels, v[:, None], None))[:, 0]),
        (columns, expected, lambda labels: matrix.matvec(pd.DataFrame([v], columns=labels))[0]),
        (rows, expected.T, lambda labels: matrix.T @ pd.Series(v, labels)),
        (rows, expected.T, lambda labels: matrix.rmatvec(pd.Series(v, labels))),
    ]
    for labels, factor, multiply in products:
        for given in labels, labels + 1, labels + 10:
            np.testing.assert_allclose(multiply(given), factor @ v)
        with pytest.raises(cqsa.ArgumentError, match=r"v: its labels .* of the kernel matrix.*reindex"):
            multiply(labels[::-1])
    shuffled = pd.Series(v, columns).sort_values()
    np.testing.assert_allclose(matrix @ shuffled.reindex(columns), expected @ v)
    matrix @ v
    cqsa.kernel_matrix(x, score=NARROW) @ pd.Series(v, rows)
    assert not caplog.text
