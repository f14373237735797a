"""Integer points beyond 2^53 keep their distances. They are refused if they lie too far apart for that."""

import os

import h5py
import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_job

import cqsa_arrays as cqsa
from cqsa_arrays.verification.recomputation import compare_with_device

OFFSETS = 10 * np.arange(300)
TIMES = 1_700_000_000_000_000_000 + OFFSETS  # float64 has steps of 256 here
VALUES = np.sin(np.arange(300) / 9)[:, None]
SCORE = cqsa.gaussian(30)
WEIGHTS = np.exp(-0.5 * ((TIMES[:, None] - TIMES) / 30) ** 2)
EXPECTED = WEIGHTS @ VALUES / WEIGHTS.sum(axis=1, keepdims=True)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_exact(result, expected=EXPECTED):
    np.testing.assert_allclose(result, expected, rtol=0, atol=1e-12)


def durable_gradients(points, score):
    x = "x.npy"
    np.save(x, points)
    np.save("v.npy", VALUES)
    options = cqsa.Options(durable=True, lanes=2)
    gradients = cqsa.attention_backward(x, x, "v.npy", "v.npy", score=score, out="out.h5", options=options)
    assert cqsa.verify("out.h5").passed
    assert compare_with_device("out.h5", "cpu").passed
    return [np.array(gradient) for gradient in gradients]


OPERATIONS = {
    "attention": lambda x, score: cqsa.attention(x, x, VALUES, score=score),
    "skipping": lambda x, score: cqsa.attention(x, x, VALUES, score=score, options=cqsa.Options(skip=True)),
    "small budget": lambda x, score: cqsa.attention(x, x, VALUES, score=score, options=cqsa.Options(chunks=7)),
    "log_sum_exp": lambda x, score: cqsa.log_sum_exp(x, x, score=score, causal=True),
    "column_sums": lambda x, score: cqsa.column_sums(x[:70], x, score=score),
    "top_k": lambda x, score: cqsa.top_k(x + 1, x, 3, score=score),
    "gradients": lambda x, score: cqsa.attention_backward(x, x, VALUES, VALUES, score=score),
    "durable gradients": durable_gradients,
    "kernel_matrix": lambda x, score: cqsa.kernel_matrix(x + 1, x, score=score) @ VALUES,
    "grouped heads": lambda x, score: cqsa.log_sum_exp(np.stack([x, x + 1])[..., None], x[None, :, None], score=score),
}


@pytest.mark.parametrize("operation", OPERATIONS.values(), ids=OPERATIONS)
@pytest.mark.parametrize(
    "score",
    [SCORE, cqsa.laplacian(10**6), lambda squared_distance: -squared_distance / 900],
    ids=["narrow", "wide", "function"],
)
def test_each_operation_keeps_the_nanoseconds(operation, score):
    result = operation(TIMES, score)
    os.mkdir("small")
    os.chdir("small")
    for found, expected in zip(result, operation(OFFSETS, score), strict=True):
        assert_exact(found, expected)


@pytest.mark.parametrize(
    "points",
    [-TIMES, TIMES.astype(">u8"), TIMES.tolist(), 2**63 - 1 - OFFSETS, np.uint64(2**64 - 1) - OFFSETS.astype("u8")],
    ids=["negative", "swapped", "list", "largest int64", "largest uint64"],
)
def test_points_in_any_form(points):
    result = cqsa.attention(points, points, VALUES, score=SCORE)
    assert_exact(result)
    assert cqsa.verify(result, cqsa.attention, points, points, VALUES, score=SCORE).passed


def test_floats_beside_integers():
    result = cqsa.attention(TIMES[:1].astype(float), TIMES, VALUES, score=SCORE)
    assert_exact(result, EXPECTED[:1])


def test_a_cached_call_looks_at_its_own_points():
    for points in (TIMES, OFFSETS, TIMES, OFFSETS, -TIMES):
        assert_exact(cqsa.attention(points, points, VALUES, score=SCORE))


def test_small_coordinates_keep_their_digits():
    points = np.stack([OFFSETS, TIMES], axis=1)
    assert_exact(cqsa.attention(points, points, VALUES, score=cqsa.gaussian(30 * 2**0.5)))


@pytest.mark.parametrize("name", ["x.npy", "x-*.nc:/time"])
def test_a_job_keeps_the_nanoseconds(name):
    np.save("x.npy", TIMES)
    np.save("v.npy", VALUES)
    for number, part in enumerate(np.split(TIMES, 2)):
        xr.Dataset(coords={"time": ("time", part, {"units": "nanoseconds since 1970-01-01"})}).to_netcdf(
            f"x-{number}.nc"
        )
    assert_job(EXPECTED, name, name, "v.npy", score=SCORE)
    assert_exact(cqsa.open("out.h5:/out"))


def test_points_with_gaps():
    is_missing = np.isin(np.arange(300), [0, 5, 6, 299])
    with h5py.File("x.h5", "w") as file:
        file["times"] = np.where(is_missing, -1, TIMES)
        file["times"].attrs["_FillValue"] = -1
    result = cqsa.attention("x.h5:/times", TIMES, VALUES, score=SCORE)
    assert_exact(result, np.where(is_missing[:, None], np.nan, EXPECTED))


def test_parts_with_a_fill_value_are_refused():
    for number, part in enumerate(np.split(TIMES, 2)):
        with h5py.File(f"x-{number}.h5", "w") as file:
            file["times"] = part
            file["times"].attrs["_FillValue"] = -1
    with pytest.raises(cqsa.ArgumentError, match=r"q: its integers beyond 2\^53"):
        cqsa.attention("x-*.h5:/times", TIMES, VALUES, score=SCORE)


def test_points_that_lie_too_far_apart_are_refused_with_advice_that_works():
    both = np.concatenate([OFFSETS[:100], TIMES])
    with pytest.raises(cqsa.ArgumentError, match=r"q: its integers .* multiples of 256.* each group of near points"):
        cqsa.log_sum_exp(both, both, score=cqsa.gaussian(255_000), out="out.h5")
    assert not os.listdir()
    cqsa.log_sum_exp(both, both, score=cqsa.gaussian(257_000))
    assert_exact(cqsa.attention(both[100:], both[100:], VALUES, score=SCORE))


def test_far_points_that_float64_holds_are_accepted():
    points = np.concatenate([256 * OFFSETS[:100], TIMES[0] + 256 * OFFSETS])
    assert_exact(cqsa.log_sum_exp(points, points, score=SCORE), 0)


def test_the_sample_meets_the_rounded_ones_of_regular_times():
    with pytest.raises(cqsa.ArgumentError, match=r"2\^53"):
        cqsa.log_sum_exp(TIMES[0] + 8 * np.arange(2048), OFFSETS, score=SCORE)


def test_a_kernel_matrix_names_its_own_argument():
    with pytest.raises(cqsa.ArgumentError, match=r"^x: its integers"):
        cqsa.kernel_matrix(TIMES, OFFSETS, score=SCORE)
