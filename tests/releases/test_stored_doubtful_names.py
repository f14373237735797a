"""Earlier jobs whose files or columns a new call refuses go on only on trust. Similar jobs continue."""

import numpy as np
import pytest
from misread_jobs import assert_call_is_refused, assert_is_refused
from store_doubtful_names import run_job

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

RELEASE = "f8de3c24-doubtful-names"
CAUSES = {"dates": "day first", "shards": "lack shard 3 of 4", "columns": "have other names"}


def assert_finishes(**keywords):
    result = cqsa.resume("out.h5", device="cpu", **keywords)
    np.testing.assert_allclose(result[...], cqsa.open("finished.h5").out[...], 1e-9, 1e-12, equal_nan=False)
    assert cqsa.verify("out.h5", rows=8, **keywords).passed


@pytest.mark.parametrize("name", CAUSES)
def test_a_doubtful_job_goes_on_only_on_trust(unpack, name):
    unpack(RELEASE, name)
    assert_is_refused(CAUSES[name])
    assert_call_is_refused(lambda: run_job(name, "out.h5"))
    assert_finishes(check_inputs="trust")


@pytest.mark.parametrize("name", ["listed-dates", "first-shards", "capitals"])
def test_a_right_job_resumes(unpack, name):
    unpack(RELEASE, name)
    assert_finishes()


@pytest.mark.skipif(this_instruction_set() != "avx2", reason="a repeated call does not move a job")
def test_a_repeated_call_pairs_other_columns_on_trust(unpack):
    unpack(RELEASE, "columns")
    result = run_job("columns", "out.h5", check_inputs="trust")
    np.testing.assert_allclose(result[...], cqsa.open("finished.h5").out[...], 1e-9, 1e-12)


def test_a_job_of_0_13_with_months_out_of_order_goes_on_only_on_trust(unpack):
    unpack("6cca8afd-doubtful-names", "months")
    assert_is_refused("if the names are months")
    assert_finishes(check_inputs="trust")


@pytest.mark.parametrize("name", ["listed-months", "chosen-shards"])
def test_a_right_job_of_0_13_resumes(unpack, name):
    unpack("6cca8afd-doubtful-names", name)
    assert_finishes()
