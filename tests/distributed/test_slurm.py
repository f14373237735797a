"""``cqsa submit``: a job array of the real SLURM, whose tasks are stopped, killed, and queued again."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest
from support.command_line import run_command
from support.slurm_cluster import missing, slurm
from support.systems import needs_posix, require_posix

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import slurm as scripts
from cqsa_arrays.storage import InputSpec, make_inputs

PREPARED = (
    "attend", "qkv.h5", "-o", "out.h5", "--causal", "--device", "cpu", "--prepare", "--lanes", "6", "--chunks", "7",
    "--threads", "2",
)  # fmt: skip


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=2000, heads=2, head_dim=64, seed=1))


@needs_posix("bash")
def test_the_script_asks_for_what_the_job_needs(here, capsys) -> None:
    assert run_command(capsys, *PREPARED, "--memory", "64MiB", "--threads", "4").code == 0
    options = ("--slurm", "--tasks", "9", "--time", "8h", "--sbatch=--partition=long")
    said = run_command(capsys, "submit", "out.h5", *options)
    assert "submit it with sbatch" in said.out
    asked = directives()
    assert {"--array=0-5", "--cpus-per-task=4", "--mem=372M", "--time=480", "--requeue", "--partition=long"} <= {*asked}
    subprocess.run(["bash", "-n", "out.h5.sbatch"], check=True)


def test_submit_refuses_a_missing_job_memory_limit_or_sbatch(here, capsys, monkeypatch) -> None:
    options = ("submit", "out.h5", "--slurm", "--tasks", "2")
    assert "no unfinished job" in run_command(capsys, *options).err
    assert run_command(capsys, *PREPARED).code == 0
    refusal = run_command(capsys, *options).err
    assert "how much memory to reserve. Pass --sbatch=--mem=... " in refusal
    assert "Begin the job with one, such as cqsa attend --memory 4GiB." in refusal
    assert "--restart, which discards finished work" in refusal
    assert run_command(capsys, *PREPARED, "--memory", "64MiB", "--restart").code == 0
    monkeypatch.setattr(scripts.shutil, "which", lambda _name: None)
    assert "sbatch is not installed" in run_command(capsys, *options, "--go").err
    assert "at least 1" in run_command(capsys, *options[:-1], "0").err
    assert "at least 10 min" in run_command(capsys, *options, "--time", "2min").err


def directives() -> list[str]:
    lines = Path("out.h5.sbatch").read_text().splitlines()
    return [line.removeprefix("#SBATCH ") for line in lines if line.startswith("#SBATCH ")]


WITH_MEMORY = ("--mem=1G", "--mem 1G", "--mem-per-cpu=500M", "--mem-per-gpu=1G", "--nice=1 '--mem-per-cpu=500M'")
WITHOUT_MEMORY = ("--mem-bind=local", "--comment='not --mem=1G'", "--nice=1 # --mem=1G", "--comment=it's")


@pytest.mark.parametrize("has_budget", [True, False])
def test_memory_in_a_directive_replaces_that_of_the_budget(here, capsys, has_budget) -> None:
    budget = ("--memory", "64MiB") if has_budget else ()
    assert run_command(capsys, *PREPARED, *budget).code == 0
    submit = ("submit", "out.h5", "--slurm", "--tasks", "2", "--sbatch=--partition=main")
    for directive in WITH_MEMORY:
        assert run_command(capsys, *submit, f"--sbatch={directive}").code == 0
        assert [line for line in directives() if "--mem" in line] == [directive]
    for directive in WITHOUT_MEMORY:
        said = run_command(capsys, *submit, f"--sbatch={directive}")
        if has_budget:
            assert {"--mem=368M", directive} <= {*directives()}
        else:
            assert (said.code, "how much memory to reserve" in said.err) == (2, True)


def kept_scripts() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path().glob("out.h5.sbatch.*")}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"cqsa resume", b"module load caf\xe9\ncqsa resume"),
        (b"--array=0-1", b"--array=0-1%1"),
        (b"--array=0-1", b"--array=0-1 --qos=long"),
        (b"--cpus-per-task=2", b"--cpus-per-task=3"),
    ],
    ids=["a command that is not UTF-8", "a limit on running tasks", "an option after the range", "another number"],
)
def test_every_edited_script_is_kept(here, capsys, old, new) -> None:
    assert run_command(capsys, *PREPARED, "--memory", "64MiB").code == 0
    submit = ("submit", "out.h5", "--slurm", "--tasks", "2")
    assert run_command(capsys, *submit).code == 0
    script = Path("out.h5.sbatch")
    written = script.read_bytes()
    edited = written.replace(old, new)
    expected = {}
    for name in ("out.h5.sbatch.1", "out.h5.sbatch.2"):
        script.write_bytes(edited)
        expected[name] = edited
        said = run_command(capsys, *submit)
        assert (said.code, name in said.err) == (0, True)
        assert (script.read_bytes(), kept_scripts()) == (written, expected)
        edited += b"# once more\n"


def test_a_script_that_differs_only_in_its_range_is_not_kept(here, capsys) -> None:
    assert run_command(capsys, *PREPARED, "--memory", "64MiB").code == 0
    for tasks in (2, 2, 5, 1):
        said = run_command(capsys, "submit", "out.h5", "--slurm", "--tasks", tasks)
        assert f"--array=0-{tasks - 1}" in directives()
        assert (said.err, kept_scripts()) == ("", {})


def test_a_refused_directive_leaves_the_script_in_place(here, capsys) -> None:
    assert run_command(capsys, *PREPARED, "--memory", "64MiB").code == 0
    Path("out.h5.sbatch").write_text("edited")
    assert run_command(capsys, "submit", "out.h5", "--slurm", "--tasks", "2", "--sbatch=a\nb").code == 2
    assert (Path("out.h5.sbatch").read_text(), kept_scripts()) == ("edited", {})


@pytest.mark.parametrize(("x", "refusal"), [(np.ones((9, 4)), "arrays in memory"), ("qkv.h5:/q", "given to map_rows")])
def test_a_job_that_only_its_script_can_continue_is_refused(here, capsys, x, refusal) -> None:
    with pytest.raises(cqsa.JobStopped):
        cqsa.map_rows(np.tanh, x, out="out.h5", memory="64MiB", options=cqsa.Options(durable=True, max_time=0))
    assert refusal in run_command(capsys, "submit", "out.h5", "--slurm", "--tasks", "2").err


@pytest.fixture
def stub(here, tmp_path, monkeypatch):
    """A function that puts a shell script on the PATH, in place of a command."""
    require_posix("bash")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    def write(name: str, body: str) -> None:
        Path(name).write_text(f"#!/bin/sh\n{body}\n")
        Path(name).chmod(0o755)

    return write


def test_the_answer_of_sbatch_is_shown(stub, capsys) -> None:
    assert run_command(capsys, *PREPARED, "--memory", "64MiB").code == 0
    submit = ("submit", "out.h5", "--slurm", "--tasks", "2", "--go")
    stub("sbatch", 'grep -q -e --array=0-1 "$1" && echo Submitted batch job 7')
    accepted = run_command(capsys, *submit)
    assert (accepted.code, "Submitted batch job 7" in accepted.out) == (0, True), accepted
    stub("sbatch", "echo invalid partition >&2; exit 1")
    refused = run_command(capsys, *submit)
    assert (refused.code, "invalid partition" in refused.err) == (2, True), refused


# Sends SLURM's warning of the time limit to its task, until the task tells it to stop.
WARNED = "trap 'stop=yes' TERM; while [ -z $stop ] && kill -USR1 $PPID; do sleep 0.05; done; echo committed; exit 143"
# Users add such lines to the script. bash takes the same options as arguments.
SHELL_OPTIONS = pytest.mark.parametrize("shell", ["bash", "bash -e", "bash -euo pipefail"])


@SHELL_OPTIONS
@pytest.mark.parametrize(
    ("worker", "succeeds", "printed"),
    [
        ('echo "$@"', True, "resume out.h5 --quiet\n"),
        ("exit 2", False, ""),
        (WARNED, False, "committed\nrequeue 7_1\n"),
    ],
    ids=["finished", "failed", "time limit"],
)
def test_a_task_is_queued_again_only_at_its_time_limit(stub, worker, succeeds, printed, shell) -> None:
    stub("cqsa", worker)
    stub("scontrol", 'echo "$@"')
    script = scripts.write_script(scripts.TaskArray("out.h5", tasks=2, cpus=1, memory_bytes=1 << 30))
    variables = {"PATH": os.environ["PATH"], "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"}
    task = subprocess.run([*shell.split(), script], env=variables, capture_output=True, text=True, check=False)
    assert (task.returncode == 0, task.stdout) == (succeeds, printed), task.stderr


@SHELL_OPTIONS
def test_a_signal_after_the_end_of_the_worker_keeps_its_exit_code(stub, shell) -> None:
    """SLURM sends SIGTERM to the task that it requeues."""
    stub("cqsa", WARNED)
    stub("scontrol", "kill -TERM $PPID; echo requeued")
    script = scripts.write_script(scripts.TaskArray("out.h5", tasks=2, cpus=1, memory_bytes=1 << 30))
    variables = {"PATH": os.environ["PATH"], "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"}
    task = subprocess.run([*shell.split(), script], env=variables, capture_output=True, text=True, check=False)
    assert (task.returncode, task.stdout) == (143, "committed\nrequeued\n"), task.stderr


@SHELL_OPTIONS
@pytest.mark.parametrize(
    "signalling",
    ["kill -TERM $PPID", "kill -TERM $PPID; kill -TERM $PPID", "kill -TERM 0"],
    ids=["to the script, as with proctrack/cgroup", "twice", "to all, as with proctrack/linuxproc"],
)
def test_after_sigterm_a_task_tells_its_worker_and_waits_for_it(stub, signalling, shell) -> None:
    waiting = "n=0; while [ -z $stop ] && [ $n -lt 400 ]; do sleep 0.05; n=$((n + 1)); done"
    ending = 'sleep 0.2; echo "stopped: $stop"; exit 143'
    stub("cqsa", f"trap 'stop=yes' TERM; {signalling}; {waiting}; {ending}")
    stub("scontrol", 'echo "$@"')
    script = scripts.write_script(scripts.TaskArray("out.h5", tasks=2, cpus=1, memory_bytes=1 << 30))
    with open("log", "w") as log:  # a pipe would wait for the worker itself
        task = subprocess.run([*shell.split(), script], stdout=log, start_new_session=True, check=False)
    assert (task.returncode, Path("log").read_text()) == (143, "stopped: yes\n")


@pytest.mark.parametrize("out", ["a b.h5", "it's $(echo x).h5", "a\necho wrong\n#.h5"])
def test_the_name_of_the_output_stays_text(stub, out) -> None:
    stub("cqsa", 'printf %s "$2"')
    script = scripts.TaskArray(out, tasks=1, cpus=1, memory_bytes=1 << 30).script()
    assert subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True).stdout == out


def test_a_directive_is_one_line() -> None:
    with pytest.raises(cqsa.ArgumentError, match="on one line"):
        scripts.TaskArray("out.h5", 1, 1, 1 << 30, directives=("--partition=a\n--qos=b",)).script()


@pytest.fixture
def submitted(here, tmp_path_factory, capsys):
    """A job that two tasks of SLURM compute, and its expected result. It takes some seconds."""
    make_inputs("qkv.h5", InputSpec(tokens=45_000, heads=2, head_dim=64, seed=1), overwrite=True)
    x, options = cqsa.open("qkv.h5"), cqsa.Options(durable=True, lanes=6, chunks=7, threads=1)
    alone = cqsa.attention(x.q, x.k, x.v, causal=True, memory="64MiB", device="cpu", out="alone.h5", options=options)
    expected = alone[...]
    assert run_command(capsys, *PREPARED, "--memory", "64MiB", "--threads", "1", "--checkpoint", "0").code == 0
    with slurm(tmp_path_factory.mktemp("slurm")) as daemons:
        said = run_command(capsys, "submit", "out.h5", "--slurm", "--tasks", "2", "--time", "10min", "--go")
        assert "Submitted batch job" in said.out, said.err
        _wait_for(lambda: sum(lane.running is not None for lane in cqsa.status("out.h5").lanes) == 2)
        yield daemons, said.out.split(",")[0].split()[-1], expected


NEEDS_SLURM = pytest.mark.skipif(bool(missing()), reason=missing() or "it runs")


@pytest.mark.scheduler
@NEEDS_SLURM
def test_tasks_commit_before_their_time_limit_and_are_queued_again(submitted) -> None:
    """The signal is sent here, because SLURM counts limits in minutes."""
    _, job, expected = submitted
    subprocess.run(["scancel", "--batch", "--signal=USR1", job], check=True)
    _wait_for(lambda: _logs().count("terminated; committed work is kept") == 2)
    _wait_for(_is_finished)
    assert np.array_equal(cqsa.open("out.h5:/out")[...], expected), _logs()


@pytest.mark.scheduler
@NEEDS_SLURM
def test_cancelled_tasks_commit_and_are_not_queued_again(submitted) -> None:
    daemons, job, expected = submitted
    subprocess.run(["scancel", job], check=True)
    _wait_for(lambda: not daemons.queue())
    assert _logs().count("terminated; committed work is kept") == 2
    assert np.array_equal(cqsa.resume("out.h5")[...], expected)


@pytest.mark.scheduler
@NEEDS_SLURM
def test_daemons_and_a_task_that_are_killed(submitted) -> None:
    """The other task, or the one that SLURM starts again, takes over."""
    daemons, job, expected = submitted
    for daemon in ("ctld", "slurmd"):
        daemons.kill(daemon)
    worker = next(lane.running for lane in cqsa.status("out.h5").lanes if lane.running)  # "process 12 on host"
    os.kill(int(worker.split()[1]), signal.SIGKILL)
    daemons.start()

    def is_over() -> bool:
        if "held" in daemons.queue():
            daemons.release(job)
        return _is_finished()

    _wait_for(is_over)
    assert np.array_equal(cqsa.open("out.h5:/out")[...], expected), _logs()


def _is_finished() -> bool:
    return os.path.exists("out.h5") and not os.path.exists("out.h5.job")


def _logs() -> str:
    """What the tasks have printed."""
    return "\n".join(path.read_text() for path in Path().glob("slurm-*.out"))


def _wait_for(what, seconds: float = 150.0) -> None:
    end = time.monotonic() + seconds
    while not what():
        assert time.monotonic() < end, subprocess.run(["squeue"], capture_output=True, text=True).stdout + _logs()
        time.sleep(0.1)
