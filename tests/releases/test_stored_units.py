"""Jobs and outputs whose points a new call refuses still resume and verify."""

import numpy as np
import pytest
from store_units import JOBS, attend

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set


def assert_is_finished():
    assert cqsa.verify("out.h5", rows=16).passed
    np.testing.assert_allclose(cqsa.open("out.h5").out, cqsa.open("finished.h5").out, 1e-5)


@pytest.mark.parametrize("name", JOBS)
def test_resume_and_verify(unpack, name):
    unpack("9495188-units", name)
    assert cqsa.verify("finished.h5", rows=16).passed
    assert 0 < cqsa.status("out.h5").share < 1
    cqsa.resume("out.h5", device="cpu")
    assert_is_finished()
    with pytest.raises(cqsa.ArgumentError, match=name[:4]):
        attend(name, "new.h5")


def test_the_same_call_continues_with_a_warning(unpack, caplog):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack("9495188-units", "units")
    attend("units", "out.h5")
    assert caplog.text.count("it has the unit 'm', but k has 'km'") == 1
    assert_is_finished()
