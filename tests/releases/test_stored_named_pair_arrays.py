"""Jobs with a mask and a bias along the queries, heads or batch continue, though their releases could not do so."""

from contextlib import chdir

import pytest
from store_named_pair_arrays import JOBS, run, write_inputs
from support.cases.dense import assert_close
from support.cases.key_vector_calls import exact_results

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.verification.partial import verify_partial

pytest.importorskip("netCDF4")

RELEASES = ("90071422", "30536861")  # 0.10.7 and 0.10.8


@pytest.mark.parametrize("route", ["resume", "same call"])
@pytest.mark.parametrize("operation", JOBS)
@pytest.mark.parametrize("release", RELEASES)
def test_the_job_continues(unpack, tmp_path, release, operation, route):
    if route == "same call" and this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    with chdir(tmp_path):  # the job has its own copy of the file
        call = write_inputs()
    unpack(f"{release}-named-pair-arrays", operation)
    assert 0 < cqsa.status("out.h5").share < 1
    assert verify_partial("out.h5").passed

    out = cqsa.resume("out.h5", device="cpu") if route == "resume" else run(operation, call)

    [exact] = exact_results(operation, call.q, call.k, call.v, call.seen, call.added)
    assert_close(out, exact, 1e-11)
    assert cqsa.verify("out.h5").passed
    assert cqsa.verify("finished.h5").passed
