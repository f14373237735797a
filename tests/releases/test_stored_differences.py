"""Jobs and outputs of 0.9.0 keep their conditions, although windows over sorted positions now become intervals."""

import numpy as np
import pytest
from store_differences import JOBS, attend, backward, near
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

ARCHIVE = "299b0d4-differences"


@pytest.fixture(autouse=True)
def _same_instruction_set():
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")


def assert_gradients(gradients, name):
    x = np.load("x.npy").astype("float64")
    for gradient, expected in zip(gradients, cqsa.attention_backward(x, x, x, x, mask=JOBS[name][1]), strict=True):
        assert_close(np.asarray(gradient), expected)


@pytest.mark.parametrize("name", JOBS)
def test_the_released_call_continues_its_job(unpack, name):
    unpack(ARCHIVE, name)
    keywords, shown = JOBS[name]
    assert 0 < cqsa.status("out.h5").share < 1
    x = np.load("x.npy")
    assert_close(attend(keywords, "out.h5"), dense(x, x, x, shown))


@pytest.mark.parametrize(
    ("name", "out"), [("window", "first_pass.h5"), ("array", "second_pass.h5"), ("inexact", "second_pass.h5")]
)
def test_the_released_call_continues_its_passes(unpack, name, out):
    unpack(ARCHIVE, name)
    assert 0 < cqsa.status(out).share < 1
    assert_gradients(backward(JOBS[name][0], out), name)


@pytest.mark.parametrize("name", JOBS)
def test_a_released_output_serves_as_the_forward_pass(unpack, name):
    unpack(ARCHIVE, name)
    assert_gradients(cqsa.attention_backward(*["x.npy"] * 4, **JOBS[name][0], forward="finished.h5"), name)


@pytest.mark.parametrize("keywords", [{"mask": near(91)}, {"mask": near(), "causal": True}])
def test_another_mask_is_refused(unpack, keywords):
    unpack(ARCHIVE, "window")
    with pytest.raises(cqsa.ArgumentError, match=r"^mask"):
        attend(keywords, "out.h5")
    with pytest.raises(cqsa.ArgumentError, match=r"^mask"):
        backward(keywords, "second_pass.h5")
    with pytest.raises(cqsa.ArgumentError, match="another mask"):
        cqsa.attention_backward(*["x.npy"] * 4, **keywords, forward="finished.h5")
