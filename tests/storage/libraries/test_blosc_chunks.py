"""A Blosc chunk that is cut short is refused, however its Zarr array is read."""

import os
import shutil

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


@pytest.mark.parametrize("is_zipped", [False, True])
@pytest.mark.parametrize("zarr_format", [2, 3])
def test_a_selection_of_xarray_is_refused_only_if_it_has_the_short_chunk(zarr_format, is_zipped, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cqsa_arrays.storage.libraries.blosc_chunks._FEW_CHUNKS", 0)
    codec = numcodecs.Blosc() if zarr_format == 2 else zarr.codecs.BloscCodec()
    encoding = {"x": {"chunks": (4, 8), "compressors": [codec]}}
    dataset = xr.Dataset({"x": (("token", "feature"), X)})
    dataset.to_zarr("x.zarr", zarr_format=zarr_format, encoding=encoding, consolidated=False)
    path = "x.zarr/x/2.0" if zarr_format == 2 else "x.zarr/x/c/2/0"  # the rows 8 to 11
    os.truncate(path, os.path.getsize(path) - 1)
    store = zarr.storage.ZipStore(shutil.make_archive("x", "zip", "x.zarr")) if is_zipped else "x.zarr"
    x = xr.open_zarr(store, chunks=None, consolidated=False).x
    for part in (x[7:9], x[11:13], x[[40, 9]], x[10::-5], x[1::9][:3], x[8:10].T, x[9, :2]):
        with pytest.raises(cqsa.StorageError, match="shorter than its header says"):
            cqsa.rms_norm(part)
    for part in (x[:8], x[12:], x[[7, 12]], x[7::5], x[12:].T):
        assert np.isfinite(cqsa.rms_norm(part)).all()
    if is_zipped:
        store.close()
