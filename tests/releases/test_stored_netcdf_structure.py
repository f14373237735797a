"""Jobs and outputs keep the shapes and values with which they began, although a new call differs or is refused."""

import h5py
import numpy as np
import pytest
from store_netcdf_structure import JOBS, by_name, run_job

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

OF_FILES = [name for name, (_, _, get) in JOBS.items() if get is by_name or name == "short-h5py"]


def results(path):
    with h5py.File(path) as file:
        return np.stack([file[name][...] for name in ("out", "dq", "dk", "dv") if name in file])


def assert_has_the_released_result(name):
    expected = results("finished.h5")
    assert np.isfinite(expected).all()
    np.testing.assert_allclose(results("out.h5"), expected, 1e-9, 1e-12 * np.abs(expected).max(), strict=True)
    if name in OF_FILES:
        assert cqsa.verify("out.h5", rows=8).passed


@pytest.mark.parametrize("name", OF_FILES)
def test_a_job_resumes_and_an_output_verifies(unpack, name, caplog):
    unpack("52b292f-netcdf-structure", name)
    assert cqsa.verify("finished.h5", rows=8).passed
    assert 0 < cqsa.status("out.h5").share < 1
    caplog.clear()
    cqsa.resume("out.h5", device=None if this_instruction_set() == "avx2" else "cpu")
    assert ("without the unwritten records" in caplog.text) == ("short" in name)
    assert_has_the_released_result(name)


@pytest.mark.parametrize("name", JOBS)
def test_the_released_call_continues_its_job_and_a_new_one_differs(unpack, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack("52b292f-netcdf-structure", name)
    run_job(name, "out.h5")
    assert_has_the_released_result(name)
    if "stations" in name:
        with pytest.raises(cqsa.ArgumentError, match="one order of 'station'"):
            run_job(name, "new.h5")
    elif name == "short-pairs":
        with pytest.raises(cqsa.ArgumentError, match="-127"):
            run_job(name, "new.h5")
    else:
        run_job(name, "new.h5")
        assert np.isnan(results("new.h5")).any()
