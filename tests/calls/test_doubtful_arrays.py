"""A call warns once of zeros that an xarray attribute hides."""

from types import SimpleNamespace

import dask.array as da
import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend

X = np.random.default_rng(0).standard_normal((40, 4))
WITH_ZERO = X.copy()
WITH_ZERO[3, 1] = 0
SCORE = cqsa.gaussian(1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def with_fill(values=WITH_ZERO, **attributes):
    return xr.DataArray(values, dims=("time", "band"), attrs=attributes or {"_FillValue": 0})


def on_cluster(x):
    """Run the tasks at once, as a stand-in for Ray."""
    ray = SimpleNamespace(__name__="ray")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqsa_arrays.distributed.ray.run_on_ray", lambda *_: lambda task, given, *_: [task(*given)])
        attend(ray, x, x, x, out="out.h5", memory="1GiB", lanes=1, options=cqsa.Options(overwrite=True))


CALLS = {
    "three arrays": lambda x: cqsa.attention(x, x[::-1], x),
    "several passes": lambda x: cqsa.attention_backward(X, X, X, x),
    "patches": lambda x: cqsa.log_sum_exp(cqsa.patches(x, 1, axes=0), X),
    "bias": lambda x: cqsa.log_sum_exp(X, X[:4], bias=x),
    "layer": cqsa.rms_norm,
    "kernel matrix": lambda x: cqsa.kernel_matrix(x, score=SCORE),
    "product": lambda x: cqsa.kernel_matrix(X, score=SCORE) @ x,
    "cluster": on_cluster,
}
ARRAYS = {
    "zeros": (with_fill, "del array.attrs['_FillValue']"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize(("make", "text"), ARRAYS.values(), ids=ARRAYS)
def test_a_call_warns_once(make, text, call, caplog):
    call(make())
    assert caplog.text.count(text) == 1


@pytest.mark.parametrize("attribute", ["_FillValue", "missing_value"])
@pytest.mark.parametrize("values", [WITH_ZERO, da.from_array(WITH_ZERO)], ids=["in memory", "lazy"])
def test_hidden_zeros_stay_nan_until_the_attribute_is_dropped(attribute, values, caplog):
    array = with_fill(values, **{attribute: 0.0})
    assert np.flatnonzero(np.isnan(cqsa.rms_norm(array)).any("band")).tolist() == [3]
    assert f"del array.attrs[{attribute!r}]" in caplog.text
    caplog.clear()
    del array.attrs[attribute]
    assert_close(cqsa.rms_norm(array).values, cqsa.rms_norm(WITH_ZERO))
    assert caplog.messages == []


QUIET = {
    "no zeros": with_fill(X),
    "another fill": with_fill(_FillValue=-9999.0),
    "integers": with_fill(np.arange(160).reshape(40, 4)),
}


@pytest.mark.parametrize("array", QUIET.values(), ids=QUIET)
def test_other_fill_values_give_no_such_warning(array, caplog):
    cqsa.attention(array, X, X)
    assert "its zeros" not in caplog.text
