"""Repeated small calls: the same bits as the first one, from several threads, without growing."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.effort import examples
from support.fresh_process import in_fresh_process
from support.our_threads import ours_alive
from support.peak import resident_bytes

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments, repeated


@pytest.fixture(autouse=True)
def nothing_kept(monkeypatch):
    monkeypatch.setattr(repeated, "_KEPT", {})
    monkeypatch.setattr(repeated, "MOST_FLOPS", 1 << 60)
    monkeypatch.setattr(arguments, "processors", lambda: 2)  # one thread helps the caller, on any machine


def prepared(*arrays: np.ndarray, **options) -> np.ndarray:
    """The result of the third call of its kind, which must be a prepared one."""
    for _ in range(2):
        # Memory that the third call takes again must not hold what it leaves out.
        cqsa.attention(*arrays, **options)[...] = np.nan
    assert [one for one in repeated._KEPT.values() if one.compute is not None], "not prepared"
    return cqsa.attention(*arrays, **options)


@examples(200)
@given(data=st.data())
def test_any_call_has_the_bits_of_the_first(data) -> None:
    repeated._KEPT.clear()
    dtype, batch = data.draw(st.sampled_from(["f4", "f8"])), data.draw(st.integers(1, 3))
    queries, keys = data.draw(st.integers(1, 200)), data.draw(st.integers(1, 400))
    dim, width = data.draw(st.sampled_from([1, 3, 8, 64, 130])), data.draw(st.sampled_from([1, 7, 16, 64]))
    heads, shared = data.draw(st.sampled_from([(1, 1), (4, 4), (4, 2), (6, 1)]))
    rng = np.random.default_rng(data.draw(st.integers(0, 999)))
    shapes = (batch, heads, queries, dim), (batch, shared, keys, dim), (batch, shared, keys, width)
    q, k, v = (rng.standard_normal(shape).astype(dtype) for shape in shapes)
    options = data.draw(
        st.sampled_from(
            [
                {},
                {"causal": True},
                {"mask": cqsa.window(20, 5)},
                {"mask": cqsa.causal(offset=9)},
                {"mask": cqsa.segments(np.arange(queries) // 9, np.arange(keys) // 9) & cqsa.causal()},
                {"scale": -0.3},
                {"scale": 2, "softcap": 3.0, "causal": True},
            ]
        )
    )
    first, third = cqsa.attention(q, k, v, **options), prepared(q, k, v, **options)
    assert third.shape == first.shape
    assert np.array_equal(first, third)
    if data.draw(st.booleans()):
        v[..., -1, 0], q[:, :, 0, 0] = np.inf, np.nan
        assert np.array_equal(
            cqsa.attention(q, k, v, memory="64MiB", **options), cqsa.attention(q, k, v, **options), True
        )


@pytest.mark.parametrize("shape", [(40, 8), (3, 40, 8), (2, 3, 40, 8)])
def test_arrays_of_fewer_axes(shape) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, *shape))
    expected = cqsa.attention(q, k, v)
    found = prepared(q, k, v)
    assert np.array_equal(found, expected)
    found[...] = 0  # it belongs to the caller
    assert np.array_equal(cqsa.attention(q, k, v), expected)


def test_an_array_for_the_result() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 3, 40, 8))
    expected, out = prepared(q, k, v), np.empty_like(q)
    assert prepared(q, k, v, out=out) is out
    assert np.array_equal(out, expected)
    with pytest.raises(cqsa.ArgumentError, match="out"):
        cqsa.attention(q, k, v, out=q)


def test_other_arrays_and_options_are_checked_as_always() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 40, 8))
    expected = prepared(q, k, v)
    strided = np.asfortranarray(q)
    assert np.array_equal(cqsa.attention(strided, k, v), expected)
    assert np.array_equal(cqsa.attention(q.view(np.matrix), k, v), expected)
    assert cqsa.attention(q.astype("f2"), k.astype("f2"), v.astype("f2")).dtype == np.float16
    assert not np.array_equal(cqsa.attention(q, k, v, scale=1), expected)
    np.testing.assert_allclose(cqsa.attention(q, k, v, scale=8**-0.5), expected)
    prepared(q, k, v, causal=True, scale=1.0, softcap=1.0)
    for wrong in ({"causal": 1, "scale": 1.0, "softcap": 1.0}, {"causal": True, "scale": 1.0, "softcap": True}):
        with pytest.raises(cqsa.ArgumentError):
            cqsa.attention(q, k, v, **wrong)
    for wrong in ({"causal": 1}, {"scale": True}, {"device": "gpu"}, {"memory": 1}, {"layout": "bhn"}):
        with pytest.raises(cqsa.CqsaError):
            cqsa.attention(q, k, v, **wrong)
    with pytest.raises(cqsa.ArgumentError):
        cqsa.attention(q, k[:-1], v)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_groups_of_rows_of_every_size(dtype) -> None:
    """The last group may have fewer panels than the others."""
    for rows in (383, 385, 500, 767, 769, 1100, 2000):
        q, k, v = np.random.default_rng(rows).standard_normal((3, rows, 8)).astype(dtype)
        first = cqsa.attention(q, k, v, causal=True)
        for _ in range(3):
            assert np.array_equal(prepared(q, k, v, causal=True), first)


def test_many_threads_at_once() -> None:
    inputs = [np.random.default_rng(seed).standard_normal((3, 4, 60, 16)) for seed in range(8)]
    expected = [cqsa.attention(*each, causal=True, memory="64MiB") for each in inputs]
    prepared(*inputs[0], causal=True)

    def call(number: int) -> bool:
        return np.array_equal(cqsa.attention(*inputs[number % 8], causal=True), expected[number % 8])

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(call, range(2000)))


def growth_in_thousands_of_calls() -> int:
    q, k, v = np.random.default_rng(0).standard_normal((3, 4, 100, 16))
    with mock.patch.object(arguments, "processors", return_value=2):
        prepared(q, k, v)
    before = resident_bytes("RssAnon")
    with mock.patch("threading.Thread.start", side_effect=AssertionError("a thread was started")):
        for _ in range(2500):
            cqsa.attention(q, k, v)
    assert not ours_alive()
    return resident_bytes("RssAnon") - before


@pytest.mark.slow
def test_thousands_of_calls_start_no_threads_and_keep_no_memory() -> None:
    assert in_fresh_process(growth_in_thousands_of_calls) < 4 << 20


def test_few_kinds_are_kept(monkeypatch) -> None:
    monkeypatch.setattr(repeated, "MOST_KINDS", 5)
    for tokens in range(1, 20):
        x = np.ones((tokens, 2))
        cqsa.attention(x, x, x)
    assert len(repeated._KEPT) == 5


def test_masks_are_compared_by_what_they_show() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 60, 8))
    for length in (10, 20):
        found = prepared(q, k, v, mask=cqsa.segments(np.arange(60) // length))
        assert np.array_equal(
            found, cqsa.attention(q, k, v, mask=cqsa.segments(np.arange(60) // length), memory="1GiB")
        )


def test_large_masks_are_kept_only_while_there_is_room(monkeypatch) -> None:
    monkeypatch.setattr(repeated, "MOST_BYTES", 100_000)
    x = np.ones((1000, 2))
    for length in range(2, 12):
        for _ in range(2):
            cqsa.attention(x, x, x, mask=cqsa.segments(np.arange(1000) // length))
        assert sum(one.size_bytes for one in repeated._KEPT.values()) <= 100_000
    assert repeated._KEPT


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
