"""A command that finishes a job on a GPU, or finds its output, checks rows against the CPU. The GPU is simulated."""

from __future__ import annotations

import json
import os
import shutil

import h5py
import numpy as np
import pytest
from support.cases.durable_cases import await_next_file_time
from support.command_line import run_without_trial
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.cli import commands
from cqsa_arrays.durable import Stop
from cqsa_arrays.engine import Inputs
from cqsa_arrays.operations.attention.reduction import SoftmaxAttention
from cqsa_arrays.operations.attention.reference.rows import sample_rows
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Causal, Full, Window
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.storage import InputSpec, make_inputs
from cqsa_arrays.storage.reading.declared import DeclaredSource
from cqsa_arrays.system.errors import StorageError
from cqsa_arrays.verification import spot_check
from cqsa_arrays.verification.files import changed_inputs
from cqsa_arrays.verification.files.computed_by import ComputedBy
from cqsa_arrays.verification.sampling.checks import Computation

TOKENS = 300
ATTEND = "attend qkv.h5 -o out.h5 --causal --device cuda"
PASSED = "checked up to 32 rows of each head against the CPU: passed"
ADVICE = "check it: cqsa verify out.h5"


@pytest.fixture
def command(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=TOKENS, heads=2, head_dim=16, dtype="float16"))
    await_next_file_time()
    with simulated_gpu(0):
        yield lambda line: run_without_trial(capsys, *line.split())


@pytest.fixture
def spoil(monkeypatch):
    """``spoil(rows)`` makes these rows wrong in every output that a command finishes from then on."""

    def plant(rows=slice(None)):
        def work_on(*arguments):
            is_new = not os.path.exists("out.h5")
            ended = sound_work_on(*arguments)
            if is_new and os.path.exists("out.h5"):
                with h5py.File("out.h5", "r+") as file:
                    file["out"][0, 1, rows] = 0
            return ended

        sound_work_on = commands.work_on
        monkeypatch.setattr(commands, "work_on", work_on)

    return plant


def assert_failed(done):
    assert done.code == 1, done
    assert "FAILED" in done.err
    assert "cqsa doctor --check" in done.err
    assert "--device cpu --overwrite" in done.err
    assert os.path.exists("out.h5")


def test_one_line_reports_a_pass_and_json_gains_one_key(command):
    done = command(ATTEND)
    assert (done.code, done.out.splitlines()[2:]) == (0, [PASSED])
    assert command(f"{ATTEND} --no-verify").out.splitlines()[2:] == [ADVICE]
    assert command("resume out.h5").out.splitlines()[-1] == PASSED
    for line in ATTEND, "resume out.h5":
        checked = json.loads(command(f"{line} --json").out)
        report = checked.pop("verification")
        assert (report["verdict"], report["rows"]) == ("passed", 2 * 32)
        assert checked == json.loads(command(f"{line} --json --no-verify").out)
        done = command(f"{line} --quiet")
        assert (done.code, done.out, done.err) == (0, "", "")


@pytest.mark.parametrize(
    ("rows", "flag"), [(0, ""), (slice(100, 200), "--quiet"), (TOKENS - 1, "--json")], ids=["start", "middle", "end"]
)
def test_wrong_rows_fail_again_and_again(rows, flag, command, spoil):
    spoil(rows)
    for line in ATTEND, ATTEND, "resume out.h5", f"{ATTEND} --device cpu":
        done = command(f"{line} {flag}")
        assert_failed(done)
        if flag == "--json":
            assert json.loads(done.out)["verification"]["verdict"] == "failed"
    assert command(f"{ATTEND} --no-verify").code == 0
    assert command("resume out.h5 --no-verify").code == 0


def test_the_advice_gives_a_right_output_which_is_not_checked(command, spoil):
    spoil()
    assert_failed(command(ATTEND))
    done = command(f"{ATTEND} --device cpu --overwrite")
    assert (done.code, done.out.splitlines()[-1]) == (0, ADVICE)
    assert command("verify out.h5").code == 0


def test_resume_checks_and_lane_does_not(command, spoil):
    assert command(f"{ATTEND} --prepare").code == 0
    assert command("lane out.h5").code == 0
    with h5py.File("out.h5", "r+") as file:
        file["out"][...] = 0
    assert command("lane out.h5").code == 5
    os.remove("out.h5")
    spoil()
    assert command(f"{ATTEND} --prepare").code == 0
    assert_failed(command("resume out.h5"))


@pytest.mark.parametrize(
    "line",
    [
        "attend new.h5 -o out.h5 --causal --device cuda --mask new.npy",
        "resume out.h5 --q new.h5 --k new.h5 --v new.h5 --mask new.npy",
    ],
    ids=["attend", "resume"],
)
def test_inputs_are_read_where_the_command_found_them(line, command, spoil):
    np.save("mask.npy", np.random.default_rng(0).random((TOKENS, TOKENS)) < 0.5)
    assert command(f"{ATTEND} --mask mask.npy --prepare").code == 0
    os.rename("qkv.h5", "new.h5")
    os.rename("mask.npy", "new.npy")
    spoil()
    assert_failed(command(line))
    assert_failed(command("resume out.h5 --q new.h5 --k new.h5 --v new.h5 --mask new.npy"))


def test_inputs_behind_a_link_are_found(command):
    os.mkdir("links")
    with h5py.File("links/qkv.h5", "w") as file:
        file.update({name: h5py.ExternalLink("../qkv.h5", name) for name in "qkv"})
    assert command("attend links/qkv.h5 -o out.h5 --device cuda --follow-links").out.splitlines()[-1] == PASSED


def test_a_job_that_cannot_be_checked_ends_as_without_a_check(command, monkeypatch):
    assert command(ATTEND).code == 0
    shutil.move("qkv.h5", "elsewhere.h5")
    done = command("resume out.h5")
    assert (done.code, done.out.splitlines()[-1].strip(), done.err) == (0, ADVICE, "")

    def refuse(*arguments, **keywords):
        raise MemoryError

    monkeypatch.setattr(spot_check, "verify_call", refuse)
    done = command("attend elsewhere.h5 -o out.h5 --device cuda --overwrite")
    assert (done.code, done.out.splitlines()[-1]) == (0, ADVICE)


def test_a_defect_of_the_check_is_named(command, monkeypatch, caplog):
    monkeypatch.setattr(spot_check, "verify_call", lambda *arguments, **keywords: [][0])
    assert command(f"{ATTEND} --quiet").code == 0
    assert "out.h5 was not checked against the CPU, because the check raised IndexError" in caplog.text


def test_wrong_rows_fail_even_if_an_input_cannot_be_hashed_again(command, spoil, monkeypatch):
    def refuse(*arguments, **keywords):
        raise StorageError("a chunk is damaged")

    monkeypatch.setattr(changed_inputs, "describe_input", refuse)
    spoil()
    done = command(ATTEND)
    assert_failed(done)
    assert done.err.startswith("FAILED: an input cannot be read in full")


def test_an_input_that_was_edited_afterwards_does_not_blame_the_gpu(command):
    make_inputs("long.h5", InputSpec(tokens=6000, heads=1, head_dim=16, dtype="float32"))
    assert command("attend long.h5 -o out.h5 --window 3,0 --device cuda").out.splitlines()[-1] == PASSED
    with h5py.File("long.h5", "r+") as file:
        file["v"][0, 0, sample_rows(6000, spot_check.ROWS, seed=0)[10]] += 1
    verified = command("verify out.h5 --rows 32")
    assert (verified.code, "has another hash" in verified.out) == (1, True)  # the samples have missed the edit
    done = command("resume out.h5")
    assert (done.code, done.out.splitlines()[-1].strip(), done.err) == (0, ADVICE, "")


@pytest.mark.parametrize(
    ("check_s", "job_s", "flags", "is_checked"),
    [
        (1.9, 0.1, "", True),
        (2.1, 0.1, "", False),
        (499, 10_000, "", True),
        (501, 10_000, "", False),
        (4000, 1e6, "--max-time 1h", False),
        (4000, 1e6, "--max-time 9h", True),
    ],
)
def test_a_long_check_is_skipped(check_s, job_s, flags, is_checked, command, monkeypatch):
    monkeypatch.setattr(spot_check, "estimated_check_s", lambda *_: check_s)
    monkeypatch.setattr(spot_check, "_estimated_job_s", lambda call: job_s)
    for _ in range(2):
        done = command(f"{ATTEND} {flags}")
        assert (done.code, done.out.splitlines()[-1]) == (0, PASSED if is_checked else ADVICE)


@pytest.mark.parametrize(
    ("max_rows", "checked"),
    [
        (32 * 6, "32 rows of 6 of the 15 heads"),
        (4 * 4, "4 rows of 4 of the 15 heads"),
        (8, "2 rows of 4 of the 15 heads"),
    ],
)
def test_a_long_check_takes_fewer_heads_and_rows_with_the_last(max_rows, checked, command, monkeypatch):
    def check_s(computation, rows, _job_pairs):
        heads = 15 if computation.choice is None else np.prod(computation.choice.shape(3))
        return spot_check.MAX_CHECK_S * heads * rows / max_rows

    monkeypatch.setattr(spot_check, "estimated_check_s", check_s)
    make_inputs("many.h5", InputSpec(tokens=40, batch=5, heads=3, head_dim=16))
    line = "attend many.h5 -o out.h5 --device cuda"
    assert command(line).out.splitlines()[-1] == f"checked up to {checked} against the CPU: passed"
    with h5py.File("out.h5", "r+") as file:
        file["out"][4, 2, 39] = 0
    done = command("resume out.h5")
    assert_failed(done)
    assert "worst row (4, 2, 39)" in done.err


def test_a_layer_with_many_heads_is_checked_in_fewer_rows(command, monkeypatch):
    monkeypatch.setattr(spot_check, "MAX_CHECK_S", spot_check.HEAD_S)  # as if it had hundreds of heads
    cqsa.rms_norm("qkv.h5:/q", None, out="out.h5", device="cpu")  # the simulated GPU has no layers
    monkeypatch.setattr(spot_check, "computed_by", lambda out, locking: ComputedBy("cuda:0", "any", None))
    check = spot_check.spot_check("out.h5", {}, Stop(), locking=None, progress=False)
    assert (check.rows, check.heads, check.report.verdict) == (16, 2, "passed")


def test_a_skipped_check_says_why(command, monkeypatch):
    monkeypatch.setattr(spot_check, "estimated_check_s", lambda *_: 30)
    reason = "even the first and the last row would take about 30 s"
    for line in ATTEND, "resume out.h5":
        assert f"not checked against the CPU: {reason}\n" in command(line).out
        assert json.loads(command(f"{line} --json").out)["verification_skipped"] == reason


def test_the_time_of_the_job_is_that_of_its_stored_plan(command):
    plan = json.loads(command(f"{ATTEND} --json").out)["plan"]
    assert spot_check._estimated_job_s(spot_check.stored_call("out.h5")) == plan["chosen"]["estimated_s"] > 0


@pytest.mark.parametrize(
    ("spec", "mask", "least_s", "most_s"),
    [
        (InputSpec(10_000, heads=4), Causal(), 0.01, 2),
        (InputSpec(10**9), Window(127, 0), 0, 2),
        (InputSpec(10**9), Causal(), 100, 3000),
        (InputSpec(1, key_tokens=10**8), Full(), 10, 300),
        (InputSpec(16, heads=100, batch=100), Full(), 10, 300),
    ],
    ids=["small", "window", "dense", "one query", "many heads"],
)
def test_the_estimate_follows_the_keys_that_rows_see(spec, mask, least_s, most_s):
    inputs = Inputs(**{array.name: DeclaredSource("qkv.h5", array) for array in spec.arrays})
    computation = Computation(SoftmaxAttention(), inputs, Attention(mask, DotProduct(1.0)), "cuda:0")
    assert least_s < spot_check.estimated_check_s(computation) < most_s


def test_the_estimate_for_a_job_that_skipped_is_little_more_than_that_of_reading():
    inputs = Inputs(**{array.name: DeclaredSource("qkv.h5", array) for array in InputSpec(10**7).arrays})
    computation = Computation(SoftmaxAttention(), inputs, Attention(Full(), DotProduct(1.0)), "cuda:0")
    reading_s = spot_check.estimated_check_s(computation, rows=0)
    assert reading_s < spot_check.estimated_check_s(computation, job_pairs=10**10) < 1.1 * reading_s
    assert spot_check.estimated_check_s(computation, job_pairs=10**14) > 2 * reading_s


@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.safetensors", "out.nc", "out.zarr"])
def test_a_job_that_has_moved_to_a_gpu_is_checked_like_one_that_began_there(out, command):
    """Its output is wider than the weights of the GPU, so the tolerance of the CPU would fail it."""
    if out.endswith(".zarr"):
        pytest.importorskip("zarr")
    assert command(f"attend qkv.h5 -o {out} --dtype float32 --device cpu --lanes 3 --prepare").code == 0
    assert command(f"lane {out}").code == 0
    for device in "cuda", "cpu", "cuda":
        assert command(f"resume {out} --device {device} --max-time 0").code == 3
    for _ in range(2):
        assert command(f"resume {out}").out.splitlines()[-1] == PASSED
    assert command(f"verify {out}").code == 0
