"""A formula of distances computes in float64 if the squares of float32 distances would overflow or underflow."""

import numpy as np
import pytest
from support.cases.dense import stop_job
from support.cases.empty_row_cases import compact
from support.whole_calls import by_executor

import cqsa_arrays as cqsa

RNG = np.random.default_rng(0)
UNIT = RNG.random((90, 3))
MASSES = RNG.uniform(1, 2, (90, 1)).astype("f4")


@pytest.fixture(autouse=True)
def _in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def inverse_distance(squared_distance):
    return np.where(squared_distance > 0, -0.5 * np.log(squared_distance), -np.inf)


def weights_of(points):
    distances = np.linalg.norm(points.astype("f8")[:, None] - points, axis=-1)
    return np.divide(1, distances, out=np.zeros_like(distances), where=distances > 0)


def assert_result(result, expected):
    assert result.dtype == "float32"
    np.testing.assert_allclose(result[...], expected, 2e-5)


@pytest.mark.parametrize("size", [6e19, 1e30, 1e-24])
@pytest.mark.parametrize("keywords", [{}, {"mask": ~cqsa.window(0, 0)}, {"bias": np.zeros(90, "f4")}])
def test_all_operations_keep_distant_and_near_points(size, keywords):
    keywords = keywords | {"score": inverse_distance}
    for points in (UNIT, UNIT, UNIT, size * UNIT, size * UNIT):  # the first calls fill the cache
        x = points.astype("f4")
        weights = weights_of(x)
        shares = weights / weights.sum(axis=1, keepdims=True)
        assert_result(cqsa.attention(x, x, MASSES, **keywords), shares @ MASSES)
        assert_result(cqsa.log_sum_exp(x, x, **keywords), np.log(weights.sum(axis=1)))
        assert_result(cqsa.column_sums(x, x, **keywords), shares.sum(axis=0))
        assert_result(cqsa.attention_backward(x, x, MASSES, MASSES, **keywords)[2], shares.T @ MASSES)
        assert_result(cqsa.statistics(x, x, MASSES, **keywords).output("f4"), shares @ MASSES)


def test_a_kernel_matrix_and_the_executor():
    x = (6e19 * UNIT).astype("f4")
    weights = weights_of(x)
    assert_result(cqsa.kernel_matrix(x, score=inverse_distance) @ MASSES, weights @ MASSES)
    expected = np.log(weights.sum(axis=1))
    with by_executor():
        assert_result(cqsa.log_sum_exp(x, x, score=inverse_distance), expected)
    assert_result(cqsa.log_sum_exp(x, x, score=inverse_distance, out=np.empty(90, "f4")), expected)
    np.save("x.npy", x)
    for out, options in (("a.h5", {}), ("b.h5", {"durable": True, "chunks": 3, "lanes": 2})):
        result = cqsa.log_sum_exp("x.npy", "x.npy", score=inverse_distance, out=out, options=cqsa.Options(**options))
        assert_result(result, expected)
        assert cqsa.verify(out).passed


@pytest.mark.slow
def test_a_rounded_log_sum_exp_from_each_kernel():
    def triangle(squared_distance):
        return np.log(np.maximum(1 - np.sqrt(squared_distance) / 3e19, 0))

    x = (2e21 * RNG.random((30_000, 2))).astype("f4")
    image = x[:400, 0].reshape(20, 20) / 100
    calls = [
        (x, {}),
        (x, {"memory": "8MiB"}),
        (x[:300], {"options": cqsa.Options(kernel="numba")}),
        (x[:2000], {"options": cqsa.Options(skip=False)}),
        (image, {"mask": cqsa.grid_window(image.shape, 2)}),
    ]
    for points, keywords in calls:
        narrow, wide = (cqsa.patches(each, 1) if points is image else each for each in (points, points.astype("f8")))
        expected = cqsa.log_sum_exp(wide, wide, score=triangle, **keywords)
        assert_result(cqsa.log_sum_exp(narrow, narrow, score=triangle, **keywords), expected)


@pytest.mark.parametrize("seed", range(6))
def test_only_extreme_points_get_float64(seed):
    rng = np.random.default_rng(seed)
    points = np.sort(rng.standard_normal((int(10 ** rng.uniform(1, 5.5)), rng.integers(1, 5))), axis=0)
    points[rng.integers(len(points))] = np.nan

    def arithmetic(x, **keywords):
        x = x.astype("f4")
        return cqsa.log_sum_exp.plan(x[:5], x, score=inverse_distance, **keywords)[0].problem.compute_dtype

    assert arithmetic(points * 10 ** rng.uniform(-14, 16)) == arithmetic(0 * points) == "float32"
    assert arithmetic(points * 10 ** rng.uniform(19, 36)) == "float64"
    is_data = np.arange(len(points)) < 0.6 * len(points)
    assert arithmetic(np.where(is_data[:, None], points, 9.97e36), mask=is_data) == "float32"


def test_a_mask_does_not_make_padding_of_a_distant_point():
    x = np.array([[0, 0, 0], [1, 0, 0], [3e19, 3e19, 0]], "f4")
    expected = np.log(weights_of(x).sum(axis=1))
    assert_result(cqsa.log_sum_exp(x, x, score=inverse_distance, mask=~cqsa.window(0, 0))[2:], expected[2:])


def test_a_compact_kernel_needs_no_float64_for_distant_points():
    x = np.array([[0], [1], [1e20]], "f4")
    assert cqsa.statistics(x, x, x, score=compact).m.dtype == "float32"


@pytest.mark.parametrize("size", [3e18, 6e19])
def test_an_earlier_job_starts_over_only_if_it_has_lost_points(size, monkeypatch):
    np.save("x.npy", (size * RNG.random((600, 3))).astype("f4"))
    with monkeypatch.context() as earlier:
        earlier.setattr("cqsa_arrays.calls.scores.exceeds_float32", lambda *_: False)
        stop_job("x.npy", "x.npy", "x.npy", score=inverse_distance)
    monkeypatch.setattr("cqsa_arrays.calls.inputs.open_inputs.__version__", "a later one")
    if size > 2**64:
        with pytest.raises(cqsa.StorageError, match="its scores need float64"):
            cqsa.resume("out.h5")
    else:
        assert np.isfinite(cqsa.resume("out.h5")[...]).all()
