"""Jobs of 0.12.0 that have sorted their points through files continue in their strips, wherever the points now lie."""

import os

import numpy as np
import pytest
from store_spilled_points import BANDWIDTH, JOBS, STRIP_ROWS, arrays
from support.cases.skipping_cases import spill, verdicts  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.durable import JobFolder, require_job
from cqsa_arrays.verification.partial import verify_partial

pytestmark = pytest.mark.usefixtures("verdicts")


def exact(job):
    """Return the result of all pairs, in float64."""
    inputs = arrays()
    q, k, *values = (inputs[name].astype("float64") for name in job.datasets)
    squares = sum(np.square(q[..., axis, None] - k[:, axis]) for axis in range(k.shape[1]))
    scores = -squares / (2 * BANDWIDTH**2)
    if "bias" in job.keywords:
        scores += inputs[job.keywords["bias"]]
    is_visible = inputs[job.keywords["mask"]] if "mask" in job.keywords else np.ones(1, bool)
    best = scores.max(axis=-1, keepdims=True, where=is_visible, initial=-np.inf)
    weights = np.exp(scores - best, where=is_visible, out=np.zeros_like(scores))
    totals = weights.sum(axis=-1, keepdims=True)
    if job.function == "log_sum_exp":
        return (best + np.log(totals))[..., 0]
    return weights @ values[0] / np.where(totals > 0, totals, 1)


@pytest.mark.parametrize("spills", [False, True])
@pytest.mark.parametrize("name", JOBS)
def test_resume_with_right_values(unpack, monkeypatch, name, spills):
    unpack("f8de3c24-spilled-points", name)
    assert require_job(JobFolder("out.h5")).problem["skipping"]["strip"] == STRIP_ROWS
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    if spills:
        spill(monkeypatch, 16 << 10, 2 * STRIP_ROWS)
    assert verify_partial("out.h5", rows=8).passed
    found = cqsa.resume("out.h5", device="cpu")[...]
    np.testing.assert_allclose(found, exact(JOBS[name]), rtol=1e-4)
    assert sorted(os.listdir()) == ["out.h5", "x.h5"]
