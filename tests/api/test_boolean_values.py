"""Booleans as ``v`` count as 0 and 1, in every operation and from every kind of array."""

import h5py
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import xarray as xr

import cqsa_arrays as cqsa

RNG = np.random.default_rng(0)
POINTS = RNG.integers(0, 5, (40, 3))
ONE_HOT = RNG.integers(3, size=40)[:, None] == np.arange(3)
CALLS = {
    "attention": lambda x, v, **settings: cqsa.attention(x, x, v, score=cqsa.gaussian(1), **settings),
    "linear_attention": lambda x, v, **settings: cqsa.linear_attention(x, x, v, **settings),
    "attention_backward": lambda x, v, **settings: cqsa.attention_backward(x, x, v, x, **settings),
    "kernel_matrix": lambda x, v: cqsa.kernel_matrix(x, score=cqsa.gaussian(1)) @ v,
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("dtype", ["f2", "f4", "i1"])
@pytest.mark.parametrize("name", CALLS)
def test_booleans_take_the_type_of_the_other_inputs(name, dtype):
    x = POINTS.astype(dtype)
    for _ in range(2):  # the second call is cached
        results, expected = (np.asarray(CALLS[name](x, v)) for v in (ONE_HOT, ONE_HOT.astype(dtype)))
        np.testing.assert_array_equal(results, expected, strict=True)


@pytest.mark.parametrize("name", ["attention", "kernel_matrix"])
def test_booleans_of_other_libraries_and_in_files(name):
    np.save("v.npy", ONE_HOT)
    with h5py.File("v.h5", "w") as file:
        file["plain"] = ONE_HOT
        file.create_dataset("packed", data=ONE_HOT, compression="gzip")
    in_files = map(cqsa.open, ["v.npy", "v.h5:/plain", "v.h5:/packed"])
    expected = CALLS[name](POINTS, 1.0 * ONE_HOT)
    for v in [ONE_HOT.tolist(), pd.DataFrame(ONE_HOT), xr.DataArray(ONE_HOT), *in_files]:
        np.testing.assert_array_equal(CALLS[name](POINTS, v), expected)


def test_sparse_booleans():
    shares = CALLS["attention"](POINTS, scipy.sparse.csr_array(ONE_HOT))
    np.testing.assert_array_equal(shares, CALLS["attention"](POINTS, ONE_HOT))


@pytest.mark.parametrize("name", ["attention", "linear_attention", "attention_backward"])
def test_a_job_with_boolean_values_is_verified(name):
    with h5py.File("in.h5", "w") as file:
        file.update(x=POINTS.astype("f4"), v=ONE_HOT)
    CALLS[name]("in.h5:/x", "in.h5:/v", out="out.h5", options=cqsa.Options(durable=True))
    assert cqsa.verify("out.h5").passed
