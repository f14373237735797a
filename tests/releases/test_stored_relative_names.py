"""A job whose inputs and output had relative names finds them after their folders have moved together."""

import os

import numpy as np
import pytest
from store_relative_names import OUT, X, attend
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.storage import describe


@pytest.fixture(autouse=True)
def stopped_job(unpack):
    unpack("7d336ff-relative-names", "job")
    assert 0 < cqsa.status("results/out.h5").share < 1


def assert_is_right(result, out):
    assert_close(result, dense(X, X, X, np.tri(X.shape[1], dtype=bool)))
    assert cqsa.verify(out).passed


@pytest.mark.parametrize(("folder", "out"), [(".", "results/out.h5"), ("work", OUT), ("results", "out.h5")])
def test_resume_finds_the_inputs_from_any_folder(folder, out):
    os.chdir(folder)
    assert_is_right(cqsa.resume(out, device="cpu"), out)


def test_the_released_call_continues_its_job():
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    os.chdir("work")
    assert_is_right(attend(), OUT)
    assert "0.10.3" in describe(OUT).attributes["versions"]
