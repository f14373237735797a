"""A durable call of several passes ends with the bytes of an unbroken run, whatever happens between its passes."""

import os
import shutil
import signal
from functools import cache, partial
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from support.cases.durable_cases import Killed, KilledAtCommit, await_next_file_time, digest, log, run
from support.cases.durable_steps import at_commit, held, serialize_commits, system_calls
from support.cases.fault_cases import killed_after
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.calls.resumable import work as durable_passes
from cqsa_arrays.cli import main
from cqsa_arrays.durable import running
from cqsa_arrays.durable.records.record_file import read_record, write_record
from cqsa_arrays.storage import InputSpec, make_inputs

COMMAND = "backward qkv.h5 --grad-output grad.npy -o out.h5 --causal --threads 1 --device cpu --quiet"
BACKWARD, LANES = COMMAND.split(), ["--chunks", "3", "--lanes", "2", "--memory", "32MiB", "--checkpoint", "0"]
FILES, RECORD = {"qkv.h5", "grad.npy", "out.h5"}, "out.h5.passes/call"
GRAD = np.random.default_rng(0).standard_normal((1, 1, 600, 8), "f4")


@pytest.fixture
def cli(here, capsys):
    make_inputs("qkv.h5", InputSpec(tokens=600, head_dim=8))
    np.save("grad.npy", GRAD)
    await_next_file_time()

    def call(*argv, code=0):
        outcome = run_command(capsys, *argv)
        assert outcome.code == code, outcome
        return outcome.out + outcome.err

    return call


@cache
def unbroken():
    assert main(BACKWARD + LANES) == 0
    result = digest()
    os.remove("out.h5")
    return result


@pytest.fixture
def expected(cli):
    return unbroken()


def check(expected):
    assert digest() == expected
    assert set(os.listdir()) - {"run.log"} == FILES


def after_a_pass(monkeypatch, action):
    """Call ``action`` once, when a pass has ended and the next has not begun."""
    usual, numbers = running.remove_job, count()
    monkeypatch.setattr(running, "remove_job", lambda *given: (usual(*given), next(numbers) or action()))


@pytest.fixture
def one_pass(cli, monkeypatch):
    def stop():
        raise cqsa.JobStopped("stopped")

    def begin(*options):
        after_a_pass(monkeypatch, stop)
        cli(*BACKWARD, *LANES, *options, code=3)

    return begin


@pytest.mark.slow
def test_killed_at_commits(cli, expected):
    cli(*BACKWARD, *LANES, "--prepare")
    shares = []
    while code := run(["resume", "out.h5"], KilledAtCommit(3)):
        assert code == -signal.SIGKILL, log()
        shares.append(cqsa.status("out.h5").share)
    assert shares == sorted(shares)
    assert {int(2.999 * share) for share in shares} == {0, 1, 2}
    check(expected)


@pytest.mark.slow
def test_killed_where_passes_begin_and_end(cli):
    cli(*BACKWARD)
    expected = digest()
    os.remove("out.h5")
    calls = system_calls(BACKWARD, ("mkdir", "link", "rename", "replace", "rmdir"))
    of_ends = [one for one in calls if "ending" in one.site and (one.name == "link" or "resumable/work" in one.site)]
    steps = [one for one in calls if "durable/records/call_record" in one.site or one in of_ends]
    assert len(steps) >= 9
    for step in steps:
        assert run(BACKWARD, step.replaced_by(killed_after)) == -signal.SIGKILL, step
        cli(*BACKWARD)
        check(expected)
        os.remove("out.h5")


@pytest.mark.campaign
def test_killed_at_every_step_of_overwriting(cli):
    cli(*BACKWARD)
    expected = digest()
    cli(*BACKWARD, "--scale", 2, "--overwrite")
    old = Path("out.h5").read_bytes()
    for step in count(1):
        Path("out.h5").write_bytes(old)
        if not (code := run([*BACKWARD, "--overwrite"], lambda at=step: (serialize_commits(), Killed(at, "after")()))):
            break
        assert code == -signal.SIGKILL, log()
        cli(*(["resume", "out.h5"] if os.path.exists(RECORD) or digest() == expected else [*BACKWARD, "--overwrite"]))
        check(expected)
    assert step > 100


def test_a_copied_folder_does_not_take_the_old_output_for_the_new(cli, expected, one_pass, monkeypatch):
    cli(*BACKWARD, "--scale", 2)
    one_pass("--overwrite")
    shutil.copytree(".", "copy", copy_function=shutil.copyfile)
    monkeypatch.chdir("copy")
    assert cqsa.status("out.h5").share == pytest.approx(1 / 3)
    cli("resume", "out.h5")
    check(expected)


def test_other_writers_of_the_name_cost_no_work(cli, expected, one_pass):
    one_pass()
    with pytest.raises(cqsa.ArgumentError, match="unfinished job"):
        cqsa.attention(GRAD, GRAD, GRAD, out="out.h5")
    assert "--restart" in cli("attend", "qkv.h5", "-o", "out.h5", code=2)
    assert "backward" in cli("column-sums", "qkv.h5", "-o", "out.h5", code=2)
    Path("out.h5").write_text("mine")
    assert "exists" in cli("resume", "out.h5", code=2)
    assert "exists" in cli("attend", "qkv.h5", "-o", "out.h5", "--restart", code=2)
    assert cqsa.status("out.h5").share == pytest.approx(2 / 3)
    os.remove("out.h5")
    cli("resume", "out.h5")
    check(expected)


def test_an_input_that_changes_between_passes(cli, expected, monkeypatch):
    after_a_pass(monkeypatch, lambda: np.save("grad.npy", -GRAD))
    assert "cqsa resume out.h5 --input NAME=FILE.h5:/PATH" in cli(*BACKWARD, *LANES, code=2)
    os.mkdir("old")
    np.save("old/grad.npy", GRAD)
    assert "one of" in cli("resume", "out.h5", "--input", "grad=old/grad.npy", code=2)
    cli("resume", "out.h5", "--input", "grad_output=old/grad.npy")
    assert digest() == expected


@pytest.mark.parametrize("argv", [BACKWARD, ["resume", "out.h5", "--memory", "16MiB"]], ids=["repeated", "budget"])
def test_later_passes_have_the_settings_of_the_call(cli, expected, one_pass, argv):
    one_pass()
    cli("resume", "out.h5", "--memory", "1KiB", code=2)
    cli(*argv)
    check(expected)


def test_full_hashes_reach_the_output(cli, one_pass):
    one_pass("--check-inputs", "full")
    cli("lane", "out.h5")
    cli("resume", "out.h5", "--check-inputs", "full")
    cli("verify", "out.h5", "--check-inputs", "full", "--rows", 2)


def test_passes_of_another_call_are_not_used_and_other_files_stay(cli, expected, one_pass):
    one_pass("--scale", 2)
    os.remove(RECORD)
    shutil.copy("qkv.h5", "out.h5.passes/pass-1.h5")
    assert "is inside the job folder" in cli(*BACKWARD, "--q", "out.h5.passes/pass-1.h5:/q", "--restart", code=2)
    cli(*BACKWARD, *LANES)
    assert digest() == expected
    assert os.listdir("out.h5.passes") == ["pass-1.h5"]


@pytest.mark.parametrize("change", [{"sizes": []}, {"request": {}}, {"inputs": {}}, {"key": ".."}], ids=str)
def test_a_damaged_record(cli, change):
    cli(*BACKWARD, "--prepare")
    write_record(RECORD, read_record(RECORD).found | change)
    for argv in (BACKWARD, ["resume", "out.h5"]):
        assert "damaged" in cli(*argv, code=2)
    cli(*BACKWARD, "--restart")
    assert set(os.listdir()) == FILES


def test_a_call_keeps_its_device_until_it_is_moved(cli, expected, one_pass):
    one_pass()
    record = read_record(RECORD).found
    write_record(RECORD, record | {"request": record["request"] | {"device": "cuda:0"}})
    assert "cqsa resume out.h5 --device cpu" in cli("lane", "out.h5", "--device", "cpu", code=2)
    cli("resume", "out.h5", "--device", "cpu", "--memory", "32MiB", "--max-time", 0, code=3)
    cli("resume", "out.h5")
    check(expected)


def test_numbered_lanes_take_a_round_for_each_pass(cli):
    assert "3 lanes" in cli(*BACKWARD[:-1], "--chunks", 3, "--lanes", 4, "--prepare")
    assert "a number from 0" in cli("lane", "out.h5", "--lane", 4, code=2)
    for done in (1, 2, 3):
        assert [cqsa.run_lane("out.h5", lane) for lane in (3, 2, 1, 0)] == [3, 2, 1, 0]
        assert cqsa.status("out.h5").share == pytest.approx(done / 3)
    assert set(os.listdir()) == FILES


def test_commands_between_passes(cli, one_pass):
    one_pass()
    for _ in range(2):
        assert "2 tasks" in cli("submit", "out.h5", "--slurm", "--tasks", 8)
        cli("lane", "out.h5")
    assert "Name 'out.h5'" in cli("status", "out.h5.passes", code=2)
    assert "/dq         passed: 0 of 256 rows wrong" in cli("verify", "out.h5", "--partial")  # its pass is finished


def test_a_restart_leaves_a_running_last_pass_alone(cli, expected, one_pass):
    one_pass()
    cli("lane", "out.h5")
    cli("lane", "out.h5")
    with held(["resume", "out.h5"], at_commit(1)) as worker:
        for argv in (BACKWARD, ["attend", "qkv.h5", "-o", "out.h5"]):
            assert "Stop that process" in cli(*argv, "--restart", code=2)
        assert worker.release() == 0, log()
    check(expected)


def test_a_waiting_worker_takes_over(cli, expected, monkeypatch):
    with held(BACKWARD + LANES, at_commit(1)) as worker:
        cli("resume", "out.h5", "--max-time", 0.3, code=3)
        monkeypatch.setattr(durable_passes._Worker, "_wait", lambda *_: worker.kill())
        cli("resume", "out.h5")
    check(expected)


def before_it_opens(name, hold):
    usual, numbers = running._join_job, count()

    def join(setup, *rest):
        if setup.out.endswith(name) and not next(numbers):
            hold()
        return usual(setup, *rest)

    running._join_job = join


@pytest.mark.parametrize("name", ["pass-2.h5", "out.h5"])
@pytest.mark.parametrize("restart", [False, True])
def test_a_late_worker_begins_no_pass(cli, expected, name, restart):
    argv = [*BACKWARD, *LANES, "--overwrite"]
    with held(argv + ["--scale", "2"] * restart, partial(before_it_opens, name)) as worker:
        cli(*argv, *["--restart", "--prepare"] * restart)
        assert worker.release() == 2 * restart, log()
    cli("resume", "out.h5")
    check(expected)


@pytest.mark.parametrize("out", ["out.npy", "out.zarr", "out.safetensors"])
def test_other_formats(cli, one_pass, out):
    cli(*BACKWARD, *LANES)
    cli(*BACKWARD, "-o", out, "--scale", 2)
    one_pass("-o", out, "--overwrite")
    for got, expected in zip(cqsa.resume(out), cqsa.resume("out.h5"), strict=True):
        np.testing.assert_array_equal(got[...], expected[...])
    assert cqsa.verify(out, rows=2).passed
    assert set(os.listdir()) == {*FILES, out}


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_the_smallest_budget_is_enough_for_the_files_of_passes(here, dtype):
    x = np.ones((3000, 3, 32), dtype)
    call = partial(cqsa.attention_backward, x, x[:9], x[:9], x, layout="nhd", out="out.h5")
    options = cqsa.Options(durable=True, threads=1)
    with pytest.raises(cqsa.BudgetError) as refused:
        call(memory=1, options=options)
    np.testing.assert_allclose(call(memory=refused.value.needed_bytes, options=options)[2][...], 3000 / 9, rtol=1e-3)
