"""A kernel matrix as a ``LinearOperator`` of any SciPy from 1.13 on, and without SciPy."""

import copy
import subprocess
import sys

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.operations.kernel_matrix.products import Products

scipy = pytest.importorskip("scipy")
linalg = pytest.importorskip("scipy.sparse.linalg")
HAS_BATCHES = np.lib.NumpyVersion(scipy.__version__) >= "1.18.0"
N = 12
RNG = np.random.default_rng(0)
X, Y = RNG.random((2, N))
DIAGONAL = RNG.random(N)
OTHER = RNG.standard_normal((N, N))


def both(x=X, y=Y):
    """Return a kernel matrix, which is not symmetric by default, and its entries."""
    return cqsa.kernel_matrix(x, y, score=cqsa.laplacian(1)), np.exp(-abs(x[:, None] - y))


@pytest.fixture
def products(monkeypatch):
    """The number of columns in each product."""
    counts = []
    multiply = Products.multiply

    def counting(self, vectors, axis, **options):
        counts.append(vectors.columns(axis).shape[1])
        return multiply(self, vectors, axis, **options)

    monkeypatch.setattr(Products, "multiply", counting)
    return counts


SPARSE = scipy.sparse.diags_array(DIAGONAL)
# For each expression: its operator from the kernel matrix, and its entries from the dense one.
EXPRESSIONS = {
    "itself": (linalg.aslinearoperator, lambda a: a),
    "copy": (copy.copy, lambda a: a),
    "adjoint": (lambda k: k.H, lambda a: a.T),
    "scaled": (lambda k: 2.5 * k, lambda a: 2.5 * a),
    "scaled by NumPy": (lambda k: np.float64(2) * k * 3 / 4, lambda a: 1.5 * a),
    "plus sparse": (lambda k: k + SPARSE, lambda a: a + SPARSE),
    "sparse plus": (lambda k: scipy.sparse.csr_matrix(SPARSE) + k, lambda a: a + SPARSE),
    "dense minus": (lambda k: OTHER - k, lambda a: OTHER - a),
    "two sums": (lambda k: 2 * k + SPARSE - OTHER, lambda a: 2 * a + SPARSE - OTHER),
    "negative": (lambda k: OTHER + -k / 2, lambda a: OTHER - a / 2),
    "normal equations": (lambda k: k.T @ k + SPARSE, lambda a: a.T @ a + SPARSE),
    "power": (lambda k: k**2 + OTHER, lambda a: a @ a + OTHER),
    "transposed sum": (lambda k: (k + OTHER).T + OTHER, lambda a: a.T + OTHER.T + OTHER),
    "between operators": (
        lambda k: linalg.aslinearoperator(OTHER) @ (k @ linalg.aslinearoperator(SPARSE)),
        lambda a: OTHER @ a * DIAGONAL,
    ),
}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", EXPRESSIONS)
def test_expressions_multiply_like_their_dense_matrices_and_all_columns_at_once(name, products):
    matrix, dense = both()
    make_operator, make_entries = EXPRESSIONS[name]
    operator = make_operator(matrix)
    entries = np.asarray(make_entries(dense))
    assert isinstance(operator, linalg.LinearOperator)
    rng = np.random.default_rng(1)
    for columns in (), (1,), (5,), (N,):
        v = rng.standard_normal((N, *columns))
        products.clear()
        np.testing.assert_allclose(operator @ v, entries @ v, strict=True)
        np.testing.assert_allclose(operator.dot(v), entries @ v, strict=True)
        np.testing.assert_allclose(operator.H @ v, entries.T @ v, strict=True)
        np.testing.assert_allclose(v.T @ operator, v.T @ entries, strict=True)
        assert set(products) == {v.size // N}
    np.testing.assert_allclose(operator.rmatvec(v[0]), entries.T @ v[0], strict=True)


def test_an_added_operator_gets_vectors_as_vectors():
    matrix, dense = both()
    diagonal = linalg.LinearOperator((N, N), matvec=lambda v: DIAGONAL * v, dtype=float)  # wrong for a column
    np.testing.assert_allclose((matrix + diagonal) @ X, dense @ X + DIAGONAL * X)


@pytest.mark.parametrize("term", [0.1, DIAGONAL, OTHER.tolist()], ids=["number", "vector", "list"])
def test_other_terms_are_refused_with_advice(term):
    matrix, _ = both()
    for add in (lambda: matrix + term, lambda: term - matrix, lambda: 2 * matrix - term):
        with pytest.raises(TypeError, match=r"aslinearoperator.*eye_array"):
            add()
    with pytest.raises(TypeError, match="aslinearoperator"):
        SPARSE @ matrix
    with pytest.raises(ValueError, match="shape mismatch"):
        matrix + OTHER[1:]


def test_solvers_accept_expressions():
    matrix, dense = both(X, X)
    solution, _ = linalg.cg(2 * matrix + SPARSE, Y, rtol=1e-12)
    np.testing.assert_allclose((2 * dense + SPARSE) @ solution, Y)
    np.testing.assert_allclose(linalg.expm_multiply(-matrix, OTHER, traceA=-N), scipy.linalg.expm(-dense) @ OTHER)
    tall, dense = both(X, Y[:2])
    np.testing.assert_allclose(linalg.lsqr(tall, Y, atol=0, btol=0)[0], np.linalg.lstsq(dense, Y, rcond=None)[0])


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("batch", [(0,), (1,), (3,), (N + 1,), (2, 3), (N, N), (2, 1, 3, 2)])
def test_batches_are_rows_and_stacks_are_matrices(batch, products):
    matrix, dense = both(X[:7])
    rng = np.random.default_rng(2)
    rows = rng.standard_normal((*batch, N))
    np.testing.assert_allclose(matrix.matvec(rows), rows @ dense.T, strict=True)
    assert len(products) == 1
    np.testing.assert_allclose(matrix.rmatvec(rows[..., :7]), rows[..., :7] @ dense, strict=True)
    np.testing.assert_allclose(rows @ matrix.T, rows @ dense.T, strict=True)
    stack = rng.standard_normal((*batch, N, 2))
    np.testing.assert_allclose(matrix @ stack, dense @ stack, strict=True)
    if HAS_BATCHES:
        np.testing.assert_allclose((2 * matrix).matvec(rows), 2 * rows @ dense.T, strict=True)
        np.testing.assert_allclose((2 * matrix) @ stack, 2 * dense @ stack, strict=True)


@pytest.mark.parametrize("gets_batches", [False, True])
def test_matvec_takes_columns_unless_they_may_be_a_batch(gets_batches, monkeypatch):
    assert cqsa.KernelMatrix._gets_batches == HAS_BATCHES
    monkeypatch.setattr(cqsa.KernelMatrix, "_gets_batches", gets_batches)
    matrix, dense = both(X[:7])
    for columns in 1, 3, N:
        v = OTHER[:, :columns]
        if gets_batches and columns == N:
            with pytest.raises(cqsa.ArgumentError, match=r"K @ v for columns, or v @ K\.T for rows"):
                matrix.matvec(v)
        else:
            np.testing.assert_allclose(matrix.matvec(v), dense @ v, strict=True)
    np.testing.assert_allclose(matrix @ OTHER, dense @ OTHER)
    np.testing.assert_allclose(OTHER @ matrix.T, OTHER @ dense.T)


@pytest.mark.parametrize(
    "expression",
    [lambda k: 2 * k, lambda k: SPARSE - k, lambda k: (k + SPARSE).T, lambda k: k @ k / 2, lambda k: k**2],
)
def test_expressions_keep_the_labels_of_the_points(expression):
    pd = pytest.importorskip("pandas")
    points = pd.DataFrame(X, [f"site {i}" for i in range(N)])
    matrix = cqsa.kernel_matrix(points, score=cqsa.gaussian(1))
    operator = expression(matrix)
    v = pd.Series(np.arange(N) ** 2.0, points.index)
    np.testing.assert_array_equal(operator @ v, operator @ v.values)
    for multiply in operator.__matmul__, operator.matvec, operator.rmatvec, lambda v: operator.matmat(v.to_frame()):
        with pytest.raises(cqsa.ArgumentError, match="v: its labels"):
            multiply(v[::-1])
    other = cqsa.kernel_matrix(points[::-1], score=cqsa.gaussian(1))
    for combine in operator.__add__, operator.__matmul__:
        with pytest.raises(cqsa.ArgumentError, match="points in one order"):
            combine(other)


@pytest.mark.skipif(not HAS_BATCHES, reason="SciPy has batches from version 1.18 on")
@pytest.mark.filterwarnings("error")
def test_an_expression_takes_a_square_batch_for_rows():
    matrix, dense = both()
    np.testing.assert_allclose((2 * matrix).matvec(OTHER), 2 * OTHER @ dense.T)
    np.testing.assert_allclose((2 * matrix).T.matvec(OTHER), 2 * OTHER @ dense)
    np.testing.assert_allclose((2 * matrix).rmatvec(OTHER), 2 * OTHER @ dense)


WITHOUT_SCIPY = """
import sys
sys.modules["scipy"] = None
import numpy as np, pytest, cqsa_arrays as cqsa

x = np.arange(3.0)
dense = np.exp(-abs(x[:, None] - x[:2]))
K = cqsa.kernel_matrix(x, x[:2], score=cqsa.laplacian(1))
assert (K.shape, K.T.shape, K.ndim, K.dtype) == ((3, 2), (2, 3), 2, "float64")
assert np.allclose([K @ x[1:], K.matvec(x[1:]), K.matmat(x[1:])], dense @ x[1:])
assert np.allclose([x @ K, K.rmatvec(x), K.rmatmat(x)], x @ dense)
for compute in (lambda: 2 * K, lambda: dense + K, lambda: K.T @ K, lambda: K.dot(2)):
    with pytest.raises(TypeError, match="install scipy"):
        compute()
"""


@pytest.mark.slow
def test_products_need_no_scipy():
    subprocess.run([sys.executable, "-c", WITHOUT_SCIPY], check=True)
