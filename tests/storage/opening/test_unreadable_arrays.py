"""Objects that raise or make up an answer when they are asked for an attribute get a clear error in every argument."""

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
BATCHES = X.reshape(2, 2, 1, 4, 4)

CALLS = {
    "q": lambda bad: cqsa.attention(bad, X, X),
    "v": lambda bad: cqsa.attention(X, X, bad),
    "k beside batch axes": lambda bad: cqsa.attention(BATCHES, bad, BATCHES),
    "mask": lambda bad: cqsa.attention(X, X, X, mask=bad),
    "mask beside batch axes": lambda bad: cqsa.attention(BATCHES, BATCHES, BATCHES, mask=bad),
    "bias": lambda bad: cqsa.attention(X, X, X, bias=bad),
    "scale": lambda bad: cqsa.attention(X, X, X, scale=bad),
    "out": lambda bad: cqsa.attention(X, X, X, out=bad),
    "one of out": lambda bad: cqsa.attention_backward(X, X, X, X, out=(X.copy(), bad, X.copy())),
    "grad_output": lambda bad: cqsa.attention_backward(X, X, X, bad),
    "plan": lambda bad: cqsa.plan(bad, X, X),
    "top_k": lambda bad: cqsa.top_k(bad, X, 2),
    "layer": lambda bad: cqsa.map_rows(np.abs, bad),
    "result of verify": lambda bad: cqsa.verify(bad, X, X, X),
    "q of verify": lambda bad: cqsa.verify(X, bad, X, X),
    "compare": lambda bad: cqsa.compare(X, bad),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("library", ["netCDF4", "h5netcdf.legacyapi"])
def test_a_variable_of_a_closed_file_is_refused(library, call, tmp_path):
    with pytest.importorskip(library).Dataset(str(tmp_path / "in.nc"), "w") as file:
        file.createDimension("token", 16)
        file.createDimension("dim", 4)
        variable = file.createVariable("x", "f4", ("token", "dim"))
    has_wrong_type = call in ("out", "one of out") and library != "netCDF4"
    message = "^out: found .*; expected an array to fill" if has_wrong_type else "its file is closed"
    with pytest.raises(cqsa.ArgumentError, match=message):
        CALLS[call](variable)


@pytest.mark.parametrize("call", CALLS)
def test_a_delayed_value_is_refused(call):
    delayed = pytest.importorskip("dask").delayed(X)
    message = (
        "^out: found .*; expected an array to fill"
        if call in ("out", "one of out")
        else "found a delayed value of Dask"
    )
    with pytest.raises(cqsa.ArgumentError, match=message):
        CALLS[call](delayed)
