"""If a library no longer tells where an input is stored, a call does not write over existing data."""

import h5netcdf
import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.system import library_internals

X = np.random.default_rng(0).standard_normal((6, 4))


@pytest.fixture
def variable(tmp_path, monkeypatch):
    """A variable of a version of h5netcdf that has renamed the attribute for its dataset."""
    monkeypatch.chdir(tmp_path)
    required = library_internals._required
    monkeypatch.setattr(library_internals, "_required", lambda owner, name, library: required(owner, "_gone", library))
    with h5netcdf.File("x.nc", "w") as file:
        file.dimensions = {"time": 6, "band": 4}
        file.create_variable("x", ("time", "band"), data=X)
    with h5netcdf.File("x.nc", "r") as file:
        yield file["x"]


def test_existing_data_are_refused_as_out(variable):
    with h5py.File("other.h5", "w") as file:
        for out in (np.empty_like(X), file.create_dataset("out", X.shape, X.dtype), "x.nc"):
            with pytest.raises(cqsa.ArgumentError, match=r"^out: .* h5netcdf lacks the attribute _gone.* a new file"):
                cqsa.rms_norm(variable, out=out, options=cqsa.Options(overwrite=isinstance(out, str)))


@pytest.mark.parametrize("out", [None, "new.h5"])
def test_a_new_result_gets_through(variable, out, caplog):
    assert_close(cqsa.rms_norm(variable, out=out)[...], cqsa.rms_norm(X))
    assert caplog.messages == []
