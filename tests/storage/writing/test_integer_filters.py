"""NaN and infinities never reach a filter that stores floats as integers. Other results and filters are written."""

import h5py
import numpy as np
import pytest
from support.cases.empty_row_cases import compact

import cqsa_arrays as cqsa

zarr = pytest.importorskip("zarr")
numcodecs = pytest.importorskip("numcodecs")
pytestmark = pytest.mark.filterwarnings("ignore:Numcodecs codecs are not in the Zarr version 3")

KEYS = np.arange(40.0)[:, None] / 2
WITH_EMPTY_ROWS = np.arange(40.0)[:, None]
PACKING = {"offset": 0, "scale": 1000, "dtype": "f8"}
# Each has whether it keeps NaN, and the keywords of its array.
ZARR_ARRAYS = {
    "packed": (False, lambda: {"zarr_format": 2, "filters": [numcodecs.FixedScaleOffset(**PACKING, astype="i4")]}),
    "cast": (False, lambda: {"zarr_format": 2, "filters": [numcodecs.AsType("u2", "f8")]}),
    "packed 3": (False, lambda: {"filters": [zarr.codecs.numcodecs.FixedScaleOffset(**PACKING, astype="int32")]}),
    "narrowed": (True, lambda: {"zarr_format": 2, "filters": [numcodecs.AsType("f4", "f8")]}),
    "quantized": (True, lambda: {"zarr_format": 2, "filters": [numcodecs.Quantize(3, "f8")]}),
    "bits": (True, lambda: {"zarr_format": 2, "filters": [numcodecs.Delta("i8")]}),
    "plain": (True, dict),
}
HDF5_DATASETS = {"scaleoffset": (False, lambda: {"scaleoffset": 3}), "gzip": (True, lambda: {"compression": "gzip"})}


@pytest.fixture(params=[*ZARR_ARRAYS, *HDF5_DATASETS])
def target(request, tmp_path):
    """Yield whether an array keeps NaN, and a function that makes it with a shape."""
    keeps_nan, keywords = (ZARR_ARRAYS | HDF5_DATASETS)[request.param]
    with h5py.File(tmp_path / "out.h5", "w") as file:

        def make(*shape):
            common = {"shape": shape, "dtype": "f8", "chunks": (10, *shape[1:]), **keywords()}
            if request.param in ZARR_ARRAYS:
                return zarr.create_array({}, **common)
            return file.create_dataset("out", **common)

        yield keeps_nan, make


def test_finite_results_are_written(target):
    _, make = target
    out = cqsa.attention(KEYS, KEYS, 1000 * KEYS, score=compact, out=make(40, 1))
    np.testing.assert_allclose(out[...], cqsa.attention(KEYS, KEYS, 1000 * KEYS, score=compact), atol=1)


@pytest.mark.parametrize("operation", ["attention", "log_sum_exp", "top_k"])
def test_empty_rows_are_kept_or_refused(target, operation):
    keeps_nan, make = target
    arguments = {"attention": [KEYS], "log_sum_exp": [], "top_k": [1]}[operation]
    out = make(40) if operation == "log_sum_exp" else make(40, 1)
    outs = (out, np.empty((40, 1), int)) if operation == "top_k" else out

    def call():
        getattr(cqsa, operation)(WITH_EMPTY_ROWS, KEYS, *arguments, score=compact, out=outs)

    if keeps_nan:
        call()
        assert not np.isfinite(out[21:]).any()
    else:
        with pytest.raises(cqsa.StorageError, match=r"has NaN or an infinity.* cannot store"):
            call()
        assert not out[20:].any()


def test_netcdf4_does_not_hide_the_filter(tmp_path):
    netcdf4 = pytest.importorskip("netCDF4")
    with h5py.File(tmp_path / "out.nc", "w", track_order=True) as file:
        file.create_group("group", track_order=True).create_dataset("x", (40, 1), "f8", scaleoffset=3)
    with netcdf4.Dataset(tmp_path / "out.nc", "a") as file, pytest.raises(cqsa.StorageError, match="scaleoffset"):
        cqsa.attention(WITH_EMPTY_ROWS, KEYS, KEYS, score=compact, out=file["group/x"])
