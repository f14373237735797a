"""The benchmark of fast paths switches each path off, and judges its rows. Its times mean nothing here."""

import json
import sys
from collections import Counter
from contextlib import ExitStack, nullcontext
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
from support import mock_cuda
from support.mock_cuda.linking import FUNCTIONS

import cqsa_arrays as cqsa

pytestmark = pytest.mark.mock_ci
ROOT = Path(__file__).parents[2]
# Some paths change neither kernels nor grids. Calls of these functions show whether they are taken.
WATCHED = [
    "cqsa_arrays.kernels.cuda.recording.Recording.replay",
    "cqsa_arrays.engine.cuda.copy_threads.CopyThreads.send",
    "cqsa_arrays.kernels.cuda.kernel.in_waves",
    "cqsa_arrays.engine.cuda.tiled.in_waves",
]


class Work(NamedTuple):
    """The hashes of the kernels that a call has loaded, its launches by grid, and which of ``WATCHED`` it calls."""

    kernels: set
    grids: Counter
    watched: list


@pytest.fixture
def fast_paths(gpu, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return import_module("benchmarks.gpu.fast_paths")


@pytest.fixture
def work_of(fast_paths, large_device, monkeypatch):
    """A function that returns the ``Work`` of a case. No kernel runs, so the calls can have their real sizes."""
    if not mock_cuda.enabled():
        pytest.skip("needs the mock")
    grids = Counter()
    monkeypatch.setitem(FUNCTIONS, "cuLaunchKernel", lambda function, blocks, *_: grids.update([blocks]))
    monkeypatch.setattr("cqsa_arrays.engine.cuda.self_test._run_trial", lambda *_: True)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.self_test._CLEARED", set())
    monkeypatch.setattr("cqsa_arrays.engine.cuda.patches.copy_passes", lambda *_: True)
    monkeypatch.setattr("cqsa_arrays.engine.pace.Pace.rows", lambda _, work: len(work.rows))  # not by the clock

    def work_of_case(case, switch):
        with ExitStack() as stack:
            compiled = stack.enter_context(spy("cqsa_arrays.kernels.cuda.cubin.compiled"))
            call = stack.enter_context(fast_paths.warm_call(case, switch))
            spies = {name: stack.enter_context(spy(name)) for name in WATCHED}
            grids.clear()
            call()
        kernels = {hash(each.args[:2]) for each in compiled.call_args_list}
        return Work(kernels, grids.copy(), [name for name in WATCHED if spies[name].called])

    return work_of_case


def spy(name):
    return mock.patch(name, autospec=True, side_effect=resolve_name(name))


@pytest.mark.slow
@pytest.mark.whole_gpu
@pytest.mark.parametrize("group", ["replays", "uploads", "kernel_families", "launches", "scores"])
def test_each_switch_changes_the_work_of_its_call(work_of, group):
    cases = list(getattr(import_module("benchmarks.gpu.fast_path_cases"), group)())
    assert cases
    for case in cases:
        with_path = work_of(case, nullcontext())
        without_path = work_of(case, case.switched_off)
        assert without_path != with_path, case[:2]
        assert work_of(case, nullcontext()) == with_path, case[:2]  # nothing stays behind in a cache


@pytest.fixture
def run(fast_paths, tmp_path, monkeypatch, capsys):
    """A function that runs three cases with made-up times. It returns the exit code, the output and the stored rows."""

    def seconds_of(case, switch):
        gain = 2.0 if case.description.startswith("top 10") else 1.09
        return 0.004 * gain if switch is case.switched_off else 0.004

    def run_main():
        exit_code = fast_paths.main()
        rows = json.loads((tmp_path / "gpu_fast_paths.json").read_text())["rows"]
        return exit_code, capsys.readouterr().out, rows

    monkeypatch.setattr(fast_paths, "seconds_of", seconds_of)
    monkeypatch.setattr(fast_paths, "results_of", lambda case, switch: [np.ones(3)] * 2)
    monkeypatch.setattr(fast_paths, "compile_kernels", lambda run, cases: None)
    monkeypatch.setattr(sys, "argv", ["fast_paths", "--results", str(tmp_path), "--only", "divided keys", "few.cu"])
    return run_main


def test_one_call_that_gains_is_enough_for_a_path(run):
    exit_code, output, rows = run()
    assert exit_code == 0
    assert output.endswith("less than a tenth: few.cu\n")
    assert [row["path"] for row in rows] == ["few.cu", "divided keys", "divided keys"]
    for name in ("gain", "least", "greatest"):
        assert [row[name] for row in rows] == pytest.approx([1.09, 1.09, 2.0])
    assert [rows[2]["with, ms"], rows[2]["without, ms"]] == pytest.approx([4, 8])


@pytest.mark.parametrize("fault", ["other results", "NaN", "refusal", "failed kernel", "substitute"])
def test_after_a_fault_all_rows_are_stored_but_no_path_is_judged(fast_paths, run, monkeypatch, fault):
    def results_of(case, switch):
        factor = 1.0
        if case.path == "few.cu" and switch is case.switched_off:
            if fault == "refusal":
                raise cqsa.DeviceError("no room")
            factor = {"other results": 1.02, "NaN": np.nan}.get(fault, 1.0)
        return [np.ones(3), factor * np.ones(3)]

    monkeypatch.setattr(fast_paths, "results_of", results_of)
    if fault == "failed kernel":
        monkeypatch.setattr(fast_paths, "failures_on", lambda index: [SimpleNamespace(cause="it does not compile")])
    monkeypatch.setattr(fast_paths, "has_used_substitute", lambda: fault == "substitute")
    exit_code, output, rows = run()
    assert exit_code == 1
    assert "less than a tenth" not in output
    assert rows[2]["gain"] == pytest.approx(2.0)
