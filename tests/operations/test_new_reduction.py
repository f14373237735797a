"""A new reduction gets budget, files, resume, lanes, passes and verify without a change to the package."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls.request import Request
from cqsa_arrays.operations.entry import operation
from cqsa_arrays.operations.exact import read_tokens
from cqsa_arrays.planner.groups import COLUMNS, ROWS
from cqsa_arrays.planner.reduction import Input, Reduction
from cqsa_arrays.planner.sample import Expected
from cqsa_arrays.scoring.state_layout import Field

X, Y = np.random.default_rng(0).standard_normal((2, 2, 700, 3)).astype("f4")
FILES = "x.npy", "y.npy"


def within(points, others, radius):
    near = np.abs(points[..., None, :] - others[..., None, :, :]).max(axis=-1) < radius
    return (near[..., None] * others[..., None, :, :]).sum(axis=-2), near.sum(axis=-1)


@dataclass(frozen=True)
class Neighbours(Reduction):
    """The sum and the number of the others that are near each point."""

    kind, returns = "neighbours", ("total", "count")
    inputs = Input("points", ROWS), Input("others", COLUMNS)
    radius: float

    def outputs(self, inputs, dtype, compute, *, in_file):
        return Field("total", 3, dtype), Field("count", None, "int64")

    def state(self, problem):
        return Field("total", 3, problem.compute_dtype), Field("count", None, "int64")

    def flops_per_pair(self, problem):
        return 12

    def host_kernel(self, problem, sizes, slots_of):
        return self

    def accumulate(self, part, state):
        for block in part.columns:
            total, count = within(part.rows["points"], block["others"], self.radius)
            self.merge(state, {"total": total, "count": count})
        for _ in np.ndindex(state["count"].shape[:2]):
            part.done(part.rows.tokens)

    def close(self):
        pass

    def merge(self, state, other):
        return {name: np.add(array, other[name], out=array) for name, array in state.items()}

    def reference(self, sample):
        rows, every = sample.rows(700), np.arange(700)
        points, others = (
            np.array([[read_tokens(sample.inputs[name], 0, head, tokens) for head in range(2)]])
            for name, tokens in (("points", rows), ("others", every))
        )
        total, count = within(points, others, self.radius)
        return {"total": Expected(rows, total, 1e-6 * count), "count": Expected(rows, count[..., None], 0.0 * count)}


@dataclass(frozen=True)
class Means(Neighbours):
    """A second pass, without columns."""

    kind, returns = "neighbours.means", ("total", "mean")

    @property
    def inputs(self):
        first = Neighbours(self.radius)
        count = Input("count", ROWS, promoted=False, scalars=True, made_by=first)
        return Input("points", ROWS), Input("others", None), Input("total", ROWS, made_by=first, copied=True), count

    def outputs(self, inputs, dtype, compute, *, in_file):
        return (Field("mean", 3, dtype),)

    def state(self, problem):
        return (Field("mean", 3, problem.compute_dtype),)

    def accumulate(self, part, state):
        state["mean"][...] = part.rows["total"] / np.maximum(1, part.rows["count"])
        for _ in np.ndindex(state["mean"].shape[:2]):
            part.done(part.rows.tokens)

    def reference(self, sample):
        total, count = super().reference(sample).values()
        return {"total": total, "mean": Expected(total.rows, total.values / np.maximum(1, count.values), total.allowed)}


@operation
def run(kind, points, others, radius=0.5, out=None, memory=None, **options):
    inputs = {"points": points, "others": others}
    return Request(reduction=kind(radius), out=out, memory=memory, options=cqsa.Options(**options)).with_arrays(inputs)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, array in zip(FILES, (X, Y), strict=True):
        np.save(name, array)


both = pytest.mark.parametrize("kind", [Neighbours, Means])
TOTAL, COUNT = within(X, Y, 0.5)
STEP = {"out": "out.h5", "durable": True, "max_time": 1e-9}


def check(kind, results):
    np.testing.assert_allclose(results[0][...], TOTAL, atol=1e-4)
    np.testing.assert_allclose(
        results[1][...], COUNT if kind is Neighbours else TOTAL / np.maximum(1, COUNT)[..., None], atol=1e-5
    )


@both
@pytest.mark.parametrize("options", [{}, {"chunks": 7, "lanes": 3}, {"cover": "rectangular", "lanes": 3}], ids=str)
def test_covers_and_lanes(kind, options):
    check(kind, run(kind, X, Y, **options))


@both
@pytest.mark.parametrize("out", [None, "arrays", "out.h5", "out.npy", "out.safetensors", "out.zarr"])
def test_the_smallest_budget_is_named_and_works(kind, out):
    if out == "arrays":
        out = np.empty_like(X), np.empty_like(COUNT if kind is Neighbours else X)
    with pytest.raises(cqsa.BudgetError) as refused:
        run(kind, *FILES, out=out, memory=1)
    memory = refused.value.needed_bytes
    assert max(plan.memory_bytes for plan in run.plan(kind, *FILES, out=out, memory=memory)) <= memory
    results = run(kind, *FILES, out=out, memory=memory)
    check(kind, out if isinstance(out, tuple) else results)
    if isinstance(out, str):
        assert cqsa.verify(out, rows=20).passed
        assert set(os.listdir()) == {*FILES, out}


@both
def test_a_job_that_is_stopped_after_each_part_gives_the_same_bits(kind):
    whole, shares = run(kind, *FILES, out="whole.h5", durable=True, chunks=3, lanes=2), []
    with pytest.raises(cqsa.JobStopped):
        run(kind, *FILES, **STEP, chunks=3, lanes=2)
    with pytest.raises(cqsa.ArgumentError, match="unfinished"):
        cqsa.verify("out.h5")
    os.rename("y.npy", "moved.npy")
    while not (status := cqsa.status("out.h5")).finished:
        shares.append(status.share)
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-9, inputs={"others": "moved.npy"})
    assert len(set(shares)) > 3
    assert shares == sorted(shares)
    assert [one[...].tobytes() for one in cqsa.resume("out.h5")] == [one[...].tobytes() for one in whole]
    assert set(os.listdir()) == {"x.npy", "moved.npy", "whole.h5", "out.h5"}


@both
def test_workers_share_the_lanes(kind):
    with pytest.raises(cqsa.JobStopped):
        run(kind, *FILES, **STEP, lanes=4)
    with ThreadPoolExecutor(2) as pool:
        lanes = list(pool.map(lambda _: list(iter(lambda: cqsa.run_lane("out.h5"), None)), range(2)))
    assert sum(map(len, lanes)) >= 3
    assert cqsa.status("out.h5").finished
    check(kind, cqsa.resume("out.h5"))


@both
def test_another_call_does_not_continue_the_job(kind):
    with pytest.raises(cqsa.JobStopped):
        run(kind, *FILES, radius=2.0, **STEP, chunks=3)
    with pytest.raises(cqsa.ArgumentError, match="radius 2"):
        run(kind, *FILES, **STEP)
    with pytest.raises(cqsa.CqsaError, match="others"):
        run(kind, "x.npy", "x.npy", radius=2.0, **STEP)
    with pytest.raises(cqsa.ArgumentError, match="job"):
        cqsa.attention(X, X, X, out="out.h5", options=cqsa.Options(durable=True))
    check(kind, run(kind, *FILES, out="out.h5", durable=True, restart=True))


@both
def test_a_finished_job_is_skipped_and_another_needs_overwrite(kind, monkeypatch):
    run(kind, *FILES, radius=2.0, out="out.h5", durable=True)
    with pytest.raises(cqsa.ArgumentError, match="exists"):
        run(kind, *FILES, out="out.h5", durable=True)
    with pytest.raises(cqsa.JobStopped):
        run(kind, *FILES, **STEP, chunks=3, overwrite=True)
    check(kind, cqsa.resume("out.h5"))
    monkeypatch.delattr(Neighbours, "accumulate")
    check(kind, run(kind, *FILES, out="out.h5", durable=True))


@pytest.mark.parametrize(("name", "change"), [("count", 1), ("total", 1e-3), ("total", np.nan)])
def test_verify_finds_a_wrong_row(name, change):
    run(Neighbours, *FILES, out="out.h5")
    with h5py.File("out.h5", "r+") as file:
        file[name][1, 699] += change
    assert [(one.name, one.worst) for one in cqsa.verify("out.h5", rows=2).outputs if one.failed] == [
        (name, (0, 1, 699))
    ]


def test_verify_shows_the_progress_of_a_reference(monkeypatch, capsys):
    monkeypatch.setattr("cqsa_arrays.engine.progress.LINE_S", 0)
    cqsa.log_sum_exp(*FILES, out="out.h5")
    cqsa.verify("out.h5", rows=2, progress=True)
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) > 1
    assert lines[-1].startswith("verify: 100.0% done")


def test_log_sum_exp_has_files_resume_and_verify():
    call = {"mask": cqsa.window(200, 0, offset=-5), "score": cqsa.gaussian(0.3)}
    with pytest.raises(cqsa.JobStopped):
        cqsa.log_sum_exp(*FILES, **call, out="out.h5", options=cqsa.Options(durable=True, chunks=3, max_time=1e-9))
    np.testing.assert_allclose(cqsa.resume("out.h5")[...], cqsa.statistics(X, Y, Y, **call).lse(), rtol=1e-6, atol=1e-6)
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5", "r+") as file:
        file["lse"][0, 699] += 1e-3
    assert not cqsa.verify("out.h5").passed


def test_a_member_of_a_protocol_needs_its_base_class():
    with pytest.raises(TypeError, match="tile_rows, so it needs the base class Blocked"):
        type("Tiled", (Neighbours,), {"tile_rows": 8})
