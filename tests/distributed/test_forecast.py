"""What ``cqsa plan --workers`` says of a number of workers."""

from __future__ import annotations

import json
import os

import h5py
import numpy as np
import pytest
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.distributed import forecast
from cqsa_arrays.engine.schedule import Schedule

TOKENS, HEADS, DIM = 4000, 3, 8


@pytest.fixture
def arrays(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("qkv.h5", "w") as file:
        file["q"] = file["k"] = file["v"] = np.zeros((HEADS, TOKENS, DIM), "f4")
    x = cqsa.open("qkv.h5")
    return x.q, x.k, x.v


def read_by(plan, workers: int, worker: int) -> int:
    """The bytes of all blocks in the steps of a worker's lanes, each once."""
    seen = set()
    for lane in range(worker, plan.lanes, workers):
        for work in Schedule.of(plan, lane).works():
            if work.step is not None:
                heads = len(work.group.query_heads)
                seen.add(("q", work.group.index, work.step.queries, heads))
                seen.update(("kv", work.group.index, keys, heads) for keys in work.step.keys)
    return sum((1 + (name == "kv")) * len(tokens) * heads * DIM * 4 for name, _, tokens, heads in seen)


@pytest.mark.parametrize(("cover", "chunks"), [("cqs", 13), ("rectangular", None)])
@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.parametrize("workers", [1, 2, 5])
def test_the_bytes_that_a_worker_reads_are_counted(arrays, cover, chunks, causal, workers) -> None:
    options = Options(cover=cover, chunks=chunks, lanes=20, threads=2)
    plan = cqsa.plan(*arrays, causal=causal, device="cpu", out="out.h5", memory="3MiB", options=options)
    found = forecast(plan, workers)
    assert found.read_bytes == read_by(plan, workers, min(workers, plan.lanes) // 2)
    assert found.input_bytes == 3 * HEADS * TOKENS * DIM * 4


def test_one_disk_limits_many_workers(arrays) -> None:
    plan = cqsa.plan(*arrays, device="cpu", out="out.h5", options=Options(lanes=64, threads=2))
    fast, slow = (forecast(plan, 16, disk_rate=rate) for rate in (1e15, 1e3))
    assert 10 < fast.speedup <= 16
    assert slow.speedup < 1
    assert "limit      the disk: it would have to read" in str(slow)
    assert "limit" not in str(fast)
    assert "with more, workers end together" in str(forecast(plan, 60, disk_rate=1e15))
    with pytest.raises(cqsa.ArgumentError, match="workers: found 0"):
        forecast(plan, 0)


def test_the_command_plans_lanes_for_workers(arrays, capsys) -> None:
    said = run_command(capsys, "plan", "qkv.h5", "--workers", "3").out
    assert "workers      3, which share 12 lanes" in said
    found = json.loads(run_command(capsys, "plan", "qkv.h5", "--workers", "3", "--lanes", "5", "--json").out)
    assert (found["lanes"], found["workers"]["lanes"], found["workers"]["workers"]) == (5, 5, 3)
    assert run_command(capsys, "plan", "qkv.h5", "--workers", "0").code == 2
    assert not os.path.exists("out.h5")
