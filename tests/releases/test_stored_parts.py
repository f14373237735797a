"""Jobs and outputs of a release whose input lies in many files or is transposed still resume and verify."""

import json

import numpy as np
import pytest
from scipy.special import logsumexp
from store_parts import JOBS, attend, draw_parts
from support.command_line import run_command
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

pytestmark = [
    by_release(
        "07f6aac",
        "52b292f",
        "d7eaeb2",
        "389a88d",
        "299b0d4",
        "ccb3ea6",
        "ebf2623",
        "07c8cddf",
        "28958d4d",
        "f8de3c24",
        "6cca8afd",
    ),
    pytest.mark.parametrize("name", JOBS),
]


def assert_is_finished(name):
    x = JOBS[name][1](draw_parts()).astype("float64")
    scores = np.where(np.tri(len(x), dtype=bool), x @ x.T / x.shape[1] ** 0.5, -np.inf)
    np.testing.assert_allclose(cqsa.open("out.h5")["lse"], logsumexp(scores, axis=1), rtol=1e-5, atol=1e-6)
    assert cqsa.verify("out.h5", rows=8).passed


def test_resume_and_verify(unpack, capsys, release, name):
    unpack(f"{release}-parts", name)
    assert cqsa.verify("finished.h5", rows=8).passed
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    device = [] if this_instruction_set() == "avx2" else ["--device", "cpu"]
    outcome = run_command(capsys, "resume", "out.h5", "--quiet", "--json", *device)
    assert outcome.code == 0, outcome.err
    assert json.loads(outcome.out)["computed_pairs"] == status.pairs - status.done_pairs
    assert_is_finished(name)


def test_the_released_call_continues_its_job(unpack, release, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(f"{release}-parts", name)
    attend(name, "out.h5")
    assert_is_finished(name)
