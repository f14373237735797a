"""Jobs of 0.7.0 must start over if it has misread their times or their gaps. Miscopied labels do not stop one."""

import netCDF4
import numpy as np
import pytest
import xarray as xr
from misread_jobs import assert_call_is_refused, assert_is_refused
from store_misread_inputs import JOBS, attend
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

RELEASE = "d7eaeb2-misread-inputs"
CAUSES = {"parts": "The parts overlap", "parts-zarr": "The parts overlap", "units": "one origin"}


@pytest.mark.parametrize("name", CAUSES)
def test_a_job_is_refused_and_its_output_not_passed(unpack, name):
    unpack(RELEASE, name)
    assert_is_refused(CAUSES[name], JOBS[name][1])


@pytest.mark.parametrize("name", [*CAUSES, "series"])
def test_the_released_call_does_not_continue_its_job(unpack, name):
    unpack(RELEASE, name)
    assert_call_is_refused(lambda: attend(name, "out"), JOBS[name][1])


@pytest.mark.parametrize("repeats_the_call", [False, True])
def test_a_job_with_right_values_ends_as_released(unpack, capsys, repeats_the_call):
    if repeats_the_call and this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(RELEASE, "labels")
    if repeats_the_call:
        attend("labels", "out")
    else:
        assert run_command(capsys, "resume", "out.nc", "--quiet", "--device", "cpu").code == 0
    resumed, finished = (xr.load_dataset(f"{stem}.nc")["out"] for stem in ("out", "finished"))
    assert np.isfinite(finished).all()
    xr.testing.assert_allclose(resumed, finished)
    for stem in ("out", "finished"):
        assert cqsa.verify(f"{stem}.nc", rows=8).passed


def test_full_verify_names_miscopied_coordinates_and_other_changes(unpack):
    unpack(RELEASE, "labels")
    with pytest.raises(cqsa.StorageError, match=r"another coordinate 'lon'.*0\.7\.0 copied"):
        cqsa.verify("finished.nc", rows=8, check_inputs="full")
    with netCDF4.Dataset("finished.nc", "r+") as file:
        file["lon"][:] = [10, 20, 30]
    with pytest.raises(cqsa.StorageError, match=r"another coordinate 'lon'.*has changed"):
        cqsa.verify("finished.nc", rows=8, check_inputs="full")
