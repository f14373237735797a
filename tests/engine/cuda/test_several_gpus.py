"""One call on several GPUs gives the bits of one GPU that computes the same lanes, within the memory of each."""

from __future__ import annotations

import os
import re
import sys
import threading
import zlib
from collections.abc import Callable
from concurrent.futures import wait

import numpy as np
import pytest
from support.cases.engine_cases import open_files_below
from support.requests import attention_request
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls import prepare as jobs
from cqsa_arrays.calls.resumable.share import run_share
from cqsa_arrays.calls.run import compute
from cqsa_arrays.durable import Share
from cqsa_arrays.durable.workers import claims, free_lanes, together
from cqsa_arrays.engine import lanes as in_memory
from cqsa_arrays.planner import lanes_read_bytes

TWO = ["cuda:0", "cuda:1"]
# Several orders of the streams' work, for tests of the order between devices.
by_seed = pytest.mark.parametrize("gpus", range(3), indirect=True)


@pytest.fixture
def gpus(request):
    """Three GPUs, whose work comes in another order in every case."""
    with simulated_gpu(getattr(request, "param", zlib.crc32(request.node.name.encode()))) as simulator:
        simulator.devices = 3
        yield simulator


def start_together(monkeypatch, count: int, then: Callable[[str], None] = lambda device: None) -> None:
    """Hold the workers of a job until each of ``count`` has claimed a lane; else a fast one might take all lanes.

    Each worker calls ``then`` with its device before it computes that lane.
    """
    barrier, started, usual = threading.Barrier(count), set(), free_lanes.run

    def run(plan, *arguments):
        if plan.device not in started:
            started.add(plan.device)
            barrier.wait(60)
            then(plan.device)
        return usual(plan, *arguments)

    monkeypatch.setattr(free_lanes, "run", run)


class WorkerWatch:
    """Gives the ``stop`` of a job on two GPUs, and for each an event that is set when its worker has ``ended``."""

    def __init__(self, monkeypatch) -> None:
        self.ended, self._usual = {device: threading.Event() for device in TWO}, together.run_durable
        monkeypatch.setattr(together, "run_durable", self._run)

    def _run(self, setup, stop):
        self.stop = stop
        try:
            return self._usual(setup, stop)
        finally:
            if setup.share.has_siblings:
                self.ended[setup.plan.device].set()


def qkv(heads: int = 3, tokens: int = 900) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((3, heads, tokens, 8)).astype("f4")


# A lane for each GPU, for each head or chunk, and more lanes than either.
@pytest.mark.parametrize(
    ("cover", "lanes"),
    [("cqs", 2), ("cqs", 7), ("cqs", 16), ("rectangular", 2), ("rectangular", 3), ("rectangular", 16)],
)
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
    files, options = [f"{name}.npy" for name in "qkv"], Options(durable=True, checkpoint=0)
    start_together(monkeypatch, len(used))
    found = cqsa.attention(*files, out="out.h5", device=device, options=options)
    assert set(gpus.peak_of) == used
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
        with pytest.raises(cqsa.BudgetError, match=f"feeding {count} device") as caught:
            cqsa.plan(*arrays, device=device, memory="1MiB", options=Options(host_memory=1, lanes=2))
        needed[count] = int(re.search(r"needs (\d+) bytes", str(caught.value))[1])
    assert needed[2] == 2 * needed[1] - arrays[0].nbytes, "the result is there once"
    assert "for 2 GPUs" in str(both)


@pytest.mark.parametrize("device", [["cuda:0", "cpu"], ["cuda:0", 3], "cuda:0,cuda:3", []])
def test_attention_refuses_an_invalid_list_of_devices(gpus, device) -> None:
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


@by_seed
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


@by_seed
def test_several_gpus_copy_from_arrays_on_them(gpus) -> None:
    arrays, out = qkv(), np.empty_like(qkv()[0])
    spread = [on(device, x) for device, x in zip((0, 1, 2), arrays, strict=True)]
    options = Options(lanes=5, cover="rectangular")
    assert cqsa.attention(*spread, out=out, device=TWO, options=options) is out
    assert np.array_equal(out, cqsa.attention(*arrays, device="cuda:0", options=options))
    with pytest.raises(cqsa.ArgumentError, match="lanes: a result on the GPU cannot be computed in several lanes"):
        cqsa.attention(*spread, device=TWO)
    with pytest.raises(cqsa.ArgumentError, match="whose tokens are not stored in order"):
        cqsa.attention(spread[0], spread[1][:, ::-1], spread[2])


@pytest.fixture
def files(tmp_path, monkeypatch) -> list[str]:
    monkeypatch.chdir(tmp_path)
    for name, array in zip("qkv", qkv(), strict=True):
        np.save(name, array)
    return [f"{name}.npy" for name in "qkv"]


def begun(files: list[str], device: object, lanes: int) -> np.ndarray:
    """Begin a job of which nothing is computed; the result that it should have."""
    options = Options(durable=True, lanes=lanes, max_time=0)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*files, out="out.h5", device=device, options=options)
    return cqsa.attention(*files, out="alone.h5", device="cuda:0", options=Options(lanes=lanes))[...]


def test_a_job_moves_to_several_gpus(gpus, files, monkeypatch) -> None:
    begun(files, "cpu", 4)
    start_together(monkeypatch, 2)
    gpus.peak_of.clear()
    found = cqsa.resume("out.h5", device=TWO)
    assert set(gpus.peak_of) == {0, 1}
    assert cqsa.compare(found[...], cqsa.attention(*qkv(), device="cpu")).passed


def test_the_same_call_where_there_are_more_gpus(gpus, files, caplog) -> None:
    expected = begun(files, TWO, 2)
    three = {"out": "out.h5", "device": "cuda:0,cuda:1,cuda:2"}
    with pytest.raises(
        cqsa.ArgumentError, match=r"lanes: it is 3, but the unfinished job has 2.*Leave it out to continue"
    ):
        cqsa.attention(*files, **three, options=Options(durable=True, lanes=3))
    assert np.array_equal(cqsa.attention(*files, **three, options=Options(durable=True))[...], expected)
    assert "only 2 of 3 GPUs compute" in caplog.text


@pytest.mark.parametrize("durable", [False, True])
def test_the_bytes_read_are_counted_once_as_the_plan_does(gpus, files, durable) -> None:
    np.save("x.npy", qkv(heads=1, tokens=2048)[0])
    options = Options(durable=durable, cover="rectangular")
    with jobs.prepared(
        attention_request(q="x.npy", k="x.npy", v="x.npy", out="out.h5", device=TWO, options=options)
    ) as job:
        read = (run_share(job, Share()).report if durable else compute(job)[1]).input_read_bytes
    assert read == 3 * 2048 * 8 * 4, "each GPU reads half of the queries, and all keys, which are also the values"
    assert read == lanes_read_bytes(job.plan.problem, job.plan.chosen, 2)


def test_one_takes_over_what_another_has_failed_with(gpus, files, monkeypatch, caplog) -> None:
    """Also if it has waited for it in vain."""
    expected, workers = begun(files, TWO, 2), WorkerWatch(monkeypatch)

    def fail_late(device: str) -> None:
        if device == "cuda:1":
            assert workers.ended["cuda:0"].wait(60)
            raise cqsa.DeviceError("cuda:1 has failed")

    monkeypatch.setattr(claims, "BEAT_S", 0.05)  # the first worker ends when it has seen a heartbeat of the second
    start_together(monkeypatch, 2, fail_late)
    assert np.array_equal(cqsa.resume("out.h5")[...], expected)
    assert "cuda:1 has left the job to the others: cuda:1 has failed" in caplog.text


@pytest.mark.parametrize("first", TWO, ids=["the stop comes first", "the failure comes first"])
def test_a_stop_is_no_failure(gpus, files, first, monkeypatch, caplog) -> None:
    begun(files, TWO, 2)
    workers = WorkerWatch(monkeypatch)

    def stop_or_fail(device: str) -> None:
        assert device == first or workers.ended[first].wait(60)
        if device == "cuda:1":
            raise cqsa.DeviceError("cuda:1 has failed")
        workers.stop.ask("asked to stop")

    start_together(monkeypatch, 2, stop_or_fail)
    with pytest.raises(cqsa.JobStopped, match="asked to stop"):
        cqsa.resume("out.h5")
    assert "cuda:0 has left" not in caplog.text


def test_a_job_begins_anew_with_less_where_memory_is_taken(gpus, files) -> None:
    for device in (0, 1):
        gpus.take((1 << 30) - (1 << 20), device)
    found = cqsa.attention(*files, out="out.h5", device=TWO, options=Options(durable=True, lanes=2), memory="900MiB")
    assert cqsa.compare(found[...], cqsa.attention(*qkv(), device="cpu")).passed


def test_an_error_leaves_no_file_open(gpus, monkeypatch, tmp_path) -> None:
    """Lanes that share rows leave their states in files without names."""
    usual, submitted, open_files = in_memory._merge_lane, [], []

    class Recording(in_memory.Pool):
        def submit(self, *arguments):
            submitted.append(super().submit(*arguments))
            return submitted[-1]

    def merge(*arguments) -> None:
        wait(submitted)  # the devices get as far ahead as they may
        open_files.append(len(open_files_below(tmp_path)))
        if len(open_files) == 3:
            raise MemoryError
        usual(*arguments)

    monkeypatch.setattr(in_memory, "Pool", Recording)
    monkeypatch.setattr(in_memory, "_merge_lane", merge)
    with pytest.raises(MemoryError):
        cqsa.attention(*qkv(), device=TWO, options=Options(lanes=31, chunks=31, scratch=tmp_path))
    assert open_files == [4, 4, 4], "that of all, and three of lanes"
    assert open_files_below(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_a_gpu_and_a_processor_share_a_job(gpus, files, cover) -> None:
    """Each computes its own lanes, in any order with the same bits."""
    found = []
    for order in (("cpu", None), (None, "cpu")):
        chunks = 7 if cover == "cqs" else None
        options = Options(durable=True, lanes=3, cpu_lanes=1, cover=cover, chunks=chunks, max_time=0, overwrite=True)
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
