"""One call on several GPUs gives the bits of one GPU that computes the same lanes, within the memory of each."""

from __future__ import annotations

import os
import re
import sys
import threading
import time

import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls import job as jobs
from cqsa_arrays.calls.resumable import run_job
from cqsa_arrays.durable import lanes
from cqsa_arrays.engine import lanes as in_memory
from cqsa_arrays.planner import lanes_read_bytes

TWO = ["cuda:0", "cuda:1"]


@pytest.fixture(params=range(3))
def gpus(request):
    with simulated_gpu(request.param) as simulator:
        simulator.devices = 3
        yield simulator


def qkv(heads: int = 3, tokens: int = 900) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((3, heads, tokens, 8)).astype("f4")


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
@pytest.mark.parametrize("lanes", [2, 3, 7, 16])
def test_the_bits_of_one_gpu(gpus, cover, lanes) -> None:
    chunks = 7 if cover == "cqs" else None
    call = {"causal": True, "options": Options(cover=cover, chunks=chunks, lanes=lanes)}
    alone = cqsa.attention(*qkv(), device="cuda:0", **call)
    gpus.peak_of.clear()
    both = cqsa.attention(*qkv(), device=TWO, **call)
    assert both.tobytes() == alone.tobytes()
    plan = cqsa.plan(*qkv(), device=TWO, **call)
    assert set(gpus.peak_of) == {0, 1}
    assert max(gpus.peak_of.values()) <= plan.memory_bytes


@pytest.mark.parametrize(("device", "used"), [("cuda:2,cuda:0", {0, 2}), ("cuda", {0, 1, 2})])
def test_a_job_of_files(gpus, device, used, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(jobs, "WORTH_SHARING_S", 0)
    for name, array in zip("qkv", qkv(), strict=True):
        np.save(name, array)
    files, options = [f"{name}.npy" for name in "qkv"], Options(durable=True, checkpoint_s=0)
    found = cqsa.attention(*files, out="out.h5", device=device, options=options)
    assert len(gpus.peak_of) > 1  # the first may take a second lane before the last begins
    assert set(gpus.peak_of) <= used
    alone = cqsa.attention(*files, out="alone.h5", device="cuda:0", options=Options(lanes=len(used)))
    assert np.array_equal(found[...], alone[...])
    assert not os.path.exists("out.h5.job")


def test_a_short_call_uses_one(gpus) -> None:
    cqsa.attention(*qkv(), device="cuda")
    assert set(gpus.peak_of) == {0}


def test_an_error_on_one_ends_all(gpus) -> None:
    gpus.fail_at = 3
    with pytest.raises(cqsa.DeviceError, match=r"cuda:\d: an illegal memory access"):
        cqsa.attention(*qkv(), device=TWO, options=Options(lanes=16, cover="rectangular"))


def test_budgets_are_for_each_and_the_host_is_shared(gpus) -> None:
    arrays = qkv(heads=8)
    one, both = (cqsa.plan(*arrays, device=device, memory="1MiB") for device in ("cuda:0", TWO))
    assert both.budget.memory_bytes == one.budget.memory_bytes
    needed = {}
    for count, device in enumerate(("cuda:0", TWO), 1):
        with pytest.raises(cqsa.BudgetError, match=f"bytes are needed to feed {count} device") as caught:
            cqsa.plan(*arrays, device=device, memory="1MiB", options=Options(host_memory=1, lanes=2))
        needed[count] = int(re.search(r"(\d+) bytes are needed", str(caught.value))[1])
    assert needed[2] == 2 * needed[1] - arrays[0].nbytes, "the result is there once"
    assert "for 2 GPUs" in str(both)


@pytest.mark.parametrize("device", [["cuda:0", "cpu"], ["cuda:0", 3], "cuda:0,cuda:3", []])
def test_what_cannot_compute_together(gpus, device) -> None:
    with pytest.raises(cqsa.ArgumentError, match="device"):
        cqsa.attention(*qkv(), device=device)


def on(device: int, array: np.ndarray):
    """``array`` on a GPU, written by work that is still on its stream, behind much other work."""
    with cupy().cuda.Device(device):
        found, stream = cupy().empty(array.shape, array.dtype), cupy().cuda.get_current_stream()
        for _ in range(2000):
            stream.put(lambda: None)
        stream.put(lambda: np.copyto(np.asarray(found), array))
        return found


def cupy():
    return sys.modules["cupy"]


@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_arrays_on_other_gpus_stay_there(gpus, layout) -> None:
    """They are copied block by block to the GPU of the query, which has the result."""
    arrays = [x if layout == "hnd" else np.ascontiguousarray(x.swapaxes(0, 1)) for x in qkv()]
    options = Options(chunks=7)
    alone = cqsa.attention(*(on(2, x) for x in arrays), layout=layout, options=options)
    gpus.peak_of.clear()
    spread = [on(device, x) for device, x in zip((2, 0, 1), arrays, strict=True)]
    found = cqsa.attention(*spread, layout=layout, options=options)
    assert found.device.id == 2
    assert set(gpus.peak_of) == {2}
    assert np.array_equal(found.get(), alone.get())


def test_several_gpus_copy_from_arrays_on_them(gpus) -> None:
    arrays, out = qkv(), np.empty_like(qkv()[0])
    spread = [on(device, x) for device, x in zip((0, 1, 2), arrays, strict=True)]
    options = Options(lanes=5, cover="rectangular")
    assert cqsa.attention(*spread, out=out, device=TWO, options=options) is out
    assert np.array_equal(out, cqsa.attention(*arrays, device="cuda:0", options=options))
    with pytest.raises(cqsa.ArgumentError, match="lanes: found several lanes for a result on the GPU"):
        cqsa.attention(*spread, device=TWO)
    with pytest.raises(cqsa.ArgumentError, match="with tokens out of order"):
        cqsa.attention(spread[0], spread[1][:, ::-1], spread[2])


@pytest.fixture
def files(tmp_path, monkeypatch) -> list[str]:
    monkeypatch.chdir(tmp_path)
    for name, array in zip("qkv", qkv(), strict=True):
        np.save(name, array)
    return [f"{name}.npy" for name in "qkv"]


def begun(files: list[str], device: object, lanes: int) -> np.ndarray:
    """Begin a job of which nothing is computed; the result that it should have."""
    options = Options(durable=True, lanes=lanes, max_time_s=0)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*files, out="out.h5", device=device, options=options)
    return cqsa.attention(*files, out="alone.h5", device="cuda:0", options=Options(lanes=lanes))[...]


def test_a_job_moves_to_several_gpus(gpus, files) -> None:
    begun(files, "cpu", 4)
    gpus.peak_of.clear()
    found = cqsa.resume("out.h5", device=TWO)
    assert set(gpus.peak_of) == {0, 1}
    assert cqsa.compare(found[...], cqsa.attention(*qkv(), device="cpu")).passed


def test_the_same_call_where_there_are_more_gpus(gpus, files, caplog) -> None:
    expected = begun(files, TWO, 2)
    three = {"out": "out.h5", "device": "cuda:0,cuda:1,cuda:2"}
    with pytest.raises(cqsa.ArgumentError, match=r"lanes: found 3; expected 2.* Leave it out to continue"):
        cqsa.attention(*files, **three, options=Options(durable=True, lanes=3))
    assert np.array_equal(cqsa.attention(*files, **three, options=Options(durable=True))[...], expected)
    assert "only 2 of 3 GPUs compute" in caplog.text


@pytest.mark.parametrize("durable", [False, True])
def test_the_bytes_read_are_counted_once_as_the_plan_does(gpus, files, durable) -> None:
    np.save("x.npy", qkv(heads=1, tokens=2048)[0])
    options = Options(durable=durable, cover="rectangular")
    with jobs.prepared(jobs.Request(q="x.npy", k="x.npy", v="x.npy", out="out.h5", device=TWO, options=options)) as job:
        read = run_job(job)[1].input_read_bytes
    assert read == 5 * 2048 * 8 * 4, "each GPU reads half of the queries, and all keys and values"
    assert read == lanes_read_bytes(job.plan.problem, job.plan.chosen, 2)


def test_one_takes_over_what_another_has_failed_with(gpus, files, monkeypatch, caplog) -> None:
    """Also if it has waited for it in vain."""
    expected, usual, failed = begun(files, TWO, 2), lanes.run, threading.Event()

    def run(plan, *arguments):
        if plan.device == "cuda:1" and not failed.is_set():
            while not any(lane.done for lane in cqsa.status("out.h5").lanes):
                time.sleep(0.05)
            time.sleep(3)
            failed.set()
            raise cqsa.DeviceError("cuda:1 has failed")
        return usual(plan, *arguments)

    monkeypatch.setattr(lanes, "run", run)
    assert np.array_equal(cqsa.resume("out.h5")[...], expected)
    assert "cuda:1 has left the job to the others: cuda:1 has failed" in caplog.text


def test_a_stop_is_no_failure(gpus, files, monkeypatch, caplog) -> None:
    begun(files, TWO, 16)
    usual = lanes.run

    def run(plan, *arguments):
        if plan.device == "cuda:1":
            raise cqsa.DeviceError("cuda:1 has failed")
        time.sleep(0.3)
        return usual(plan, *arguments)

    monkeypatch.setattr(lanes, "run", run)
    with pytest.raises(cqsa.JobStopped):
        cqsa.resume("out.h5", max_time=1.0)
    assert "cuda:0 has left" not in caplog.text


def test_a_job_begins_anew_with_less_where_memory_is_taken(gpus, files) -> None:
    taken = []
    for device in (0, 1):
        with cupy().cuda.Device(device):
            taken.append(cupy().cuda.Memory((1 << 30) - (1 << 20)))
    found = cqsa.attention(*files, out="out.h5", device=TWO, options=Options(durable=True, lanes=2), memory="900MiB")
    assert cqsa.compare(found[...], cqsa.attention(*qkv(), device="cpu")).passed


def test_an_error_leaves_no_file_open(gpus, monkeypatch) -> None:
    """Lanes that share rows leave their states in files without names."""
    before, usual, calls = set(os.listdir("/proc/self/fd")), in_memory._merge_lane, []

    def merge(*arguments) -> None:
        calls.append(0)
        time.sleep(0.2)
        open_files.append(len(set(os.listdir("/proc/self/fd")) - before))
        if len(calls) == 3:
            raise MemoryError
        usual(*arguments)

    open_files: list[int] = []
    monkeypatch.setattr(in_memory, "_merge_lane", merge)
    with pytest.raises(MemoryError):
        cqsa.attention(*qkv(), device=TWO, options=Options(lanes=31, chunks=31))
    assert max(open_files) <= 5, "that of all, and three of lanes"
    assert len(set(os.listdir("/proc/self/fd")) - before) <= 1


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_a_gpu_and_a_processor_share_a_job(gpus, files, cover) -> None:
    """Each computes its own lanes, in any order with the same bits."""
    found = []
    for order in (("cpu", None), (None, "cpu")):
        chunks = 7 if cover == "cqs" else None
        options = Options(durable=True, lanes=3, cpu_lanes=1, cover=cover, chunks=chunks, max_time_s=0, overwrite=True)
        with pytest.raises(cqsa.JobStopped):
            cqsa.attention(*files, out="out.h5", device="cuda:0", options=options)
        with pytest.raises(cqsa.ArgumentError, match="lane: found 2; expected a number from 0 to 1"):
            cqsa.run_lane("out.h5", 2)
        done = [cqsa.run_lane("out.h5", device=device) for device in order for _ in range(3)]
        assert sorted(lane for lane in done if lane is not None) == [0, 1, 2]
        assert done[order.index("cpu") * 3] == 2
        found.append(cqsa.open("out.h5:/out")[...])
    assert np.array_equal(*found)
    assert cqsa.compare(found[0], cqsa.attention(*qkv(), device="cpu")).passed
