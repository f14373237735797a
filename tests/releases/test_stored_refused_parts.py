"""Jobs and outputs over parts that a new call refuses still resume and verify."""

import numpy as np
import pytest
from store_refused_parts import JOBS, compute, run_job

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

pytestmark = pytest.mark.parametrize("name", JOBS)


def assert_has_the_released_result(name, result):
    expected = compute(name, cqsa.open("as-read.h5:/x")[...])
    np.testing.assert_allclose(np.asarray(result), np.asarray(expected), rtol=1e-4, atol=1e-4)
    assert cqsa.verify("out.h5", rows=8).passed


def test_a_job_resumes_although_a_new_one_is_refused(unpack, name):
    unpack("07f6aac-refused-parts", name)
    with pytest.raises(cqsa.ArgumentError, match="part-"):
        run_job(name, "new.h5")
    assert cqsa.verify("finished.h5", rows=8).passed
    assert cqsa.status("out.h5").done_pairs
    device = None if this_instruction_set() == "avx2" else "cpu"
    assert_has_the_released_result(name, cqsa.resume("out.h5", device=device))


def test_the_released_call_continues_its_job(unpack, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack("07f6aac-refused-parts", name)
    assert_has_the_released_result(name, run_job(name, "out.h5"))
