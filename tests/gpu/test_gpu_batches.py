"""Batches of short sequences are copied in joined blocks, and long keys are cut, with the right results."""

import h5py
import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import assert_close, assert_lse_close, exact, qkv

import cqsa_arrays as cqsa
from cqsa_arrays.calls import whole_call
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.planner import launches

cupy = pytest.importorskip("cupy")
from cqsa_arrays.engine.cuda.arena import allocate_pinned  # noqa: E402 - it imports CuPy

pytestmark = pytest.mark.usefixtures("gpu", "folder")


def pinned(array):
    copy = allocate_pinned(array.nbytes).view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy


def with_gaps(array):
    """Return a copy in which no two axes can be joined."""
    copy = np.zeros([length + 1 for length in array.shape], array.dtype)[:-1, :-1, :-1, :-1]
    copy[...] = array
    return copy


def in_file(array):
    with h5py.File("in.h5", "a") as file:
        return f"in.h5:{file.create_dataset(str(len(file)), data=array).name}"


PLACES = {"host": np.ascontiguousarray, "gaps": with_gaps, "pinned": pinned, "file": in_file}


@pytest.mark.mock_ci(cases="(host|pinned)-bhnd-2|file-bnhd-2|gaps-bnhd-1")
@pytest.mark.parametrize("chunks", [1, 2])
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
@pytest.mark.parametrize("place", PLACES)
def test_entries_and_heads_are_copied_together(place, layout, chunks):
    arrays = qkv(6, 3, 150, 8, dtype="f2")
    out, lse = exact(*arrays, offset=0)
    stored = (lambda array: array.swapaxes(1, 2)) if layout == "bnhd" else (lambda array: array)
    given = [PLACES[place](stored(array)) for array in arrays]
    keywords = {"causal": True, "layout": layout, "device": "cuda:0", "options": cqsa.Options(chunks=chunks)}
    assert cqsa.plan(*given, **keywords).chosen.batches > 1

    assert_close(cqsa.attention(*given, **keywords), stored(out))
    mock_cuda.calls.clear()
    assert_close(cqsa.attention(*given, **keywords, out="out.h5")[...], stored(out))
    statistics = cqsa.statistics(*given, **keywords)
    assert_lse_close(statistics.lse(), lse)
    assert_close(statistics.output().astype("f2"), out)
    if place != "gaps":
        assert sum(count for name, count in mock_cuda.calls.items() if "Memcpy" in name) <= 16 * chunks


@pytest.mark.mock_ci(cases="attention-.*")
@pytest.mark.parametrize("queries", [3, 300])
@pytest.mark.parametrize("name", ["attention", "attention_backward", "column_sums", "top_k"])
def test_keys_that_are_cut_for_short_launches(monkeypatch, name, queries):
    monkeypatch.setattr(launches, "_keys_of_wave", lambda *_, is_full: 1536 if queries == 3 else 128)
    monkeypatch.setattr(call_cache, "_CALLS", {})
    monkeypatch.setattr(whole_call, "_SHORT_CALLS", {})
    for cached in (launches.with_short_launches, whole_call._step):
        monkeypatch.setattr(f"{cached.__module__}.{cached.__name__}", cached.__wrapped__)
    monkeypatch.setattr("cqsa_arrays.calls.plans.with_short_launches", launches.with_short_launches)
    monkeypatch.setattr(whole_call, "with_short_launches", launches.with_short_launches)
    q, k, v = map(cupy.asarray, qkv(1, 2, queries, 16, keys=4000 if queries == 3 else 400, dtype="f2"))
    arguments = {"attention": (q, k, v), "attention_backward": (q, k, v, q), "column_sums": (q, k), "top_k": (q, k, 5)}
    operation = getattr(cqsa, name)
    assert operation.plan(*arguments[name])[0].chosen.key_parts > 1
    results = operation(*arguments[name])
    assert cqsa.verify(results, operation, *arguments[name]).passed
