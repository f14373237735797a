"""Whole calls on the CPU: the bits and errors of the executor, from several threads, without growing."""

from __future__ import annotations

import signal
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.effort import examples
from support.fresh_process import in_fresh_process
from support.our_threads import ours_alive
from support.peak import resident_bytes
from support.systems import needs_posix
from support.whole_calls import (
    PlannedError,
    as_whole,
    assert_same_both_ways,
    assert_whole_plan_fits,
    by_executor,
    random_call,
)

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments, whole_call


@pytest.fixture(autouse=True)
def two_processors(monkeypatch):
    monkeypatch.setattr(arguments, "processors", lambda: 2)  # one thread helps the caller, on any machine


@pytest.mark.slow
@examples(200)
@given(seed=st.integers(0, 10**9))
def test_any_call_has_the_bits_of_the_executor(seed) -> None:
    function, arrays, keywords = random_call(seed, 66_000)
    assert_same_both_ways(function, *arrays, device="cpu", **keywords)


@pytest.mark.slow
@examples(30)
@given(seed=st.integers(0, 10**9))
def test_the_plan_of_a_whole_call_is_whole_and_fits(seed) -> None:
    function, arrays, keywords = random_call(seed, 3000)
    assert_whole_plan_fits(function, arrays, {**keywords, "device": "cpu"})


@pytest.mark.parametrize(
    "shapes", [[(40,)] * 3, [(9, 3), (40, 3), (40,)], [(2, 9, 3), (40, 3), (1, 1, 40, 2)], [(2, 3, 2, 9, 4)] * 3]
)
def test_vectors_mixed_ranks_and_batch_axes(shapes) -> None:
    q, k, v = map(np.random.default_rng(0).standard_normal, shapes)
    assert_same_both_ways(cqsa.attention, q, k, v, device="cpu")
    assert_same_both_ways(cqsa.attention, q, k, v, device="cpu", out=cqsa.attention(q, k, -v))
    assert_same_both_ways(cqsa.statistics, q, k, v, device="cpu")
    assert_same_both_ways(cqsa.log_sum_exp, q, k, device="cpu")


def test_a_result_that_holds_the_accumulator_is_counted_once() -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((8, 2, *shape), "f4") for shape in ((1024, 4), (4, 4), (4, 256)))
    result_bytes = 16 << 20
    keywords = {"device": "cpu", "memory": result_bytes + (8 << 20), "options": cqsa.Options(threads=1)}
    assert_same_both_ways(cqsa.attention, q, k, v, **keywords)
    assert cqsa.plan(q, k, v, **keywords).reason == "the whole problem fits the budget"
    strided_out = np.empty((8, 2, 256, 1024), "f4").mT
    for needs_accumulator in ({"dtype": "f2"}, {"out": strided_out, "memory": 8 << 20}):
        with as_whole(), pytest.raises(PlannedError):
            cqsa.attention(q, k, v, **(keywords | needs_accumulator))


@pytest.mark.parametrize("rows", [1, 383, 385, 769, 2000])
def test_groups_of_rows_of_every_size_with_special_values(rows) -> None:
    q, k, v = np.random.default_rng(rows).standard_normal((3, 2, rows, 8), "f4")
    v[0, -1, 0], q[1, 0, 0] = np.inf, np.nan
    assert_same_both_ways(cqsa.attention, q, k, v, causal=True, device="cpu")


def test_heads_with_their_own_masks_divide_the_keys_as_their_plan_does() -> None:
    q, k = (np.random.default_rng(0).random(shape, "f4") for shape in ((33, 2, 1, 1), (1 << 16, 1)))
    k, mask = np.broadcast_to(k, (33, 1, *k.shape)), cqsa.block_sparse(np.ones((2, 1, 1), bool), 1 << 16)
    assert_same_both_ways(cqsa.attention, q, k, k, mask=mask, device="cpu")


@pytest.mark.parametrize("name", ["torch", "jax.numpy"])
@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_arrays_of_other_libraries(name, dtype) -> None:
    library = pytest.importorskip(name)
    x = library.asarray(np.random.default_rng(0).random((2, 16, 16), "f4"), dtype=getattr(library, dtype))
    results = []
    for way in (as_whole, by_executor):
        with way():
            results.append(cqsa.attention(x, x[:1], x[1:], bias=x, mask=x > 0.2, device="cpu"))
    assert (type(results[0]), results[0].dtype) == (type(x), x.dtype)
    assert (results[0] == results[1]).all()


X = np.ones((2, 6, 4), "f4")
WRONG = [
    {"causal": 1}, {"scale": True}, {"scale": np.inf}, {"softcap": True}, {"device": "gpu"}, {"memory": 1},
    {"memory": True}, {"memory": [1]}, {"layout": "bhn"}, {"layout": "nd"}, {"dtype": "i4"}, {"options": None},
    {"options": cqsa.Options(lanes=True)}, {"options": cqsa.Options(threads=0)},
    {"options": cqsa.Options(host_memory=1)}, {"k": X[:, 1:]}, {"k": X[..., 1:]}, {"v": X[:1]}, {"v": X[..., :0]},
    {"v": np.stack([X, X])}, {"v": None}, {"q": X[:, :0]}, {"q": X[:1]}, {"q": X > 0}, {"v": np.ones((2, 6, 32769))},
    {"out": X}, {"out": X[:1].copy()}, {"out": X.astype("i4")}, {"out": X.copy(), "dtype": "f8"},
    {"out": np.frombuffer(X.tobytes(), "f4").reshape(X.shape)},
    {"out": np.lib.stride_tricks.as_strided(X.copy(), strides=(0, 16, 4))}, {"mask": cqsa.causal(-6)},
    {"mask": cqsa.lengths(0)}, {"mask": cqsa.lengths(7)}, {"mask": cqsa.lengths([1, 2])}, {"mask": np.ones(5, bool)},
    {"mask": np.ones(6)}, {"mask": cqsa.window(0, 0, offset=2), "causal": True}, {"mask": cqsa.alibi([1.0])},
    {"bias": np.ones((3, 6, 6))}, {"bias": cqsa.alibi([1.0] * 3)}, {"bias": cqsa.causal()},
    {"score": cqsa.gaussian([1, 2])}, {"score": cqsa.gaussian(1e-20)}, {"score": "gaussian"},
]  # fmt: skip


@pytest.mark.parametrize("wrong", WRONG, ids=lambda wrong: ",".join(wrong))
def test_wrong_arguments_get_the_error_of_the_executor(wrong) -> None:
    for right in ({}, {"causal": True}, {"scale": 1}, {"softcap": 1}, {"out": X.copy()}):  # for the cache to have them
        cqsa.attention(X, X, X, device="cpu", **right)
    call = {"q": X, "k": X, "v": X, "device": "cpu"} | wrong
    with as_whole(), pytest.raises((PlannedError, cqsa.ArgumentError)):
        cqsa.attention(**call)
    with pytest.raises(cqsa.CqsaError):
        cqsa.attention(**call)


def test_views_of_memory_maps_and_masked_arrays_are_left_to_the_engine(tmp_path) -> None:
    for v in (np.asarray(np.memmap(tmp_path / "v", "f4", "w+", shape=X.shape))[:], np.ma.array(X)):
        cqsa.attention(X, X, X, device="cpu")
        with as_whole(), pytest.raises(PlannedError):
            cqsa.attention(X, X, v, device="cpu")


@needs_posix("timers of processor time")
def test_a_long_call_can_be_interrupted() -> None:
    x = np.broadcast_to(np.ones(4, "f4"), (1, 1 << 14, 4))
    q, k = np.broadcast_to(x, (256, *x.shape[1:])), np.broadcast_to(x[0, 0], (1 << 17, 4))
    expected = cqsa.log_sum_exp(X, X, device="cpu")
    usual = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    try:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0.1, 5)  # again, for Python drops one that arrives in a finalizer
        with as_whole(), pytest.raises(KeyboardInterrupt):
            cqsa.log_sum_exp(q, k, device="cpu", out=(out := np.zeros(q.shape[:2], "f4")))
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, usual)
    assert not out.all()
    assert np.array_equal(cqsa.log_sum_exp(X, X, device="cpu"), expected)


@pytest.mark.parametrize("dtype", ["f2", "f4"])
def test_copies_and_results_stay_within_the_plan(dtype) -> None:
    x, keywords = np.ones((4, 8000, 64), dtype), {"mask": cqsa.window(1, 0), "device": "cpu"}
    cqsa.attention(x[:, :99], x[:, :99], x[:, :99], **keywords)
    tracemalloc.start()
    try:
        with as_whole():
            cqsa.attention(x, x, x, **keywords)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert x.nbytes <= peak_bytes <= cqsa.plan(x, x, x, **keywords).memory_bytes


def test_many_threads_at_once() -> None:
    inputs = [np.random.default_rng(seed).standard_normal((3, 4, 60, 16)) for seed in range(8)]
    expected = [cqsa.attention(*each, causal=True, memory="64MiB") for each in inputs]

    def call(number: int) -> bool:
        return np.array_equal(cqsa.attention(*inputs[number % 8], causal=True), expected[number % 8])

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(call, range(2000)))


def growth_in_thousands_of_calls() -> int:
    q, k, v = np.random.default_rng(0).standard_normal((3, 4, 100, 16))
    cqsa.attention(q, k, v)
    before = resident_bytes("RssAnon")
    with mock.patch("threading.Thread.start", side_effect=AssertionError("a thread was started")):
        for call in range(2500):
            cqsa.attention(q[:, call % 50 :], k[:, call // 50 :], v[:, call // 50 :], mask=cqsa.causal(call))
    assert not ours_alive()
    return resident_bytes("RssAnon") - before


@pytest.mark.slow
def test_thousands_of_calls_start_no_threads_and_keep_no_memory() -> None:
    assert in_fresh_process(growth_in_thousands_of_calls) < 4 << 20


@pytest.mark.parametrize("rows", [4, 100])
def test_a_result_whose_vectors_have_gaps(rows) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, rows, 16)).astype("f4")
    expected, wide = cqsa.attention(q, k, v), np.full((2, rows, 33), 7, "f4")
    for inside in (np.s_[..., :32:2], np.s_[..., 31::-2]):
        wide[:] = 7
        for _ in range(3):
            assert np.array_equal(cqsa.attention(q, k, v, out=wide[inside]), expected)
        untouched = np.ones(wide.shape, bool)
        untouched[inside] = False
        assert (wide[untouched] == 7).all()


@pytest.mark.parametrize(("dtype", "large"), [("f4", 1e38), ("f8", 1e308)])
def test_a_row_that_is_not_a_number_changes_no_other(dtype, large) -> None:
    """Sums of large values overflow, and are computed again with smaller weights: also when another row stays NaN."""
    q, k = np.random.default_rng(0).standard_normal((2, 100, 16)).astype(dtype)
    v = np.full((100, 16), large, dtype)
    expected = cqsa.attention(q, k, v)
    q[5] = np.nan
    found = cqsa.attention(q, k, v)
    assert np.isnan(found[5]).all()
    assert np.array_equal(np.delete(found, 5, 0), np.delete(expected, 5, 0))
    assert np.isfinite(expected).all()


@pytest.mark.parametrize("argument", ["q", "v", "bias"])
@pytest.mark.parametrize("library", ["torch", "imitation"])
def test_a_negated_view_is_refused(argument, library) -> None:
    x = np.ones((4, 4), "f4")
    if library == "torch":
        view = pytest.importorskip("torch").from_numpy(1j * x).conj().imag
    else:
        view = SimpleNamespace(
            __dlpack__=x.copy().__dlpack__, __dlpack_device__=x.__dlpack_device__, is_neg=lambda: True
        )
    with pytest.raises(cqsa.ArgumentError, match=rf"{argument}\.resolve_neg"):
        cqsa.attention(**{"q": x, "k": x, "v": x, argument: view}, device="cpu")


def test_refused_memory_is_left_to_the_executor(monkeypatch) -> None:
    monkeypatch.setattr(whole_call, "result_arrays", Mock(side_effect=MemoryError))
    np.testing.assert_allclose(cqsa.attention(X, X, X, device="cpu"), X, rtol=1e-6)
    whole_call.result_arrays.assert_called()
