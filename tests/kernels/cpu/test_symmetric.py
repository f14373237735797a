"""Symmetric mode: points that attend to themselves by a distance."""

import json
from functools import cache

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import cpu_kernel
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.kernels.cpu import self_test, symmetric
from cqsa_arrays.verification.partial import verify_partial

TOKENS = 6211
GAUSSIAN = cqsa.gaussian([0.3, 0.2, 0.4])
X, V = (np.random.default_rng(seed).random((2, TOKENS, dim), "f4") for seed, dim in enumerate((3, 3)))


def is_symmetric(*arrays, **keywords):
    return cqsa.plan(*arrays, **{"score": GAUSSIAN, "device": "cpu", **keywords}).arithmetic.endswith("symmetric")


@pytest.fixture
def calls(monkeypatch):
    """The first row of each call of the kernel but for its probe, and whether it has mirrored."""
    accumulate, made = symmetric.SymmetricKernel.accumulate, []

    def counted(self, rows, *arguments):
        accumulate(self, rows, *arguments)
        if self._tokens >= TOKENS:
            made.append((rows.start, self._mirrors))

    monkeypatch.setattr(symmetric.SymmetricKernel, "accumulate", counted)
    return made


@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim", "score"),
    [("f4", 3, 3, GAUSSIAN), ("f2", 259, 11, cqsa.gaussian(2)), ("f8", 2, 1, cqsa.laplacian(0.1))],
)
def test_results_pass_verify(dtype, dim, value_dim, score, calls):
    x, v = (np.random.default_rng(n).random((TOKENS, n)).astype(dtype) for n in (dim, value_dim))
    assert cqsa.verify(cqsa.attention(x, x, v, score=score), x, x, v, score=score, rows=32).passed
    assert calls[0] == (0, True)


def test_all_rows_are_those_of_the_ordinary_kernel(calls):
    lse, statistics = cqsa.log_sum_exp(X, X, score=GAUSSIAN), cqsa.statistics(X, X, V, score=GAUSSIAN)
    assert len(calls) == 2
    expected = cqsa.statistics(X, X.copy(), V, score=GAUSSIAN)
    assert len(calls) == 2
    np.testing.assert_allclose(statistics.output(), expected.output(), rtol=1e-6)
    np.testing.assert_allclose([lse, statistics.lse()], [expected.lse()] * 2, rtol=3e-7)


@pytest.fixture
def short_chunks(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.planner.symmetry.MIN_CHUNK_TOKENS", 256)


@pytest.mark.parametrize("chunks", [3, 5, 9, 13])  # 5 and 9 have no perfect difference set
def test_quorums_give_the_rows_of_the_ordinary_kernel(chunks, short_chunks, calls):
    out = cqsa.attention(X, X, V, score=GAUSSIAN, options=cqsa.Options(chunks=chunks, threads=2))
    assert len(calls) > chunks
    assert all(mirrors for _, mirrors in calls)
    np.testing.assert_allclose(out, cqsa.attention(X, X.copy(), V, score=GAUSSIAN), rtol=1e-6)


@pytest.mark.parametrize(("dtype", "chunks"), [("f4", 1), ("f8", 1), ("f4", 7), ("f8", 5)])
def test_threads_and_parts_change_no_bit(dtype, chunks, short_chunks, calls, monkeypatch):
    x, v, results = X[0].astype(dtype), V[0].astype(dtype), []
    for threads, rows in ((1, TOKENS), (2, 48), (3, 501), (12, TOKENS)):
        monkeypatch.setattr(Pace, "rows", lambda *_, rows=rows: rows)
        state = cqsa.statistics(x, x, v, score=GAUSSIAN, options=cqsa.Options(threads=threads, chunks=chunks))
        results.append(state.acc.tobytes() + state.m.tobytes() + state.l.tobytes())
    assert len(set(results)) == 1
    assert {(501, True), (0, False)} < set(calls)  # twelve threads have too few tiles to mirror


def test_equal_terms_keep_their_digits(calls):
    x, v = np.zeros((20_000, 3), "f4"), np.full((20_000, 3), [0.1, 0.7, 1.3], "f4")
    x[::2] = 0.01
    np.testing.assert_allclose(cqsa.attention(x, x, v, score=GAUSSIAN), v, rtol=1e-6)
    assert calls


@pytest.mark.parametrize(
    ("name", "number"), [("x", np.nan), ("x", np.inf), ("x", 3e38), ("v", np.nan), ("v", -np.inf), ("all v", 3e38)]
)
def test_special_numbers_give_what_they_give_otherwise(name, number, calls):
    x, v = X[0].copy(), V[0].copy()
    {"x": x[700], "v": v[700], "all v": v.T}[name][1] = number
    out, expected = (cqsa.attention(x, k, v, score=GAUSSIAN) for k in (x, x.copy()))
    np.testing.assert_allclose(out, expected, rtol=2e-6)
    assert calls


def test_a_rare_label_keeps_its_relative_accuracy(calls):
    x, label = X[0] / 100, np.zeros((TOKENS, 1), "f4")
    x[2000, 0], label[2000] = 3, 1
    out, expected = (cqsa.attention(x, k, label, score=GAUSSIAN) for k in (x, x.copy()))
    assert 0 < out[0, 0] < 1e-24
    np.testing.assert_allclose(out, expected, rtol=1e-5)  # scores of -50 have no more digits
    assert calls


def test_only_plans_that_are_right_and_gain_are_symmetric():
    assert is_symmetric(X, X, V)
    assert is_symmetric(X, X, V, options=cqsa.Options(chunks=3))
    assert not is_symmetric(X, X.copy(), V)
    assert not is_symmetric(X, X[:, ::-1], V)
    assert not is_symmetric(X[:, :500], X[:, :500], V[:, :500])
    assert not is_symmetric(X, X, V.repeat(8, axis=2))
    for keywords in (
        {"score": None}, {"causal": True}, {"bias": cqsa.alibi([1, 2])}, {"bias": V[0, :, 0]},
        {"mask": V[0, :, 0] > 0.5}, {"score": lambda squared_distance, key: -squared_distance * key},
        {"options": cqsa.Options(chunks=4)}, {"options": cqsa.Options(chunks=7)},
        {"options": cqsa.Options(kernel="numba")},
    ):  # fmt: skip
        assert not is_symmetric(X, X, V, **keywords), keywords


def job(keys="x", out="out.h5", score=GAUSSIAN, **options):
    options = cqsa.Options(durable=True, checkpoint=0, threads=2, **options)
    return cqsa.attention("in.h5:/x", f"in.h5:/{keys}", "in.h5:/v", score=score, out=out, options=options)


def stop_at(row, monkeypatch, **options):
    def rows(self, work):
        if work.rows.start >= row:
            raise KeyboardInterrupt
        return 1008

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(Pace, "rows", rows)
        job(**options)


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("in.h5", "w") as file:
        file.update(x=X, copy=X, v=V)


def stored_arithmetic():
    with h5py.File("out.h5") as file:
        return json.loads(file.attrs["plan"])["arithmetic"]


def test_a_resumed_job_has_the_bits_of_an_unbroken_one(files, calls, monkeypatch):
    stop_at(3000, monkeypatch)
    assert verify_partial("out.h5", rows=16).passed
    resumed = cqsa.resume("out.h5")[...]
    assert calls[:4] == [(0, True), (1008, True), (2016, True), (2016, False)]
    assert stored_arithmetic().endswith("symmetric")
    np.testing.assert_array_equal(resumed, job(out="whole.h5")[...])
    np.testing.assert_array_equal(resumed, cqsa.attention(X, X, V, score=GAUSSIAN))


@pytest.mark.parametrize(("score", "lanes"), [(GAUSSIAN, 1), (cqsa.gaussian(0.004), 2)])
def test_quorums_resume_within_a_step_with_the_same_bits(score, lanes, files, calls, monkeypatch):
    """With the narrow kernel, some states have flushed all their weights until they see their own chunk."""
    keywords = {"score": score, "chunks": 3, "lanes": lanes, "skip": False}
    unbroken = job(out="whole.h5", **keywords)[...]
    stop_at(4000, monkeypatch, **keywords)  # within the second step of the first task
    assert verify_partial("out.h5", rows=64).passed
    calls.clear()
    np.testing.assert_array_equal(cqsa.resume("out.h5")[...], unbroken)
    assert calls[0] == (3024, False)
    assert calls[-1][1]
    assert cqsa.verify("out.h5", rows=16).passed


@pytest.mark.parametrize("instead", [None, -np.inf])
def test_faint_states_with_infinite_values_may_be_nan_but_keep_their_sign(instead, files, monkeypatch):
    values = V[0].copy()
    values[..., ::7, 0] = np.inf
    with h5py.File("in.h5", "w") as file:
        file.update(x=X[0], v=values)
    accumulate = symmetric.SymmetricKernel.accumulate

    def faulty(self, rows, blocks, state, *arguments):
        accumulate(self, rows, blocks, state, *arguments)
        state.acc[state.lse() < -40, 0] = instead

    if instead is not None:
        monkeypatch.setattr(symmetric.SymmetricKernel, "accumulate", faulty)
    stop_at(4000, monkeypatch, score=cqsa.gaussian(0.002), chunks=3, skip=False)
    assert verify_partial("out.h5", rows=4096).passed == (instead is None)


@pytest.mark.parametrize(
    ("dtype", "size", "factor"), [("f8", 1, 1), ("f8", 1, 2), ("f4", 1, np.nan), ("f4", 1e-28, 1), ("f4", 1e-28, 2)]
)
def test_faint_states_are_checked_as_far_as_their_type_allows(dtype, size, factor, files, monkeypatch):
    with h5py.File("in.h5", "w") as file:
        file.update(x=X[0].astype(dtype), v=size * V[0].astype(dtype))
    accumulate = symmetric.SymmetricKernel.accumulate

    def faulty(self, rows, blocks, state, *arguments):
        accumulate(self, rows, blocks, state, *arguments)
        state.acc[state.lse() < (-40 if size == 1 else -5)] *= factor

    monkeypatch.setattr(symmetric.SymmetricKernel, "accumulate", faulty)
    stop_at(4000, monkeypatch, score=cqsa.gaussian(0.002), chunks=3, skip=False)
    assert verify_partial("out.h5", rows=256).verdict == ("passed" if factor == 1 else "failed")


def test_a_small_budget_and_lanes_are_symmetric_by_default(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", (2_000_000, 3), "f4")
        file.create_dataset("v", (2_000_000, 1), "f4")
    x, v = (f"{tmp_path}/x.h5:/{name}" for name in "xv")
    for lanes, memory in ((1, "16MiB"), (2, "1GiB"), (8, "64MiB")):
        options = cqsa.Options(durable=True, lanes=lanes, threads=2)
        assert is_symmetric(x, x, v, out=tmp_path / "out.h5", memory=memory, options=options)


@pytest.mark.parametrize("chunks", [None, 3])
def test_a_job_of_the_ordinary_kernel_goes_on_with_it(chunks, files, calls, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("cqsa_arrays.planner.symmetry.MIN_TOKENS", TOKENS + 1)
        stop_at(3000, monkeypatch, chunks=chunks)
    np.testing.assert_array_equal(job(chunks=chunks)[...], job("copy", "whole.h5", chunks=chunks)[...])
    assert not calls


def test_a_failed_self_test_leaves_the_call_to_numba(monkeypatch, caplog, calls):
    monkeypatch.setattr(symmetric.SymmetricKernel, "accumulate", lambda *_: None)
    monkeypatch.setattr(self_test, "processor_name", lambda: "a faulty processor")
    monkeypatch.setattr(self_test, "failure_of", cache(self_test.failure_of.__wrapped__))
    cpu_kernel._warn.cache_clear()
    lse = cqsa.log_sum_exp(X[0], X[0], score=GAUSSIAN)
    assert "fails its self-test" in caplog.text
    np.testing.assert_allclose(lse, cqsa.log_sum_exp(X[0], X[0].copy(), score=GAUSSIAN), rtol=1e-6)
