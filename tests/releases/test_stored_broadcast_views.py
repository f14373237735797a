"""A job that has hashed all elements of a broadcast view still resumes, and still refuses an edit."""

import numpy as np
import pytest
from store_broadcast_views import JOBS, N, X, run
from support.cases.edited_inputs import unsampled_token

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

ARCHIVE = "f8de3c24-broadcast-views"


@pytest.mark.parametrize("name", JOBS)
@pytest.mark.parametrize("form", [np.asarray, np.array], ids=["view", "copy"])
def test_a_job_resumes(unpack, name, form):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(ARCHIVE, name)
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    run(name, "out.h5", form=form)
    assert cqsa.compare("out.h5", "finished.h5").passed


def test_a_job_refuses_an_edit(unpack):
    unpack(ARCHIVE, "of-queries")
    edited = X.copy()
    edited[1, unsampled_token(N, N), 0] += 1
    with pytest.raises(cqsa.StorageError, match=r"^bias: .*differences: values"):
        run("of-queries", "out.h5", edited)


@pytest.mark.parametrize("depth", ["sampled", "full"])
def test_an_output_serves_as_forward(unpack, depth, caplog):
    unpack(ARCHIVE, "of-keys")
    arrays = X, X, np.broadcast_to(X[0], X.shape), X
    keywords = {"bias": np.broadcast_to(X[1, :, 0], (N, N)), "mask": cqsa.window(600, 0), "device": "cpu"}
    options = cqsa.Options(check_inputs=depth)
    gradients = cqsa.attention_backward(*arrays, forward="finished.h5", options=options, **keywords)
    np.testing.assert_allclose(gradients, cqsa.attention_backward(*arrays, **keywords), atol=1e-5)
    assert not caplog.messages
