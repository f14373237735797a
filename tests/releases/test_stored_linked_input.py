"""A job over an open dataset behind a link continues with the dataset that the link leads to."""

import numpy as np
import pytest
from store_linked_input import X, attend
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.storage import describe


@pytest.fixture(autouse=True)
def stopped_job(unpack):
    unpack("d855171-linked-input", "job")
    assert 0 < cqsa.status("out.h5").share < 1


def assert_is_right(result):
    assert_close(result, dense(X, X, X, np.tri(X.shape[1], dtype=bool)))
    assert cqsa.verify("out.h5").passed


def test_resume_finds_the_input_by_its_record():
    assert_is_right(cqsa.resume("out.h5", device="cpu"))


def test_the_released_call_continues_its_job():
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    assert_is_right(attend())
    assert "0.10.2" in describe("out.h5").attributes["versions"]
