"""Attention on a Dask cluster: the bits of one process, also if workers die; another cluster continues a job."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend
from cqsa_arrays.storage import InputSpec, make_inputs

distributed = pytest.importorskip("distributed")
pytestmark = pytest.mark.slow
INPUTS = {name: f"qkv.h5:/{name}" for name in "qkv"}


@contextmanager
def cluster(workers: int) -> Iterator[distributed.Client]:
    with (
        distributed.LocalCluster(
            n_workers=workers, threads_per_worker=2, host="127.0.0.1", dashboard_address="127.0.0.1:0", silence_logs=50
        ) as local,
        distributed.Client(local) as client,
    ):
        yield client


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=20_000, heads=2, head_dim=64, seed=1))


HOW = {"causal": True, "memory": "40MiB", "options": cqsa.Options(threads=1, checkpoint_s=0)}


def expected(lanes: int) -> np.ndarray:
    x = cqsa.open("qkv.h5")
    options = cqsa.Options(threads=1, lanes=lanes, durable=True)
    return cqsa.attention(x.q, x.k, x.v, **HOW | {"options": options}, device="cpu", out="alone.h5")[...]


def check(found, lanes: int) -> None:
    assert np.array_equal(found[...], expected(lanes))
    assert not os.path.exists("out.h5.job")


def test_workers_that_die_change_nothing(here) -> None:
    with cluster(2) as client:
        deaths, over = [], threading.Event()

        def kill_some() -> None:
            while len(deaths) < 3 and not over.wait(0.2):
                with suppress(cqsa.CqsaError):
                    if any(lane.running for lane in cqsa.status("out.h5").lanes):
                        pids = client.run(os.getpid)
                        deaths.append(os.kill(next(iter(pids.values())), signal.SIGKILL))

        killer = threading.Thread(target=kill_some)
        killer.start()
        try:
            found = attend(client, **INPUTS, out="out.h5", lanes=7, **HOW, retries=9)
        finally:
            over.set()
            killer.join()
        assert deaths
        check(found, 7)


def test_a_job_goes_on_on_another_cluster(here) -> None:
    with cluster(1) as client:
        call = threading.Thread(target=lost, args=(client,))
        call.start()
        while not (os.path.exists("out.h5.job") and share() > 0):
            time.sleep(0.05)
        for pid in client.run(os.getpid).values():
            os.kill(pid, signal.SIGKILL)
    call.join()
    assert 0 < share() < 1
    with cluster(2) as client:
        found = attend(client, **INPUTS, out="out.h5", lanes=3, **HOW)
        check(found, 3)
        with pytest.raises(cqsa.ArgumentError, match=r"q: found ndarray; expected an array in a file"):
            attend(client, np.ones((2, 3)), INPUTS["k"], INPUTS["v"], out="other.h5", memory="1GiB")
        with pytest.raises(cqsa.ArgumentError, match=r"bias: found an array in memory"):
            attend(client, **INPUTS, out="other.h5", **HOW, bias=np.zeros(20_000, "f4"))
        assert not os.path.exists("other.h5.job")
        with pytest.raises(cqsa.ArgumentError, match="q: found 4 dimensions"):  # from a worker
            attend(client, INPUTS["q"], "out.h5:/lse", INPUTS["v"], out="other.h5", memory="1GiB", layout="nd")


def test_lazy_arrays_are_written_by_the_workers(here) -> None:
    x, lazy = cqsa.open("qkv.h5"), pytest.importorskip("dask.array")
    arrays = {name: lazy.from_array(x[name], chunks=(1, 1, 7000, 64)) * 1 for name in "qkv"}
    with cluster(2) as client:
        found = attend(client, **arrays, out="out.h5", lanes=3, **HOW)
        assert isinstance(found, lazy.Array)
        assert found.chunks == arrays["q"].chunks
        assert np.array_equal(found.compute(), expected(3))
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
        with pytest.raises(cqsa.ArgumentError, match="whose folder is missing"):
            attend(client, same, same, same, out="none/b.h5", memory="1GiB")
        assert not os.path.exists("none")


def test_the_script_of_the_guide(here) -> None:
    """It prints the result; the answer is that of one process."""
    page = (Path(__file__).parents[2] / "docs" / "guide" / "dask.md").read_text()
    Path("script.py").write_text(re.search(r"```py\n(.*?)```", page, re.DOTALL)[1])
    done = subprocess.run([sys.executable, "script.py"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "out.h5:/out" in done.stdout
    assert cqsa.compare(cqsa.open("out.h5:/out")[...], expected(8)).passed  # with another budget


def share() -> float:
    try:
        return cqsa.status("out.h5").share
    except cqsa.CqsaError:  # it begins
        return 0.0


def lost(client: distributed.Client) -> None:
    """A call whose cluster ends."""
    with suppress(Exception):
        attend(client, **INPUTS, out="out.h5", lanes=3, **HOW)
