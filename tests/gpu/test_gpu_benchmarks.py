"""The benchmarks of jobs and of drawn calls judge and record what they are meant to. Their times mean nothing here."""

import json
import sys
from importlib import import_module
from pathlib import Path

import pytest

import cqsa_arrays as cqsa

pytestmark = pytest.mark.mock_ci
ROOT = Path(__file__).parents[2]


@pytest.fixture
def from_host(gpu, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return import_module("benchmarks.gpu.from_host")


@pytest.fixture
def jobs(gpu, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return import_module("benchmarks.gpu.jobs")


@pytest.mark.parametrize(
    ("cuda_s", "cpu_s", "auto_s", "whole_s", "difference", "expected"),
    [
        (1.9, 1.0, 1.4, 1.0, 0.009, []),
        (2.1, 1.0, 1.0, 1.0, 0.0, ["pages slowly"]),
        (0.1, 1.0, 0.1, 0.01, 0.0, []),  # it loses less than 0.1 s
        (1.0, 2.0, 1.6, 1.0, 0.0, ["chooses badly"]),
        (2.0, 1.0, 1.6, 2.0, 0.0, ["chooses badly"]),
        (0.01, 0.2, 0.2, 0.01, 0.0, []),  # it loses less than 0.2 s
        (1.0, 1.0, 1.0, 1.0, 0.011, ["wrong"]),
        (1.0, 1.0, 1.0, 1.0, float("nan"), ["wrong"]),
    ],
)
def test_when_a_drawn_call_falls_short(from_host, cuda_s, cpu_s, auto_s, whole_s, difference, expected):
    measurement = from_host.Measurement(from_host.Times(cuda_s, cpu_s, auto_s, whole_s), difference)
    assert from_host.shortfalls(measurement, judges_times=True) == expected
    assert from_host.shortfalls(measurement, judges_times=False) == [fault for fault in expected if fault == "wrong"]


def test_a_refused_call_or_a_substitute_fails_the_run(from_host, tmp_path, monkeypatch):
    def measure(call, directory):
        if call.number == 32:
            raise cqsa.DeviceError("no room")
        return from_host.Measurement(from_host.Times(1.0, 4.0, 1.25, 2.0), 0.0)

    def run(*numbers):
        monkeypatch.setattr(sys, "argv", ["from_host", "--results", str(tmp_path), "--only", *numbers])
        return from_host.main()

    monkeypatch.setattr(from_host, "measure", measure)
    monkeypatch.setattr(from_host, "compile_kernels", lambda run, cases: None)
    assert [run("5"), run("32", "5")] == [0, 1]
    stored = json.loads((tmp_path / "gpu_from_host.json").read_text())
    assert [(row["number"], row["falls short"]) for row in stored["rows"]] == [(32, "refused: no room"), (5, "")]
    assert {row["ratio"]: row["median"] for row in stored["summary"]} == {"paged": 2, "choice": 0.8, "CPU over GPU": 4}
    monkeypatch.setattr(from_host, "has_used_substitute", lambda: True)
    assert run("5") == 1


def test_two_jobs_share_one_input(jobs, tmp_path, monkeypatch):
    inputs_found = []

    def run(command, kill_when=None):
        words = command.split()
        if jobs.TOKENS_FILE in words:
            inputs_found.append(Path(jobs.TOKENS_FILE).exists())
        if words[0] in ("make", "attend"):
            Path(words[1] if words[0] == "make" else words[3]).touch()
        return {"step": command}

    monkeypatch.setattr(jobs, "run", run)
    folders = ["--directory", str(tmp_path), "--results", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["jobs", "--only", "few_queries", "billion", "--tokens", "64", *folders])
    jobs.main()
    assert inputs_found == [True] * 5
    texts = {path.name: path.read_text() for path in tmp_path.iterdir()}
    writes = {name: text.count('"writing the input"') for name, text in texts.items()}
    assert writes == {"gpu_few_queries.json": 1, "gpu_billion.json": 0}
