"""The caller copies an array in its own memory without a warning, although Dask has a default client."""

import warnings

import numpy as np
import xarray as xr
from support.cases.dense import assert_close, dense
from support.dask_cluster import local_client

from cqsa_arrays.distributed import attend


def test_an_xarray_array_in_memory_is_copied_without_a_warning(tmp_path):
    x = xr.DataArray(np.random.default_rng(0).standard_normal((40, 4)), dims=("time", "feature"))
    with local_client(processes=False) as client, warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        out = attend(client, x, x, x, out=tmp_path / "out.h5", memory="1GiB", lanes=1)
    assert_close(out[...], dense(x, x, x))
