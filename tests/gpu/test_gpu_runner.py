"""benchmarks/gpu_all.py, which ``tox -e gpu`` calls."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.mock_ci
TESTS = Path(__file__).parents[1]
HANGS = "import time; time.sleep(1e6)"


@pytest.fixture
def runner(gpu, monkeypatch):
    monkeypatch.syspath_prepend(TESTS.parent / "benchmarks")
    return importlib.import_module("gpu_all")


@pytest.fixture
def run(runner, tmp_path, monkeypatch):
    """A function that runs stages of steps, and returns the exit code and the outcome of each step so far."""

    def run_stages(stages, *flags):
        monkeypatch.setattr(runner, "STAGES", stages)
        exit_code = runner.main(["--results", str(tmp_path), *flags])
        steps = json.loads((tmp_path / "run.json").read_text())["steps"]
        return exit_code, {name: step["outcome"] for name, step in steps.items()}

    return run_stages


def step(name, code, **fields):
    return importlib.import_module("gpu_stages").Step(name, f'-c "{code}"', **fields)


def test_a_step_that_fails_or_hangs_is_recorded_and_the_others_run(run, runner, gpu, tmp_path):
    steps = [
        step("broken", "exit('broken')"),
        step("hanging", HANGS, limit_s=0),
        step("no tool", "pass", tool="no-such-tool", one_core=True),
        step("counting", "import cupy; print(cupy.cuda.runtime.getDeviceCount())", one_core=True),
    ]
    outcomes = {"broken": "failed", "hanging": "failed", "no tool": "failed", "counting": "passed"}
    assert run({"only": steps}) == (1, outcomes)
    assert [(tmp_path / f"{name}.log").read_text() for name in ("broken", "counting")] == ["broken\n", "1\n"]
    recorded = json.loads((tmp_path / "run.json").read_text())["steps"]["counting"]
    assert recorded["commit"] == runner.commit()
    assert gpu.model in recorded["gpus"][0]


def test_a_step_that_falls_back_fails_until_it_does_not(run, runner):
    assert run({"only": [step("timed", f"print('The CPU {runner.COMPUTES_INSTEAD}')")]}) == (1, {"timed": "failed"})
    assert run({"only": [step("timed", "pass")]}, "--retry") == (0, {"timed": "passed"})


@pytest.mark.slow
def test_the_workers_of_pytest_keep_kernels_where_other_steps_do(tmp_path):
    shutil.copy(TESTS / "conftest.py", tmp_path)
    (tmp_path / "test_it.py").write_text(
        "from cqsa_arrays.kernels.cuda.cache import cache_file\n"
        "def test_saves(worker_id): assert cache_file(worker_id, 'cubin').save(b'code')\n"
    )
    environment = {name: value for name, value in os.environ.items() if name not in ("CUPY_CACHE_DIR", "MOCK_GPUS")}
    environment |= {"HOME": str(tmp_path), "PYTHONPATH": os.pathsep.join(map(str, (TESTS.parent, TESTS)))}
    command = [sys.executable, "-m", "pytest", "-p", "no:zarr", "-n", "2", "--dist", "each", "test_it.py"]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    assert len(list(tmp_path.glob(".cupy/kernel_cache/*.cubin"))) == 2


@pytest.mark.slow
def test_a_run_continues_where_it_was_cut_off(run, runner, tmp_path, monkeypatch):
    first = [step("good", "print('once')"), step("bad", "exit('again')")]
    assert run({"first": first}) == (1, {"good": "passed", "bad": "failed"})
    with monkeypatch.context() as patch:
        patch.setattr(runner.Running, "outcome", lambda self, deadline: runner.CUT_OFF)
        assert run({"first": first, "second": [step("long", HANGS)]})[1]["long"] == "cut off"
    stages = {"first": first, "second": [step("long", "pass")]}
    assert run(stages, "--only", "second") == (0, {"good": "passed", "bad": "failed", "long": "passed"})
    assert run(stages, "--retry")[0] == 1
    assert [(tmp_path / f"{name}.log").read_text() for name in ("good", "bad")] == ["once\n", "again\n" * 2]


def test_the_doctor_ends_before_the_stage_check_is_cut_off(runner):
    [minutes] = re.findall(r"gpu_all.py --only check --minutes (\d+)", runner.__doc__)
    first = runner.STAGES["check"][0]
    assert first.name == "doctor"
    assert first.limit_s < 60 * int(minutes)


def test_a_step_is_cut_off_at_the_end_of_its_stage(runner):
    with subprocess.Popen([sys.executable, "-c", HANGS], process_group=0) as process:
        running = runner.Running(step("long", HANGS), process, set(), 0.0, None)
        outcomes = [running.outcome(deadline) for deadline in (float("inf"), 0.0)]
        runner.kill_group(process)
    assert outcomes == [None, "cut off"]


@pytest.mark.slow
def test_a_journal_leaves_out_the_tests_that_have_passed(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "from support.journal import Journal\n"
        "def pytest_addoption(parser): parser.addoption('--journal')\n"
        "def pytest_configure(config): config.pluginmanager.register(Journal(config))\n"
    )
    (tmp_path / "test_it.py").write_text(
        "import os\n"
        "def test_crashes(): os.path.exists('mended') or os._exit(1)\n"
        "def test_passes(): open('runs', 'a').write('once')\n"
    )

    def exit_code(workers):
        command = [sys.executable, "-m", "pytest", "-p", "no:zarr", "-n", workers, "--journal=journal.jsonl"]
        return subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(TESTS)}).returncode

    assert exit_code("1") == 1
    with (tmp_path / "journal.jsonl").open("a") as journal:
        journal.write('\n{"test": "cut by a ki')
    (tmp_path / "mended").touch()
    assert [exit_code("1"), exit_code("0")] == [0, 0]
    assert (tmp_path / "runs").read_text() == "once"
    assert (tmp_path / "journal.jsonl").read_text().count('test_crashes", ') == 2


def test_the_gpus_time_counts_overlaps_once_and_gaps_never(gpu, monkeypatch):
    monkeypatch.syspath_prepend(TESTS.parent)
    timing = importlib.import_module("benchmarks.gpu.timing")
    spans = [("attend", 9000, 10000), ("copy", 0, 3000), ("fill", 500, 1000), ("attend", 2000, 5000)]
    work = timing.gpu_work([timing.Activity(*span) for span in spans])
    assert work == {"GPU ms": 6, "launches": 4, "longest": {"attend": 4, "copy": 3, "fill": 0.5}}


def test_a_loop_hides_the_shorter_of_the_hosts_and_the_gpus_time(gpu, monkeypatch):
    monkeypatch.syspath_prepend(TESTS.parent)
    timing = importlib.import_module("benchmarks.gpu.timing")
    clock = {"host": 0.0, "gpu": 0.0}

    def call():
        clock["host"] += 1e-4
        clock["gpu"] = max(clock.values()) + 3e-4

    device = SimpleNamespace(synchronize=lambda: clock.update(host=max(clock.values())))
    monkeypatch.setattr(timing, "cupy", SimpleNamespace(cuda=SimpleNamespace(Device=lambda: device)))
    monkeypatch.setattr(timing, "time", SimpleNamespace(perf_counter=lambda: clock["host"]))
    times = timing.median_times({"ours": call}, budget_s=0)
    assert times["ours"] == pytest.approx({"ms": 0.3, "alone ms": 0.4, "return ms": 0.1}, rel=0.01)
