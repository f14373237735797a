"""The outputs and unfinished jobs of every operation of a release open, and continue from their last commit."""

import json
import os
from pathlib import Path

import numpy as np
import pytest
from store_operations import JOBS, options_of
from support.cases.operation_calls import CALLS, call
from support.command_line import run_command
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.calls.resumable.control import results_in
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

STORED_WITH_PYTHON_3_11 = (
    "68f75de", "e334379", "9495188", "07f6aac", "52b292f", "d7eaeb2", "389a88d", "299b0d4", "ccb3ea6", "ebf2623",
    "07c8cddf",
)  # fmt: skip
# A job of map_rows knows its function by the bytecode. This is ``code_text`` of ``weighted_sum`` in Python 3.11.
BYTECODE_3_11 = bytes.fromhex(
    "97007c007c017a050000a00000000000000000000000000000000000000000006401ac02a6010000ab01000000000000000064037a0b00005300"
)
CODE_TEXT_3_11 = repr((BYTECODE_3_11, ("sum",), "None", "-1", "('axis',)", "2"))

pytestmark = by_release(*STORED_WITH_PYTHON_3_11, "28958d4d", "f8de3c24", "6cca8afd")


def assert_finished(suffix):
    got, expected = (results_in(f"{name}{suffix}") for name in ("out", "finished"))
    for one, other in zip(*(each if isinstance(each, tuple) else (each,) for each in (got, expected)), strict=True):
        assert (one.dtype, one.shape) == (other.dtype, other.shape)
        tolerance = 4e-3 if one.dtype == np.float16 else 1e-5
        np.testing.assert_allclose(one[...], other[...], rtol=tolerance, atol=tolerance, equal_nan=False)
    assert not [name for name in os.listdir() if name.endswith((".job", ".part", ".passes"))]


def test_every_operation_is_stored(release):
    paths = (Path(__file__).parent / "stored" / f"{release}.names").read_text().split()
    released = {path.partition(":")[2] for path in paths} & set(cqsa.__all__)
    operations = {name for name in released if hasattr(getattr(cqsa, name), "request")}
    operations.discard("statistics")  # it stores nothing
    assert {CALLS[name][0] for name, *_ in JOBS.values()} == operations | {"attention"}


@pytest.mark.parametrize("job", [job for job in JOBS if job != "map_rows"])  # whose function is not stored
def test_resume_and_verify(unpack, capsys, release, job):
    unpack(f"{release}-operations", job)
    suffix = JOBS[job][1]
    assert cqsa.verify(f"finished{suffix}", rows=8).passed
    status = cqsa.status(out := f"out{suffix}")
    assert status.state == "stopped"
    assert 0 < status.done_pairs < status.pairs
    moves = this_instruction_set() != "avx2"
    outcome = run_command(capsys, "resume", out, "--quiet", "--json", *["--device", "cpu"] * moves)
    assert outcome.code == 0, outcome.err
    assert json.loads(outcome.out)["computed_pairs"] == status.pairs - status.done_pairs
    assert_finished(suffix)


@pytest.mark.slow
@pytest.mark.parametrize("job", [job for job in JOBS if job in CALLS])
def test_the_released_call_continues_its_job_and_fits_its_smallest_budget(unpack, monkeypatch, release, job):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    if job == "map_rows" and release in STORED_WITH_PYTHON_3_11:
        monkeypatch.setattr("cqsa_arrays.operations.layers.function.code_text", lambda code: CODE_TEXT_3_11)
    unpack(f"{release}-operations", job)
    settings = {"memory": json.loads(Path("memory.json").read_text()), "options": options_of(job)}
    assert call(job, plan=True, out="new.h5", **settings)
    call(job, out="out.h5", **settings)
    assert_finished(".h5")
