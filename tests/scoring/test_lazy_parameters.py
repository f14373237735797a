"""A mask or score keeps the numbers that it was made of, although xarray would read them from their file again."""

import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_close

import cqsa_arrays as cqsa


@pytest.mark.parametrize("chunks", [None, {}], ids=["lazy", "dask"])
def test_the_file_may_change_or_go(tmp_path, chunks):
    q, k, v = np.random.default_rng(0).standard_normal((3, 12, 4))
    ids = np.repeat([0, 1], 6)
    path = tmp_path / "parameters.nc"
    xr.Dataset({"width": ("d", np.ones(4)), "ids": ("n", ids)}).to_netcdf(path)
    with xr.open_dataset(path, chunks=chunks) as parameters:
        keywords = {"score": cqsa.gaussian(parameters.width), "mask": cqsa.segments(parameters.ids)}
    expected = cqsa.attention(q, k, v, score=cqsa.gaussian(1), mask=cqsa.segments(ids))

    xr.Dataset({"width": ("d", np.full(4, 3.0)), "ids": ("n", np.arange(12))}).to_netcdf(path)
    assert_close(cqsa.attention(q, k, v, **keywords), expected)
    path.unlink()
    assert_close(cqsa.attention(q, k, v, **keywords), expected)
