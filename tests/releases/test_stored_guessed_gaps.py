"""Jobs in which 0.11.0 read numbers of xarray as NaN must start over. Jobs without such numbers continue."""

import numpy as np
import pytest
from store_guessed_gaps import CALLS, JOBS, MARKS, run_job

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

RELEASE = "28958d4d-guessed-gaps"


def assert_is_result_of(result, array, out):
    expected = CALLS[out](array)(device="cpu")
    if isinstance(result, tuple):
        result = result[0]
        expected = expected[0]
    np.testing.assert_allclose(result[...], expected, 1e-9, 1e-9, equal_nan=False)


@pytest.mark.parametrize(("mark", "out"), JOBS)
def test_a_wrong_job_is_not_continued(unpack, mark, out):
    unpack(RELEASE, f"wrong-{mark}-{out}")
    make, number = MARKS[mark]
    array = make(number)
    done_pairs = cqsa.status(out).done_pairs
    assert done_pairs
    with pytest.raises(cqsa.ArgumentError, match="may be data or a missing value"):
        run_job(array, out)
    if mark != "range":  # the release has read these numbers as data
        unmarked = [array.drop_attrs().drop_encoding()] if mark == "nodata" else []  # the default stays in doubt
        for advised in (array.values, *unmarked):
            with pytest.raises(cqsa.StorageError, match=r"were read as NaN.*restart=True"):
                run_job(advised, out)
    assert cqsa.status(out).done_pairs == done_pairs
    assert_is_result_of(run_job(array.values, out, restart=True), array.values, out)


@pytest.mark.parametrize(("mark", "out"), JOBS)
def test_a_right_job_continues(unpack, mark, out):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(RELEASE, f"right-{mark}-{out}")
    array = MARKS[mark][0](1)
    assert_is_result_of(run_job(array, out), array.values, out)
