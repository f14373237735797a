"""Attention on a Dask cluster: the bits of one process, also if workers die; another cluster continues a job."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import h5py
import ml_dtypes
import numpy as np
import pytest
from support.cases.durable_cases import AtCommit, die
from support.cases.operation_calls import CALLS, make_files
from support.command_line import environment

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend, run
from cqsa_arrays.storage import InputSpec, make_inputs

pytestmark = pytest.mark.slow
INPUTS = {name: f"qkv.h5:/{name}" for name in "qkv"}
TOKENS = 3000
# Dask's own limits depend on the machine's load, and on its memory per core.
NO_LIMITS = {
    "distributed.comm.timeouts.connect": "600s",
    "distributed.comm.timeouts.tcp": "600s",
    "distributed.deploy.lost-worker-timeout": "600s",
    **{f"distributed.worker.memory.{name}": False for name in ("target", "spill", "pause", "terminate")},
}


@contextmanager
def cluster(workers: int, allowed_failures: int = 3) -> Iterator:
    dask, distributed = map(pytest.importorskip, ("dask", "distributed"))
    with (
        dask.config.set(NO_LIMITS),
        distributed.LocalCluster(
            n_workers=workers, threads_per_worker=2, host="127.0.0.1", dashboard_address="127.0.0.1:0", silence_logs=50,
            scheduler_kwargs={"allowed_failures": allowed_failures, "dashboard": False},
        ) as local,
        distributed.Client(local, set_as_default=False) as client,
    ):  # fmt: skip
        yield client
        client.wait_for_workers(workers or 1)  # a worker that is still restarting cannot be closed cleanly


@pytest.fixture(scope="module")
def client() -> Iterator:
    with cluster(2) as client:
        yield client


def kill_one_worker(client, commit: int) -> Path:
    """Let the first worker die that makes that many commits. Return a path that exists from then on."""
    killed = Path("killed").absolute()

    def die_once() -> None:
        with suppress(FileExistsError):
            killed.touch(exist_ok=False)
            die()

    client.run(AtCommit(commit, die_once))
    return killed


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=TOKENS, heads=2, head_dim=64, seed=1))


HOW = {"causal": True, "memory": "40MiB", "device": "cpu", "options": cqsa.Options(threads=1, chunks=7, checkpoint=0)}


def expected(lanes: int) -> np.ndarray:
    x = cqsa.open("qkv.h5")
    options = cqsa.Options(threads=1, chunks=7, lanes=lanes, durable=True)
    return cqsa.attention(x.q, x.k, x.v, **HOW | {"options": options}, out="alone.h5")[...]


def check(found, lanes: int) -> None:
    assert np.array_equal(found[...], expected(lanes))
    assert not os.path.exists("out.h5.job")


def test_workers_that_die_change_nothing(here, client) -> None:
    killed = kill_one_worker(client, commit=1)
    result = attend(client, **INPUTS, out="out.h5", lanes=7, **HOW)
    assert killed.exists()
    check(result, 7)
    assert cqsa.verify("out.h5").passed


def test_a_job_goes_on_on_another_cluster(here, client) -> None:
    from distributed import KilledWorker

    with cluster(1, allowed_failures=0) as first:
        kill_one_worker(first, commit=1)
        with pytest.raises(KilledWorker):
            attend(first, **INPUTS, out="out.h5", lanes=3, **HOW, retries=0)
    assert 0 < cqsa.status("out.h5").share < 1
    assert any(lane.pairs and lane.left_by for lane in cqsa.status("out.h5").lanes)
    found = attend(client, **INPUTS, out="out.h5", lanes=3, **HOW)
    check(found, 3)
    with pytest.raises(cqsa.ArgumentError, match=r"q: workers can only read arrays in files, but .*ndarray"):
        attend(client, np.ones((2, 3)), INPUTS["k"], INPUTS["v"], out="other.h5", memory="1GiB")
    with pytest.raises(cqsa.ArgumentError, match=r"bias: .* this is an array in memory"):
        attend(client, **INPUTS, out="other.h5", **HOW, bias=np.zeros(TOKENS, "f4"))
    assert not os.path.exists("other.h5.job")
    with pytest.raises(cqsa.ArgumentError, match="q: it has 4 dimensions"):  # from a worker
        attend(client, INPUTS["q"], "out.h5:/lse", INPUTS["v"], out="other.h5", memory="1GiB", layout="nd")


def test_lazy_arrays_are_written_by_the_workers(here, client) -> None:
    x, lazy = cqsa.open("qkv.h5"), pytest.importorskip("dask.array")
    arrays = {name: lazy.from_array(x[name], chunks=(1, 1, 1100, 64)) * 1 for name in "qkv"}
    found = attend(client, **arrays, out="out.h5", lanes=3, **HOW)
    assert isinstance(found, lazy.Array)
    assert found.chunks == arrays["q"].chunks
    assert np.array_equal(client.compute(found).result(), expected(3))
    again = attend(client, **arrays, out="out.h5", lanes=3, **HOW)  # finds that it is done
    assert np.array_equal(again[0, 0, :9].compute(), found[0, 0, :9].compute())
    assert len(os.listdir("out.h5.inputs")) == 3
    assert cqsa.verify("out.h5").passed
    np.save("changed.npy", np.zeros((9, 8), "f4"))
    for number in (1, 2):  # Dask gives both the same name
        np.save("changed.npy", np.full((9, 8), number, "f4"))
        same = lazy.from_array(np.load("changed.npy"), chunks=(3, 8), name="same")
        again = attend(client, same, same, same, out="b.h5", memory="1GiB", options=cqsa.Options(overwrite=True))
        assert np.allclose(again.compute(), number)
    with pytest.raises(cqsa.ArgumentError, match="does not exist"):
        attend(client, same, same, same, out="none/b.h5", memory="1GiB")
    assert not os.path.exists("none")


def test_the_script_of_the_guide(here) -> None:
    """It prints the result; the answer is that of one process."""
    pytest.importorskip("distributed")
    page = (Path(__file__).parents[2] / "docs" / "guide" / "dask.md").read_text()
    Path("script.py").write_text(re.search(r"```py\n(.*?)```", page, re.DOTALL)[1])
    limits = {f"DASK_{name.upper().replace('.', '__').replace('-', '_')}": str(NO_LIMITS[name]) for name in NO_LIMITS}
    done = subprocess.run(
        [sys.executable, "script.py"], env=environment(**limits), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "out.h5:/out" in done.stdout
    assert cqsa.compare(cqsa.open("out.h5:/out")[...], expected(8)).passed  # with another budget


def test_a_lazy_vector_keeps_its_mask(here, client) -> None:
    lazy = pytest.importorskip("dask.array")
    x = lazy.arange(4, dtype="f4")
    out = attend(client, 0 * x, x, lazy.ma.masked_equal(x, 3), causal=True, out="out.h5", lanes=1, memory="1GiB")
    np.testing.assert_allclose(out.compute(), [[0], [0.5], [1], [np.nan]])


@pytest.mark.parametrize("name", [name for name in CALLS if name not in ("neighbours", "layer_norm", "rms_norm")])
def test_every_operation_gives_the_bits_of_one_process(tmp_path, monkeypatch, client, name) -> None:
    monkeypatch.chdir(tmp_path)
    make_files(rows=2000)
    function, arguments, keywords = CALLS[name]
    arguments = [(lambda x, y: (x > y).sum(-1)) if callable(one) else one for one in arguments]
    call = keywords | {"memory": "40MiB", "device": "cpu", "options": cqsa.Options(threads=1, lanes=2, durable=True)}
    alone = getattr(cqsa, function)(*arguments, out="alone.h5", **call)
    on_cluster = partial(attend, client) if function == "attention" else partial(run, client, getattr(cqsa, function))
    shared = on_cluster(*arguments, out="out.h5", **call)
    for one, other in zip(alone, shared, strict=True) if isinstance(alone, tuple) else [(alone, shared)]:
        np.testing.assert_array_equal(one[...], other[...], strict=True)
    assert sorted(os.listdir()) == ["alone.h5", "in.h5", "out.h5"]


def test_a_function_that_cannot_be_sent_is_refused(here, client) -> None:
    lock = threading.Lock()
    with pytest.raises(cqsa.ArgumentError, match="cannot be pickled"):
        run(client, cqsa.map_rows, lambda x: x + lock.locked(), INPUTS["q"], out="out.h5", memory="40MiB")


def test_a_function_with_other_values_is_refused(here, client) -> None:
    def call(top):
        run(client, cqsa.map_rows, lambda x: np.minimum(x, top), INPUTS["q"], out="out.h5", memory="40MiB", lanes=2)

    call(100)
    call(100)
    with pytest.raises(cqsa.ArgumentError, match="held other numbers"):
        call(200)


def test_open_arrays_and_lazy_bfloat16(here, client) -> None:
    x, lazy = np.random.default_rng(0).standard_normal((3, 50, 8), "f4"), pytest.importorskip("dask.array")
    np.save("x.npy", x)
    with h5py.File("x.h5", "w") as file:
        file["x"] = x[0]
    k, v = np.load("x.npy", mmap_mode="r")[1], lazy.from_array(x[2].astype(ml_dtypes.bfloat16), chunks=(20, 8))
    with h5py.File("x.h5") as file:
        out = attend(client, file["x"], k, v, out="out.h5", memory="1GiB", lanes=1)
        np.testing.assert_allclose(out, cqsa.attention(file["x"], k, v), atol=1e-6, strict=True)


def install(client, fault) -> None:
    """Call ``fault`` in every worker, also in those that replace others."""
    from distributed import WorkerPlugin

    def setup(self, worker) -> None:
        fault()

    client.register_plugin(type("Fault", (WorkerPlugin,), {"setup": setup})(), name="fault")


@pytest.mark.scheduler
def test_deaths_count_only_while_nothing_is_committed(here) -> None:
    from distributed import KilledWorker

    deaths = Path("deaths").absolute()

    def die_noted() -> None:
        with deaths.open("a") as file:
            file.write("x")
        die()

    with cluster(1, allowed_failures=1) as client:
        install(client, AtCommit(3, die_noted))
        check(attend(client, **INPUTS, out="out.h5", lanes=1, **HOW, retries=1), 1)
        assert deaths.stat().st_size >= 4
        deaths.unlink()
        with pytest.raises(KilledWorker):
            run(client, cqsa.map_rows, lambda x: die_noted() if len(x) > 3 else x, INPUTS["q"], out="b.h5",
                memory="40MiB", lanes=1, retries=3)  # fmt: skip
        assert 4 <= deaths.stat().st_size <= 6


@contextmanager
def held_job(client) -> Iterator:
    """Run a job of three lanes, none of which ends within the block. Yield a function that waits for a condition."""
    gate = Path("gate").absolute()

    def held(x):
        while len(x) > 3 and not gate.exists():
            time.sleep(0.05)
        return x

    def wait_for(condition) -> None:
        while not (job.done() or condition()):
            time.sleep(0.05)
        assert not job.done(), job.result()

    call = {"out": "out.h5", "memory": "40MiB", "lanes": 3, "options": cqsa.Options(threads=1)}
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(run, client, cqsa.map_rows, held, INPUTS["q"], **call)
        try:
            yield wait_for
        finally:
            gate.touch()
        np.testing.assert_array_equal(job.result(), cqsa.open(INPUTS["q"]))


def running_lanes() -> int:
    if not os.path.exists("out.h5.part"):
        return 0
    return sum(bool(lane.running) for lane in cqsa.status("out.h5").lanes)


def test_waiting_lanes_ask_for_workers_and_a_new_worker_takes_one(here) -> None:
    """Each worker has two threads, but computes one lane."""
    with cluster(0) as client:
        with held_job(client) as wait_for:
            wait_for(lambda: client.sync(client.scheduler.adaptive_target) == 1)
            for workers in (1, 2):
                client.cluster.scale(workers)
                wait_for(lambda workers=workers: running_lanes() == workers)
                wait_for(lambda: client.sync(client.scheduler.adaptive_target, target_duration="1ms") == 3)
        while client.cluster.scheduler.tasks:  # no placeholder stays
            time.sleep(0.05)


def test_a_paused_worker_takes_a_lane_when_it_runs_again(here) -> None:
    """Dask treats a worker that is still starting in the same way: it gives its tasks to others."""

    def set_status(name: str) -> None:
        status = pytest.importorskip("distributed").Status[name]
        client.run(lambda dask_worker: setattr(dask_worker, "status", status), workers=[paused.address])
        while paused.status != status:
            time.sleep(0.05)

    with cluster(2) as client:
        client.wait_for_workers(2)
        paused, other = client.cluster.scheduler.workers.values()
        set_status("paused")
        with held_job(client) as wait_for:
            wait_for(lambda: running_lanes() == 1)
            assert len(other.processing) == 1
            set_status("running")
            wait_for(lambda: running_lanes() == 2)


def test_a_worker_gets_another_task_if_its_own_went_to_a_busy_one(here, monkeypatch) -> None:
    """Dask may move a task to any worker with a free thread."""
    preferred = []

    def submit_two_to_one_worker(function, *arguments, **options):
        if function.__name__ == "_take_lane" and len(preferred) < 2:
            preferred.append(options["workers"])
            options |= {"workers": preferred[0], "allow_other_workers": False}
        return submit(function, *arguments, **options)

    with cluster(2) as client:
        client.wait_for_workers(2)
        submit = client.submit
        monkeypatch.setattr(client, "submit", submit_two_to_one_worker)
        with held_job(client) as wait_for:
            wait_for(lambda: running_lanes() == 2)
            assert preferred[0] != preferred[1]


def test_another_operation_of_lazy_arrays(here, client) -> None:
    x = np.random.default_rng(0).standard_normal((600, 8), "f4")
    lazy = pytest.importorskip("dask.array").from_array(x, chunks=(300, 8))
    call = {"out": "out.h5", "memory": "40MiB", "lanes": 2, "options": cqsa.Options(chunks=3)}
    with pytest.raises(cqsa.ArgumentError, match="a function such as"):
        run(client, np.matmul, lazy, lazy, **call)
    out = run(client, cqsa.attention, lazy, lazy, lazy, **call | {"out": "attention.h5"})
    np.testing.assert_allclose(out.compute(), cqsa.attention(x, x, x), atol=1e-5)
    with pytest.raises(cqsa.ArgumentError, match="only read arrays in files"):
        run(client, cqsa.column_sums, x, x, **call)
    sums = run(client, cqsa.column_sums, lazy, lazy, **call)
    np.testing.assert_allclose(sums.compute(), cqsa.column_sums(x, x), rtol=1e-5)
