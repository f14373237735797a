"""Jobs of a release go on within their budget, although masks beside a window in a grid now have other forms."""

import numpy as np
import pytest
from store_grid_masks import GRID, JOBS, attend
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

pytestmark = pytest.mark.parametrize(
    "release", ["d7eaeb2", "389a88d", "299b0d4", "ccb3ea6", "ebf2623", "07c8cddf", "28958d4d", "f8de3c24", "6cca8afd"]
)


def assert_is_right(result, name):
    x = np.load("x.npy")
    assert_close(result, dense(x, x, x, GRID.shown & JOBS[name][1]))


@pytest.mark.parametrize("name", JOBS)
def test_the_released_call_continues_its_job(unpack, release, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(f"{release}-grid-masks", name)
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    assert_is_right(attend(name, "out.h5", int(np.load("memory.npy"))), name)


@pytest.mark.parametrize("name", ["lengths", "regions", "scattered"])  # the others have an array in memory
def test_resume_and_verify(unpack, release, name):
    unpack(f"{release}-grid-masks", name)
    assert_is_right(cqsa.resume("out.h5", device="cpu"), name)
    assert cqsa.verify("out.h5", rows=8).passed
    assert cqsa.verify("finished.h5", rows=8).passed
