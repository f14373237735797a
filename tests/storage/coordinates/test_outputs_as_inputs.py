"""The labels of an output count like those of any other file."""

from contextlib import ExitStack

import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray
import zarr

import cqsa_arrays as cqsa

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def series(time=(0, 1, 2, 3, 4, 5), band="abcd"):
    """Its rows have the root mean square 1, so that ``output`` keeps them."""
    values = cqsa.rms_norm(np.random.default_rng(time).standard_normal((6, 4)), eps=1e-30)
    return xarray.DataArray(values, {"time": list(time), "band": list(band)}, ("time", "band"), name="x")


def output(data, path):
    """Return the name of an output with the values and labels of ``data``."""
    cqsa.rms_norm(data, eps=1e-30, out=path)
    return f"{path}:/out"


FORMS = {
    "HDF5": lambda data, stack: output(data, "out.h5"),
    "Zarr": lambda data, stack: output(data, "out.zarr"),
    "parts": lambda data, stack: cqsa.open([output(data[:2], "first.h5"), output(data[2:], "second.h5")]),
    "h5py": lambda data, stack: output(data, "out.h5") and stack.enter_context(h5py.File("out.h5"))["out"],
    "netCDF4": lambda data, stack: output(data, "out.h5") and stack.enter_context(netCDF4.Dataset("out.h5"))["out"],
    "zarr": lambda data, stack: output(data, "out.zarr") and zarr.open_array("out.zarr/out", mode="r"),
}


@pytest.mark.parametrize("form", FORMS)
def test_labels_in_other_places_are_refused(form):
    plain = series()
    with ExitStack() as stack:
        stored = FORMS[form](plain[::-1], stack)
        with pytest.raises(cqsa.ArgumentError, match=r"v: its labels \[5, 4, 3, 2, 1, ...\].*Files are not reordered"):
            cqsa.attention(plain, plain, stored)
        with pytest.raises(cqsa.ArgumentError, match="Files are not reordered"):
            cqsa.map_rows(np.add, plain, stored)
        np.testing.assert_allclose(cqsa.attention(plain, plain[::-1], stored), cqsa.attention(plain, plain, plain))


def test_xarray_matches_an_output():
    x = series()
    output(x[::-1], "out.nc")
    with xarray.open_dataset("out.nc") as file:
        np.testing.assert_allclose(cqsa.attention(x, x, file["out"]), cqsa.attention(x, x, x))


def test_outputs_with_other_columns_are_not_joined():
    for number, part in enumerate([series(), series(range(6, 12), "dcba")]):
        output(part, f"part-{number}.h5")
    with pytest.raises(cqsa.ArgumentError, match=r"\[d, c, b, a\]"):
        cqsa.map_rows(np.positive, "part-*.h5:/out")


def test_bandwidths_follow_labelled_keys_beside_an_output():
    x = series()
    bandwidths = pd.Series([1.0, 2.0, 3.0, 4.0], list("abcd"))
    result = cqsa.attention(output(x, "q.h5"), x, x, score=cqsa.gaussian(bandwidths[::-1]))
    np.testing.assert_allclose(result, cqsa.attention(x, x, x, score=cqsa.gaussian(bandwidths)))


def test_labelled_weights_follow_each_other_beside_an_output():
    x = series()
    weight = pd.Series([1.0, 2.0, 3.0, 4.0], list("abcd"))
    result = cqsa.layer_norm(output(x, "x.h5"), weight, weight[::-1])
    np.testing.assert_allclose(result, cqsa.layer_norm(x, weight, weight))
