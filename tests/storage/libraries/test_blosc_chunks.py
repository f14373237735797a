"""A Blosc chunk that is cut short is refused, however its Zarr array is read."""

import os

import dask.array as da
import numcodecs
import numpy as np
import pytest
import xarray as xr
import zarr

import cqsa_arrays as cqsa

X = np.random.default_rng(0).integers(0, 255, (64, 8)).astype("f4")
USES = {
    "name": lambda: cqsa.rms_norm("x.zarr/x"),
    "transposed": lambda: cqsa.rms_norm(cqsa.open("x.zarr/x").T),
    "slice": lambda: cqsa.open("x.zarr/x")[10:40],
    "patches": lambda: cqsa.log_sum_exp(cqsa.patches("x.zarr/x", 1, axes=0), X),
    "zarr": lambda: cqsa.rms_norm(zarr.open_array("x.zarr/x")),
    "xarray": lambda: cqsa.rms_norm(xr.open_zarr("x.zarr", chunks=None, consolidated=False).x),
    "xarray with Dask": lambda: cqsa.rms_norm(xr.open_zarr("x.zarr", consolidated=False).x),
    "Dask": lambda: cqsa.rms_norm(da.from_zarr("x.zarr/x") + 1),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
@pytest.mark.parametrize(("zarr_format", "chunk"), [(2, "2.0"), (3, "c/2/0")])
def test_a_short_chunk_is_refused(zarr_format, chunk, use, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    dataset = xr.Dataset({"x": (("token", "feature"), X)})
    codec = numcodecs.Blosc() if zarr_format == 2 else zarr.codecs.BloscCodec()
    encoding = {"x": {"chunks": (16, 8), "compressors": [codec]}}
    dataset.to_zarr("x.zarr", zarr_format=zarr_format, encoding=encoding, consolidated=False)
    assert np.isfinite(use()).all()
    np.testing.assert_array_equal(cqsa.open("x.zarr/x")[...], X)

    path = f"x.zarr/x/{chunk}"
    os.truncate(path, os.path.getsize(path) - 1)
    with pytest.raises(cqsa.StorageError, match="shorter than its header says"):
        use()
