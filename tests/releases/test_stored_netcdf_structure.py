"""Jobs of 0.6.0 that left out records, read gaps as data or paired other stations must start over."""

import h5py
import numpy as np
import pytest
from misread_jobs import assert_call_is_refused, assert_is_refused
from store_netcdf_structure import JOBS, by_name, run_job

import cqsa_arrays as cqsa

RELEASE = "52b292f-netcdf-structure"
OF_FILES = [name for name, (_, _, get) in JOBS.items() if get is by_name or name == "short-h5py"]
# By the first word of a job's name.
CAUSES = {"short": "unwritten records", "not": "default _FillValue", "missing": "missing time", "stations": "cd, ab"}


def results(path):
    with h5py.File(path) as file:
        return np.stack([file[name][...] for name in ("out", "dq", "dk", "dv") if name in file])


@pytest.mark.parametrize("name", OF_FILES)
def test_a_job_is_refused_and_its_output_not_passed(unpack, name):
    unpack(RELEASE, name)
    assert_is_refused(CAUSES[name.partition("-")[0]])


@pytest.mark.parametrize("name", JOBS)
def test_the_released_call_does_not_continue_its_job_and_a_new_one_differs(unpack, name):
    unpack(RELEASE, name)
    assert_call_is_refused(lambda: run_job(name, "out.h5"))
    if "stations" in name:
        with pytest.raises(cqsa.ArgumentError, match="one order of 'station'"):
            run_job(name, "new.h5")
    elif name == "short-pairs":
        with pytest.raises(cqsa.ArgumentError, match="it is a column"):
            run_job(name, "new.h5")
    else:
        run_job(name, "new.h5")
        assert np.isnan(results("new.h5")).any()
