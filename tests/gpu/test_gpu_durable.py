"""Durable jobs on a GPU: stopped anywhere they end with the bytes of an unbroken run; moved to the CPU, as exact."""

from __future__ import annotations

import importlib
import os

import h5py
import pytest
from support.cases.gpu_cases import least_bytes, qkv, sized
from support.cases.planner_cases import keep_first_choice
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.resumable.share import resumed, run_share
from cqsa_arrays.durable import Share, Stop
from cqsa_arrays.planner.candidates import rectangular_candidate
from cqsa_arrays.verification.partial import verify_partial

pytestmark = pytest.mark.usefixtures("gpu", "no_thread_is_left")


class StopAt(Stop):
    """Stops a run at the ``at``-th place."""

    def __init__(self, at: int) -> None:
        super().__init__()
        self._left_over = at

    def reason_within(self, ahead_s: float) -> str | None:
        self._left_over -= 1
        return None if self._left_over >= 0 else "enough"


def run(call: dict, stop: Stop) -> None:
    with prepared(attention_request(**call)) as job:
        run_share(job, Share(), stop)


def data() -> tuple[bytes, bytes]:
    with h5py.File("out.h5") as file:
        return file["out"][...].tobytes(), file["lse"][...].tobytes()


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
@pytest.mark.parametrize("kind", ["cqs", "tiles", "states elsewhere", "lanes"])
@pytest.mark.mock_ci(cases="(cqs|lanes)-f2")
def test_stopped_at_any_place(folder, kind, dtype) -> None:
    cover = "rectangular" if kind == "tiles" else "cqs"
    chunks = {"cqs": 7, "tiles": None, "states elsewhere": 13, "lanes": 7}[kind]
    q, k, v = qkv(1, sized(3, 2), sized(5000, 1700), 64, dtype=dtype)
    options = Options(cover=cover, chunks=chunks, durable=True, checkpoint=0.0, lanes=2 if kind == "lanes" else 1)
    call = {"q": q, "k": k, "v": v, "causal": True, "device": "cuda", "out": "out.h5", "options": options}
    if kind in ("tiles", "states elsewhere"):
        arguments = {"causal": True, "device": "cuda", "out": "out.h5", "options": options}
        call["memory"] = int(1.01 * least_bytes(q, k, v, **arguments))
    run(call, Stop())
    expected = data()
    os.remove("out.h5")
    stops = 0
    while not os.path.exists("out.h5"):
        try:
            run(call, StopAt(4 + stops % 7))
        except cqsa.JobStopped:
            stops += 1
    assert stops > 2
    assert data() == expected


@pytest.fixture(params=["chunks", "keys that stay"])
def moving(request, monkeypatch):
    """Options of a job that is begun on a GPU."""
    if request.param == "chunks":
        return Options(cover="cqs", chunks=7, durable=True, checkpoint=0.0)
    choose = importlib.import_module("cqsa_arrays.planner.choose")

    def only(problem, machine, budget_bytes, lanes):
        yield rectangular_candidate(problem, machine, (1, 1), sized(1600, 512), 4, keys_stay=True)

    keep_first_choice(monkeypatch)
    monkeypatch.setattr(choose, "rectangular_candidates", only)
    return Options(cover="rectangular", durable=True, checkpoint=0.0)


def test_a_job_of_files_goes_on_on_the_cpu(folder, moving) -> None:
    arrays = qkv(1, 2, sized(6000, 1800), 64, dtype="f2")
    with h5py.File("qkv.h5", "w") as file:
        for name, array in zip("qkv", arrays, strict=True):
            file[name] = array
    files = {name: f"qkv.h5:/{name}" for name in "qkv"}
    with pytest.raises(cqsa.JobStopped):
        run({**files, "device": "cuda", "out": "out.h5", "options": moving}, StopAt(4))
    assert verify_partial("out.h5", rows=64).passed
    with prepared(resumed("out.h5", device="cpu", memory=None, options=Options())) as job:
        run_share(job, Share())
    assert cqsa.verify("out.h5", rows=64).passed


@pytest.mark.mock_ci
def test_a_job_keeps_its_kernel_under_a_budget_that_would_choose_another(folder) -> None:
    q, k, v = qkv(1, 1, 8300, 9, keys=64, value_dim=1)
    call = {"score": cqsa.gaussian(2.0), "device": "cuda", "out": "out.h5"}
    call["options"] = Options(durable=True, checkpoint=0.0)
    small = {**call, "memory": "200KiB"}
    assert "rows.cu" in cqsa.plan(q, k, v, **small).kernel
    assert "forward.cu" in cqsa.plan(q, k, v, **call).kernel
    cqsa.attention(q, k, v, **small)
    expected = data()
    os.remove("out.h5")
    with pytest.raises(cqsa.JobStopped):
        run({"q": q, "k": k, "v": v, **small}, StopAt(2))
    cqsa.attention(q, k, v, **call)
    assert data() == expected
