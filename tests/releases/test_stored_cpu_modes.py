"""Jobs of a release that skip pairs, are symmetric or use the Numba kernel continue in the same mode."""

import json
import os

import h5py
import numpy as np
import pytest
from store_cpu_modes import JOBS
from support.command_line import run_command
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.durable import JobFolder, require_job
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.kernels.numba.processor import numba_target

UNRECORDED_PROCESSOR = "e334379"  # whose jobs of the Numba kernel do not name theirs


def mode_of(file):
    plan = json.loads(file.attrs["plan"])
    if "skipped" in plan:
        return plan["skipped"]["method"]
    return plan["arithmetic"]


@by_release(
    "e334379",
    "9495188",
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
)
@pytest.mark.parametrize("name", JOBS)
def test_resume_and_verify(unpack, capsys, release, name):
    unpack(f"{release}-cpu-modes", name)
    assert cqsa.verify("finished.h5", rows=8).passed
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs

    is_unbound = JOBS[name].mode == "numba" and release == UNRECORDED_PROCESSOR
    if JOBS[name].mode == "numba":
        moves = not is_unbound and require_job(JobFolder("out.h5")).arithmetic != f"numba {numba_target()}"
    else:
        moves = this_instruction_set() != "avx2"
    device = ["--device", "cpu"] if moves else []
    outcome = run_command(capsys, "resume", "out.h5", "--quiet", "--json", *device)
    assert outcome.code == 0, outcome.err
    assert ("has not recorded its processor" in outcome.err) == is_unbound
    if JOBS[name].is_one_pass:  # the status of several passes weighs each by all its pairs, also the skipped ones
        assert json.loads(outcome.out)["computed_pairs"] == status.pairs - status.done_pairs
    assert sorted(os.listdir()) == ["finished.h5", "out.h5", "x.h5"]

    has_same_bits = not moves and JOBS[name].mode != "numba"  # Numba's bits follow its version
    tolerance = 0 if has_same_bits else 1e-4
    with h5py.File("out.h5") as resumed, h5py.File("finished.h5") as expected:
        sorts_nothing = (name, release) == ("sorted-top_k", "6cca8afd")  # its points are too few for that tree
        assert (JOBS[name].mode in mode_of(resumed)) != sorts_nothing
        for array in expected:
            np.testing.assert_allclose(resumed[array], expected[array], rtol=tolerance, atol=tolerance)
