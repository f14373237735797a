"""Jobs under windows over positions, and of batches with segments or lengths, continue with the same records."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
from store_batch_masks import JOBS, OPTIONS, attend, backward
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.scoring.masking import intervals

ARCHIVE = "ccb3ea6-batch-masks"
pytestmark = pytest.mark.parametrize("name", JOBS)


@pytest.fixture
def _avx2():
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")


@pytest.fixture(params=[intervals.MAX_LISTED_PIECES, 0], ids=["listed", "packed"])
def _each_form_of_tables(request, monkeypatch):
    """The release has listed all tables, also those that are packed today."""
    monkeypatch.setattr(intervals, "MAX_LISTED_PIECES", request.param)


def assert_attention(result, name):
    x = np.load("x.npy")
    assert_close(result, dense(x, x, x, JOBS[name][1]))


def assert_gradients(gradients, name):
    x = np.load("x.npy").astype("float64")
    for gradient, expected in zip(gradients, cqsa.attention_backward(x, x, x, x, mask=JOBS[name][1]), strict=True):
        assert_close(np.asarray(gradient), expected)


@pytest.mark.usefixtures("_each_form_of_tables")
def test_resume_and_verify(unpack, name):
    unpack(ARCHIVE, name)
    for out in ("out.h5", "gradients.h5"):
        assert 0 < cqsa.status(out).share < 1
        cqsa.resume(out, device="cpu")
        assert cqsa.verify(out, rows=16).passed
    assert cqsa.verify("finished.h5", rows=16).passed
    assert_attention(cqsa.open("out.h5").out, name)


@pytest.mark.usefixtures("_avx2", "_each_form_of_tables")
def test_the_released_calls_continue_their_jobs(unpack, name):
    unpack(ARCHIVE, name)
    assert_attention(attend(name, "out.h5"), name)
    assert_gradients(backward(name, "gradients.h5"), name)


@pytest.mark.usefixtures("_avx2", "_each_form_of_tables")
def test_a_lost_pass_is_computed_again(unpack, name):
    unpack(ARCHIVE, name)
    [first_pass] = Path().glob("gradients.h5.passes/*/pass-1.h5")
    first_pass.unlink()
    assert_gradients(backward(name, "gradients.h5"), name)


@pytest.mark.usefixtures("_each_form_of_tables")
def test_a_released_output_serves_as_the_forward_pass(unpack, name):
    unpack(ARCHIVE, name)
    assert_gradients(cqsa.attention_backward(*["x.npy"] * 4, mask=JOBS[name][0], forward="finished.h5"), name)


@pytest.mark.usefixtures("_avx2")
def test_a_new_output_has_the_released_records(unpack, name):
    unpack(ARCHIVE, name)
    attend(name, "new.h5")
    with h5py.File("finished.h5") as released, h5py.File("new.h5") as new:
        assert new.attrs["mask"] == released.attrs["mask"]
        plan, released_plan = (json.loads(file.attrs["plan"]) for file in (new, released))
    assert plan["identity"] == released_plan["identity"]
    assert plan["problem"]["mask"] == released_plan["problem"]["mask"]


@pytest.mark.usefixtures("_avx2", "_each_form_of_tables")
def test_another_mask_does_not_continue_a_released_job(unpack, name):
    unpack(ARCHIVE, name)
    other = JOBS[name][0] & cqsa.window(3, 3)
    with pytest.raises(cqsa.ArgumentError, match=r"^mask"):
        cqsa.attention(*["x.npy"] * 3, mask=other, device="cpu", out="out.h5", options=OPTIONS)
