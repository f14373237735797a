"""Products with vectors that have zeros or a wide range compute few pairs, and agree with NumPy in every row."""

from collections import defaultdict

import numpy as np
import pytest
from scipy.sparse import eye_array
from scipy.sparse.linalg import cg
from scipy.spatial.distance import cdist

import cqsa_arrays as cqsa
from cqsa_arrays.operations.kernel_matrix import multiplier, term_products
from cqsa_arrays.operations.kernel_matrix.term_search import TermSearch

N = 8000
WIDTH = 0.015
RNG = np.random.default_rng(0)
X, Y = RNG.random((2, N, 2))
NOISE = RNG.standard_normal(N)
# Each vector, from the first coordinate and a span of exponents, and the most pairs for each pair of noise.
VECTORS = {
    "indicator": (lambda along, span: along > 0.8, 0.8),
    "a few zeros": (lambda along, span: along > 0.2, 1.5),
    "point source": (lambda along, span: along == along[0], 0.01),
    "scalings": (lambda along, span: np.exp(span * (along - 0.5)), 1.5),
    "both signs": (lambda along, span: NOISE * np.exp(-span * abs(along - 0.5)), 1.5),
    "two labels": (lambda along, span: np.stack([along < 0.5, along >= 0.5], axis=1), 1.8),
    "beside noise": (lambda along, span: np.stack([NOISE, along > 0.8, NOISE[::-1]], axis=1), 2.2),
}


@pytest.fixture
def pairs(monkeypatch):
    """The pairs of each run of the kernel."""
    counts = []
    execute = multiplier.execute

    def counted(job, sink):
        counts.append(job.plan.problem.pairs)
        return execute(job, sink)

    monkeypatch.setattr(multiplier, "execute", counted)
    return counts


@pytest.fixture
def searches(monkeypatch):
    """The runs that each search by terms has found."""
    found = []
    runs = TermSearch.runs

    def recorded(*arguments):
        found.append(runs(*arguments))
        return found[-1]

    monkeypatch.setattr(TermSearch, "runs", recorded)
    return found


@pytest.fixture
def small_calls_search(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.skipping.first_pass.MIN_SAVED_FLOPS", 0)
    monkeypatch.setattr("cqsa_arrays.skipping.first_pass.MIN_TOKEN_PAIRS", defaultdict(int))
    for name in ("SEARCH_FLOPS", "LEAF_FLOPS", "KEY_FLOPS", "MASK_COST"):
        monkeypatch.setattr(term_products, name, 0)


def pairs_of(work, pairs):
    pairs.clear()
    work()
    return sum(pairs)


@pytest.mark.parametrize("case", VECTORS)
@pytest.mark.parametrize(("dtype", "span", "y"), [("f8", 200, X), ("f4", 40, Y)], ids=["symmetric", "float32 K.T"])
def test_an_uneven_vector_takes_about_as_many_pairs_as_noise(case, dtype, span, y, pairs, monkeypatch):
    monkeypatch.setattr(term_products, "SEARCH_FLOPS", 0)  # as for a large matrix, where it does not count
    matrix = cqsa.kernel_matrix(X.astype(dtype), y.astype(dtype), score=cqsa.gaussian(WIDTH), device="cpu").T
    vector, limit = VECTORS[case]
    v = vector(X[:, 0], span).astype(dtype)
    matrix @ v  # the first product with doubts also sums the rows
    assert pairs_of(lambda: matrix @ v, pairs) <= limit * pairs_of(lambda: matrix @ np.ones(N, dtype), pairs)


def test_a_solver_with_a_local_source_takes_about_as_many_pairs_as_with_noise(pairs):
    system = cqsa.kernel_matrix(X, score=cqsa.gaussian(WIDTH), device="cpu") + 0.1 * eye_array(N)
    local = pairs_of(lambda: cg(system, 1.0 * (X[:, 0] > 0.8), maxiter=12), pairs)
    assert local <= 1.4 * pairs_of(lambda: cg(system, NOISE, maxiter=12), pairs)


def test_ordinary_vectors_start_no_search(pairs, monkeypatch):
    monkeypatch.setattr(TermSearch, "within", None)
    matrix = cqsa.kernel_matrix(X, score=cqsa.gaussian(WIDTH), device="cpu")
    labels = np.eye(3)[np.arange(N) % 3]
    vectors = [NOISE, np.zeros(N), NOISE > 0, np.exp(NOISE), labels, np.stack([NOISE, 0 * NOISE], axis=1)]
    for v in vectors:
        matrix @ v
    assert pairs == [pairs[0]] * len(vectors)


def drawn_score(rng, rows, keys, width):
    """Return a score, and its values for the squared distances (rows, keys)."""
    of_rows = width * rng.uniform(0.5, 1.5, rows).astype("f4").astype("f8")
    of_keys = width * rng.choice([0.5, 1, 2], keys)
    row_table = cqsa.table(of_rows)
    key_table = cqsa.table(of_keys)

    def shell(squared_distance):
        return 5 - (np.sqrt(squared_distance) / width - 2) ** 2

    def compact(squared_distance):
        return np.where(
            squared_distance < (6 * width) ** 2, 4 * np.log(1.01 - squared_distance / (6 * width) ** 2), -np.inf
        )

    def by_row(squared_distance, query):
        return -squared_distance / row_table[query] ** 2

    def by_key(squared_distance, key):
        return -squared_distance / key_table[key] ** 2

    scores = [
        (cqsa.gaussian(width), lambda squares: -squares / (2 * width**2)),
        (cqsa.laplacian(width / 5), lambda squares: -np.sqrt(squares) / (width / 5)),
        (shell, shell),
        (compact, compact),
        (by_row, lambda squares: -squares / of_rows[:, None] ** 2),
        (by_key, lambda squares: -squares / of_keys**2),
    ]
    return scores[rng.integers(len(scores))]


def drawn_points(rng, dim, dtype):
    points = rng.random((rng.integers(1500, 2000), dim)) * [1, 0.2, 0.03][:dim]
    points[: rng.choice([0, 500])] = points[-1] + 1e-3 * rng.standard_normal(dim)  # a heap of equal points
    points[-5:, 0] += rng.choice([0, 0.1, 5])
    return points.astype(dtype)


def drawn_column(rng, points, span):
    distances = np.linalg.norm(points - rng.choice(points), axis=1).clip(0, 1).astype("f8")
    sizes = [
        distances < rng.uniform(0.02, 0.5),
        distances > rng.uniform(0.1, 0.4),
        np.exp(span * (0.5 - distances)),
        np.exp(span * (distances**2 - 0.5)),
        np.exp(span * np.sin(20 * distances) / 2),
        np.exp(span * (rng.random(len(points)) ** 50 - 0.5)),
        np.where(distances < 0.3, np.exp(span / 2), np.exp(-span / 2)),
    ]
    factors = [1, rng.standard_normal(len(points)), rng.random(len(points)) < 0.3]
    return sizes[rng.integers(len(sizes))] * factors[rng.integers(len(factors))]


def assert_accurate(product, scores, v):
    """Each term has the error of its score. Entries count as 0 below the kernels' threshold, or if they underflow."""
    info = np.finfo(product.dtype)
    entries = np.exp(scores)
    least_share = 2.0**-950 if product.dtype == "f8" else 2.0**-90
    errors = 16 * info.eps * entries * (20 - scores.clip(-1000, 0))
    largest = entries[:, v.any(axis=1)].max(axis=1, keepdims=True, initial=0)
    errors += entries * (entries < np.maximum(least_share * largest, info.tiny))
    errors += np.finfo("f8").smallest_subnormal
    assert (abs(product - entries @ v) <= errors @ abs(v).astype("f8") + info.tiny).all()


@pytest.mark.parametrize("seed", range(16))
@pytest.mark.usefixtures("small_calls_search")
def test_drawn_products_agree_with_numpy(seed, searches):
    rng = np.random.default_rng(seed)
    dtype, span = [("f8", 500), ("f4", 36)][seed % 2]
    dim = rng.integers(1, 4)
    x = drawn_points(rng, dim, dtype)
    y = x if rng.random() < 0.4 else drawn_points(rng, dim, dtype)
    score, of_squares = drawn_score(rng, len(x), len(y), rng.uniform(0.004, 0.01))
    with np.errstate(invalid="ignore"):
        scores = of_squares(cdist(x, y, "sqeuclidean"))
    matrix = cqsa.kernel_matrix(x, y, score=score, device="cpu")
    for operator, points, expected in (matrix, y, scores), (matrix.T, x, scores.T):
        for count in (1, 1, 3):
            v = np.stack([drawn_column(rng, points, span * rng.random()) for _ in range(count)], axis=1).astype(dtype)
            assert_accurate(operator @ v, expected, v)
    assert any(runs is not None for runs in searches)


@pytest.mark.usefixtures("small_calls_search")
def test_many_keys_that_are_each_below_the_rounding_error_still_count(searches):
    x = np.linspace(0, 300, 3000)[:, None]
    y = np.concatenate([np.linspace(100, 300, 1000), np.full(24, -1), np.full(3000, -10)])[:, None]
    v = np.concatenate([np.ones(1000), np.full(24, 1e-100), np.full(3000, 1e-100 * np.exp(7.5))])
    x[:48] = 0  # for these rows, each of the 3000 terms is exp(-42) times the largest
    v[1001:1024] = 0
    product = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(1), device="cpu") @ v
    np.testing.assert_allclose(product[:48], v[1000] * np.exp(-0.5) * (1 + 3000 * np.exp(-42)), rtol=6e-16)
    assert searches


@pytest.mark.usefixtures("small_calls_search")
def test_a_row_is_not_scaled_by_an_entry_that_underflows(searches):
    x = np.linspace(0, 600, 3000)[:, None]
    log_v = np.where(np.arange(3000) < 144, 500.0, -400.0)
    y = np.concatenate([x[:144], x[144:] + 60])  # no node of the search has keys of both parts
    product = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(1), device="cpu") @ np.exp(log_v)
    scores = -0.5 * (x - y.T) ** 2
    expected = np.exp(scores + log_v).sum(axis=1)
    np.testing.assert_allclose(product[:342], expected[:342], rtol=1e-11)
    assert searches


@pytest.mark.parametrize("where", ["x", "y", "v"])
@pytest.mark.usefixtures("small_calls_search")
def test_a_nan_reaches_its_rows_beside_many_zeros(where):
    arrays = {"x": X[:3000].copy(), "y": Y[:3000].copy(), "v": 1.0 * (Y[:3000, 0] > 0.8)}
    place = Y[:3000, 0].argmin()
    arrays[where][place] = np.nan
    x, y, v = arrays.values()
    product = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(0.01), device="cpu") @ v
    is_reached = ~(cdist(x, y[place, None])[:, 0] > 0.05) if where != "x" else np.arange(3000) == place
    assert is_reached.any()
    assert np.isnan(product[is_reached]).all()


@pytest.mark.parametrize(("room_share", "is_searched"), [(0.1, False), (term_products.ROOM_SHARE, True)])
def test_a_search_by_terms_is_made_only_if_it_fits_the_budget(room_share, is_searched, searches, monkeypatch):
    monkeypatch.setattr(term_products, "ROOM_SHARE", room_share)
    v = np.exp(200 * X[:, :1])
    product = cqsa.kernel_matrix(X, score=cqsa.gaussian(WIDTH), device="cpu", memory="12MiB") @ v
    assert_accurate(product[:300], -cdist(X[:300], X, "sqeuclidean") / (2 * WIDTH**2), v)
    assert bool(searches) == is_searched
