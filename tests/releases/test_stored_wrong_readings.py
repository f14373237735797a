"""Jobs that 0.10.9 began with a wrong reading must start over. Similar jobs with a right one continue."""

import numpy as np
import pytest
from misread_jobs import assert_call_is_refused, assert_is_refused
from store_wrong_readings import RIGHT, WRONG, run_job

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

RELEASE = "07c8cddf-wrong-readings"
# The other records lack what would show the fault: they hold the ids themselves, or an input was in memory.
CAUSES = {
    "nodata": "nodata = -99",
    "bfloat16": "misread",
    "sign": "_Unsigned",
    "flags": "neither FALSE nor TRUE",
    "nanoseconds": "beyond 2",
    "axis": "continue along 'time'",
    "order": "jump back",
    "stations": "Cairo",
    "bounds": "misread",
}


@pytest.mark.parametrize("name", CAUSES)
def test_a_wrong_job_is_refused_and_its_output_not_passed(unpack, name):
    unpack(RELEASE, name)
    assert_is_refused(CAUSES[name])


@pytest.mark.parametrize("name", WRONG)
def test_the_released_call_does_not_continue_a_wrong_job(unpack, name):
    unpack(RELEASE, name)
    assert_call_is_refused(lambda: run_job(name, "out.h5"))


@pytest.mark.parametrize("name", ["nodata", "bfloat16", "origins", "categories", "bounds"])
def test_a_restart_gives_the_result_of_a_new_call(unpack, name):
    unpack(RELEASE, name)
    result = run_job(name, "out.h5", restart=True)[...]
    np.testing.assert_allclose(result, WRONG[name]()(device="cpu"), 1e-5, 1e-6)
    assert not np.allclose(result, cqsa.open("finished.h5").out[...], 1e-12, 1e-3)


@pytest.mark.parametrize("name", [name for name in RIGHT if name != "unused-default"])
def test_a_right_job_resumes_and_its_output_verifies(unpack, name):
    unpack(RELEASE, name)
    result = cqsa.resume("out.h5", device="cpu")
    np.testing.assert_allclose(result[...], cqsa.open("finished.h5").out[...], 1e-5, 1e-6, equal_nan=False)
    assert cqsa.verify("out.h5", rows=8).passed
    assert cqsa.verify("finished.h5", rows=8).passed


@pytest.mark.parametrize("name", RIGHT)
def test_the_released_call_continues_a_right_job(unpack, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(RELEASE, name)
    result = run_job(name, "out.h5")
    np.testing.assert_allclose(result[...], cqsa.open("finished.h5").out[...], 1e-5, 1e-6, equal_nan=False)
