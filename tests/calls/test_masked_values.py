"""A masked value that turns a result into NaN gets the warning of a fill value in a file."""

import dask.array
import netCDF4
import numpy as np
import pandas
import pytest

import cqsa_arrays as cqsa

POINTS = np.random.default_rng(0).standard_normal((200, 2))


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def masked(array, index):
    array = np.ma.array(array, copy=True)
    array[index] = np.ma.masked
    return array


def nullable_frame(array):
    return pandas.DataFrame(array).astype("Float64")


def assert_warned(caplog, text):
    [warning] = caplog.messages
    assert "missing values were read as NaN" in warning
    assert text in warning


@pytest.mark.parametrize("wrap", [np.ma.asarray, nullable_frame, dask.array.from_array])
def test_the_warning_names_the_input_and_the_token(wrap, caplog):
    out = cqsa.attention(POINTS, POINTS, wrap(masked(POINTS, (7, 1))))
    assert np.isnan(out[:, 1]).all()
    assert_warned(caplog, "(v: the array has a masked value in token 7)")


def test_a_variable_of_netcdf(caplog):
    with netCDF4.Dataset("x.nc", "w") as file:
        dimensions = [file.createDimension(name, length) for name, length in zip("nd", POINTS.shape, strict=True)]
        file.createVariable("x", "f8", dimensions, fill_value=-9)[:] = masked(POINTS, 7)
    with netCDF4.Dataset("x.nc") as file:
        cqsa.attention(POINTS, POINTS, file["x"])
    assert_warned(caplog, "in token 7")


@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_a_later_head(layout, caplog):
    x = np.ones([{"h": 3, "n": 20, "d": 2}[axis] for axis in layout])
    index = tuple({"h": 2, "n": 11, "d": 0}[axis] for axis in layout)
    cqsa.attention(x, masked(x, index), x, layout=layout)
    assert_warned(caplog, "(k: the array has a masked value in token 11)")


CALLS = {
    "job": lambda x: cqsa.attention(x, x, x, out="out.h5", options=cqsa.Options(durable=True)),
    "passes": lambda x: cqsa.attention_backward(POINTS, POINTS, POINTS, x),
    "bias": lambda x: cqsa.attention(POINTS, POINTS[:2], POINTS[:2], bias=x),
    "kernel matrix": lambda x: cqsa.kernel_matrix(x, score=cqsa.gaussian(1)),
}


@pytest.mark.parametrize("name", CALLS)
def test_other_calls(name, caplog):
    CALLS[name](masked(POINTS, 7))
    place = "for query 7 and key 0" if name == "bias" else "in token 7"
    assert_warned(caplog, f"has a masked value {place}")


def test_no_warning_if_nothing_is_spoiled_or_nothing_is_masked(caplog):
    out = cqsa.attention(POINTS, POINTS, masked(POINTS, 7), mask=np.arange(200) != 7)
    assert np.isfinite(out).all()
    own_nan = np.ma.array(np.full_like(POINTS, np.nan), mask=False)
    assert np.isnan(cqsa.attention(POINTS, POINTS, own_nan)).all()
    assert not caplog.messages
