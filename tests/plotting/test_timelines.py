"""Timelines of runs, and pictures of what commands write as JSON."""

from __future__ import annotations

import importlib
import json
import os
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.command_line import run_command
from support.systems import require_posix

import cqsa_arrays as cqsa
from cqsa_arrays.plotting.timeline import plot_file
from cqsa_arrays.system import trace


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("in.h5", "w") as file:
        file["q"] = file["k"] = file["v"] = np.random.default_rng(0).standard_normal((2, 2000, 16)).astype("f4")
    return tmp_path


def timeline():
    """Each span with its thread, and all events."""
    events = json.loads(Path("trace.json").read_text(encoding="utf-8"))["traceEvents"]
    names = {event["tid"]: event["args"]["name"] for event in events if event["ph"] == "M"}
    return [(event["name"], names[event["tid"]]) for event in events if event["ph"] == "X"], events


def test_a_job_says_what_each_thread_did(folder, capsys) -> None:
    line = "attend in.h5 -o out.h5 --memory 16MiB --device cpu --quiet --trace trace.json"
    assert run_command(capsys, *line.split()).code == 0
    spans, events = timeline()
    assert {"load blocks", "compute", "finish rows", "commit", "kernel"} <= {name for name, _ in spans}
    assert all(thread.startswith("cqsa-kernel") for name, thread in spans if name == "kernel")
    assert all(event["ts"] >= 0 and event["dur"] >= 0 for event in events if event["ph"] == "X")
    assert run_command(capsys, "plot", "trace.json", "-o", "trace.svg").code == 0
    assert (folder / "trace.svg").stat().st_size > 10_000


def test_nothing_is_recorded_without_a_file_and_afterwards(folder) -> None:
    x = np.ones((50, 8), "f4")
    cqsa.attention(x, x, x, options=cqsa.Options(trace="trace.json"))
    before = (folder / "trace.json").read_bytes()
    cqsa.attention(x, x, x)
    assert not trace.is_recording()
    assert (folder / "trace.json").read_bytes() == before


def test_a_run_that_fails_leaves_its_timeline(folder) -> None:
    def fail() -> None:
        with trace.recorded("trace.json"), trace.span("before"):
            thread = threading.Thread(target=lambda: trace.add_span("beside", trace.now(), "cuda:0"))
            thread.start()
            thread.join()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert timeline()[0] == [("beside", "cuda:0"), ("before", "MainThread")]


@pytest.mark.parametrize("path", [".", "missing/trace.json", 3, "", "in.h5", "out.h5", "pipe"], ids=str)
def test_no_other_file_is_replaced(folder, path) -> None:
    if path == "pipe":
        require_posix("named pipes among files")
        os.mkfifo("pipe")
    x, before = np.ones((50, 8), "f4"), Path("in.h5").read_bytes()
    with pytest.raises(cqsa.ArgumentError, match="trace"):
        cqsa.attention(x, x, x, out="out.h5", options=cqsa.Options(trace=path))
    assert Path("in.h5").read_bytes() == before
    assert not Path("out.h5").exists()


def test_a_result_is_worth_more_than_its_timeline(folder, caplog) -> None:
    x = np.ones((50, 8), "f4")
    found = cqsa.attention(x, x, x, options=cqsa.Options(trace="t" * 240 + ".json"))
    assert np.array_equal(found, x)
    assert "the timeline cannot be written" in caplog.text


def test_calls_that_record_at_the_same_time(folder) -> None:
    x = np.ones((2, 300, 8), "f4")

    def call(number: int) -> bool:
        cqsa.attention(x, x, x, device="cpu", options=cqsa.Options(trace=f"{number}.json"))
        return trace.is_timeline(f"{number}.json")

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(call, range(16)))
    assert not trace.is_recording()


def test_statistics_have_a_timeline_too(folder) -> None:
    x = np.ones((50, 8), "f4")
    cqsa.log_sum_exp(x, x, options=cqsa.Options(trace="trace.json"))
    assert ("compute", "MainThread") in timeline()[0]


@pytest.mark.slow
def test_a_plan_of_a_billion_keys_is_drawn_at_once(folder) -> None:
    plan = cqsa.plan("in.h5:/q", "in.h5:/k", "in.h5:/v", causal=True, device="cpu").to_dict()
    for name in "qkv":
        plan["problem"][name]["shape"] = [1, 1, 10**9, 64]
    (folder / "plan.json").write_text(json.dumps(plan, default=str))
    importlib.import_module("matplotlib.figure")  # slow under tracemalloc
    tracemalloc.start()
    try:
        plot_file("plan.json", "plan.png")
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 256 << 20  # one byte for every key would take 1 GB


def test_the_picture_has_a_known_format(folder, capsys) -> None:
    (folder / "trace.json").write_text('{"traceEvents": []}')
    assert "--out" in run_command(capsys, "plot", "trace.json", "-o", "trace.h5").err


def test_a_plan_becomes_a_picture_of_its_memory_and_mask(folder, capsys) -> None:
    found = run_command(capsys, *["plan", "in.h5", "--causal", "--memory", "16MiB", "--device", "cpu", "--json"])
    (folder / "plan.json").write_text(found.out)
    assert run_command(capsys, "plot", "plan.json", "-o", "plan.svg").code == 0
    assert (folder / "plan.svg").stat().st_size > 10_000


@pytest.mark.parametrize("content", [b"\x89HDF", b"[]", b"{}", b'{"traceEvents": 3}'], ids=str)
def test_other_files_are_refused(folder, capsys, content) -> None:
    (folder / "other.json").write_bytes(content)
    found = run_command(capsys, "plot", "other.json", "-o", "x.svg")
    assert found.code == 2
    assert "neither a timeline nor a plan" in found.err
    assert not (folder / "x.svg").exists()
