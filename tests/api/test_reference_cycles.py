"""A call that has returned holds no input and no file, without waiting for the garbage collector.

Some of the cycles that these tests look for arise only in Python 3.12 and early 3.13: see ``as_storage_error``.
"""

import gc
import os
import weakref

import h5py
import numpy as np
import pytest
import xarray
from support.cases.engine_cases import open_files_below

import cqsa_arrays as cqsa
from cqsa_arrays.durable import open_job
from cqsa_arrays.storage.metadata import coordinate_variable as variable

TOKENS = 50
CALLS = {
    "one pass": lambda x, **keywords: cqsa.attention(x, x, x, device="cpu", **keywords),
    "several passes": lambda x, **keywords: cqsa.attention_backward(x, x, x, x, device="cpu", **keywords)[2],
}
INPUTS = {
    "array": lambda x: x,
    "labelled": lambda x: xarray.DataArray(x, {"time": np.arange(TOKENS)}, ("time", "channel")),
}


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.zarr"])
@pytest.mark.parametrize("as_input", INPUTS.values(), ids=INPUTS)
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_inputs_and_outputs_go_with_their_last_reference(call, as_input, out, durable, tmp_path, no_collector):
    options = cqsa.Options(durable=durable)
    x = np.ones((TOKENS, 4), "f4")
    call(as_input(x.copy()), out=tmp_path / out, options=options)  # imports and Numba's compiler leave cycles
    folder = tmp_path / "second"
    folder.mkdir()

    reference = weakref.ref(x)
    result = call(as_input(x), out=folder / out, options=options)
    np.testing.assert_allclose(result[...], 1, rtol=1e-5)
    del x, result

    assert reference() is None
    assert not open_files_below(folder)


def test_a_damaged_coordinate_keeps_no_input(tmp_path, monkeypatch, no_collector):
    x = np.ones((TOKENS, 4), "f4")
    series = xarray.DataArray(x.copy(), {"depth": ("time", np.arange(TOKENS))}, ("time", "channel"), name="q")
    series.to_netcdf(tmp_path / "q.nc", engine="h5netcdf", encoding={"depth": {"zlib": True}})
    with h5py.File(tmp_path / "q.nc", "r+") as file:
        file["depth"].id.write_direct_chunk((0,), b"no zlib")
    omitted = []  # not caplog, which would keep the error and its frames
    monkeypatch.setattr(variable, "warn_of_omission", lambda name, reason, role: omitted.append(name))
    q = f"{tmp_path}/q.nc:/q"
    cqsa.attention(q, x.copy(), x.copy(), out=tmp_path / "first.nc", device="cpu")

    reference = weakref.ref(x)
    cqsa.attention(q, x, x, out=tmp_path / "second.nc", device="cpu")
    del x

    assert set(omitted) == {"depth"}
    assert reference() is None


def test_a_job_that_another_worker_finishes_keeps_no_input(tmp_path, monkeypatch, no_collector):
    def attend(x, out):
        cqsa.attention(x, x, x, out=tmp_path / out, device="cpu", options=cqsa.Options(durable=True))

    def list_after_the_end(directory):
        monkeypatch.undo()
        attend(np.ones((TOKENS, 4), "f4"), "second.h5")
        assert not os.path.exists(directory)
        return open_job.list_files(directory)

    x = np.ones((TOKENS, 4), "f4")
    attend(x.copy(), "first.h5")
    monkeypatch.setattr(open_job, "list_files", list_after_the_end)

    reference = weakref.ref(x)
    attend(x, "second.h5")
    del x

    assert open_job.list_files is not list_after_the_end
    assert reference() is None
