"""The benchmark of many GPUs runs to its end on simulated GPUs, and notices what it is to check. Times mean nothing."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu
from support.systems import needs_posix

ROOT = Path(__file__).parents[2]
# Every process that the benchmark starts runs this first.
SIMULATION = """
from support.simulated_gpu.simulated_cuda import simulated_gpu
simulation = simulated_gpu(0)
simulation.__enter__().devices = 2
"""
SMALL = "--tokens 512 --dims 64 --masks causal --rounds 1 --long-tokens 400000 --seconds 0 --memory 2MiB"


@pytest.fixture
def benchmarks(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)


@pytest.mark.campaign  # the benchmark kills its long job by the clock
def test_every_part_runs_and_the_benchmarks_page_shows_the_result(benchmarks, tmp_path, monkeypatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(SIMULATION)
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}:{ROOT}:{ROOT / 'tests'}", "TMPDIR": str(tmp_path)}
    argv = [sys.executable, "-m", "benchmarks.gpu.many_gpus", *SMALL.split(), "--results", tmp_path]
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    scaling, (killed, resumed) = (
        json.loads((tmp_path / f"many_{part}_cuda.json").read_text())["rows"] for part in ("scaling", "long")
    )
    assert [(row["devices"], row["same bits"]) for row in scaling] == [(1, True), (2, True)] * 3
    assert [(row["devices"], row["verified"]) for row in (killed, resumed)] == [(2, True), (1, True)]
    assert 0 < killed["% committed"] < resumed["% committed"]
    stored = import_module("benchmarks.pages.stored")
    shutil.copy(stored.RESULTS / f"{stored.REFERENCE}.json", tmp_path)
    monkeypatch.setattr(stored, "RESULTS", tmp_path)
    page = import_module("benchmarks.pages.gpu_tables").many_gpus()
    cell = import_module("benchmarks.pages.markup").cell
    last = scaling[-1]
    assert f"| 512 | 64 | causal | cqsa lane, file | 2 | {cell(last['s'])} | {cell(last['speed-up'])} |" in page
    assert "| s, two processes |" in page
    assert "| SIGKILL |" in page


@needs_posix("sysconf, by which the benchmarks describe the machine")
def test_other_bits_and_an_exceeded_budget_are_noticed(benchmarks, tmp_path, monkeypatch) -> None:
    many = import_module("benchmarks.gpu.many_gpus")
    monkeypatch.setattr(sys, "argv", ["many_gpus.py", *SMALL.split(), "--only", "scaling", "--results", str(tmp_path)])
    kept = []

    def faulty(way, count, lanes):
        if count == 2:
            with sys.modules["cupy"].cuda.Device(1):
                kept.append(sys.modules["cupy"].cuda.Memory(3 << 20))
        return 1.0, many.np.full(4, count)

    monkeypatch.setattr(many.Way, "run", faulty)
    monkeypatch.setitem(many.PARTS, "scaling", lambda bench: many.way_rows(many.Way(bench, many.HOST, [], False)))
    with simulated_gpu(0) as simulator:
        simulator.devices = 2
        assert not many.measure(many.parsed())
        kept.clear()
    rows = json.loads((tmp_path / "many_scaling_cuda.json").read_text())["rows"]
    assert [(row["same bits"], row["within budget"]) for row in rows] == [(True, True), (False, False)]
