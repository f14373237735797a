"""The command spares the garbage collector work, but only in a process of its own, and at no cost to its files."""

import gc
import json
import subprocess
import sys

import h5py
import numpy as np
import pytest
from support.command_line import environment, restored_handlers, run_without_trial
from support.systems import needs_linux

from cqsa_arrays.cli import main

# Runs the command as ``python -m`` does. Reports the collector's state before the trial read and after the command,
# and the files in the working directory that are still open for writing.
OBSERVED = """
import gc, json, os, runpy, sys

def state():
    return {"threshold": gc.get_threshold(), "is_enabled": gc.isenabled(), "frozen": gc.get_freeze_count()}

def observe(event, arguments):
    if event == "import" and arguments[0] == "numpy":
        report.setdefault("importing", state())
    if event == "os.fork":
        report.setdefault("working", state())

report = {"usual": state()}
sys.addaudithook(observe)
try:
    runpy.run_module("cqsa_arrays", run_name="__main__")
finally:
    report["ended"] = state()
    links = [f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd")]
    written = [os.readlink(link) for link in links if os.path.exists(link) and os.lstat(link).st_mode & 0o200]
    report["written"] = [path for path in written if path.startswith(os.getcwd())]
    print(json.dumps(report))
"""


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkv", np.random.default_rng(0).standard_normal((3, 50, 16), "f4"), strict=True))


def observed(line):
    words = [sys.executable, "-c", OBSERVED, *line.split()]
    done = subprocess.run(words, env=environment(), capture_output=True, text=True, check=True)
    return json.loads(done.stdout.splitlines()[-1])


@needs_linux("/proc")
def test_the_collector_rests_only_during_imports_and_at_the_exit():
    report = observed("attend in.h5 -o out.h5")
    usual, importing, working, ended = (report[name] for name in ("usual", "importing", "working", "ended"))
    assert importing["threshold"][0] > 10 * usual["threshold"][0]
    assert working["threshold"] == usual["threshold"]
    assert working["is_enabled"]
    assert usual["frozen"] < working["frozen"] < ended["frozen"]
    assert report["written"] == []


@pytest.mark.slow
@needs_linux("/proc")
@pytest.mark.parametrize(
    "line",
    [
        "make made.h5 --tokens 10",
        "convert in.h5 -o copy.h5",
        "attend in.h5 -o out.npy --trace trace.json",
        "attend in.h5 -o out.safetensors",
        "top-k in.h5 -o out.h5 --count 3",
    ],
)
def test_a_command_leaves_no_file_for_the_collector_to_flush(line):
    assert observed(line)["written"] == []


@pytest.mark.parametrize("has_arguments", [True, False])
def test_a_program_that_calls_main_keeps_its_collector(capsys, monkeypatch, has_arguments):
    def refuse(*arguments):
        pytest.fail("the collector was changed")

    for name in ("freeze", "set_threshold", "disable"):
        monkeypatch.setattr(gc, name, refuse)
    if has_arguments:
        assert run_without_trial(capsys, "info", "in.h5").code == 0
    else:
        monkeypatch.setattr(sys, "argv", ["cqsa", "info", "in.h5"])
        monkeypatch.setattr(sys.modules["cqsa_arrays.cli.main"], "stay_on_next_gpu", lambda: None)
        with restored_handlers():
            assert main() == 0
