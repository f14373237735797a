"""Several query heads use one key head: exact on both devices, in any layout and plan, and no key is read twice."""

from __future__ import annotations

from pathlib import Path

import h5py
import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.dense import dense, distances
from support.cases.grouped_heads import close, least, qkv
from support.effort import examples
from support.requests import attention_request
from support.simulated_gpu import simulated_cuda
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.run import compute
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import Layout, describe_argument
from cqsa_arrays.storage.sources.converted import RepeatedHeads
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

by_cover = pytest.mark.parametrize("cover", ["cqs", "rectangular"])
by_device = pytest.mark.parametrize("device", ["cpu", "cuda"])


@pytest.fixture(autouse=True)
def gpu():
    with simulated_gpu(1) as simulator:
        yield simulator


def exact(q: np.ndarray, k: np.ndarray, v: np.ndarray, offset: int | None = None) -> np.ndarray:
    return dense(q, k, v, offset is None or distances(q, k) <= offset)


# ---- values


@by_device
# One and several key heads, outside and inside the tokens; and heads that share nothing.
@pytest.mark.parametrize(
    ("layout", "heads"),
    [("bhnd", (6, 2)), ("bnhd", (6, 2)), ("bnhd", (6, 1)), ("hnd", (6, 1)), ("nhd", (6, 2)), ("nhd", (4, 4))],
    ids=str,
)
def test_layouts(device, layout, heads) -> None:
    arrays = qkv(*heads, batch=2 if "b" in layout else 1, queries=200, keys=260)
    physical = [np.ascontiguousarray(Layout(layout).physical(array)) for array in arrays]
    out = cqsa.attention(*physical, causal=True, layout=layout, device=device)
    close(out, Layout(layout).physical(exact(*arrays, 0)))


@by_device
@pytest.mark.parametrize("dtype", ["f2", ml_dtypes.bfloat16, "f4", "f8"], ids=lambda dtype: np.dtype(dtype).name)
def test_element_types(device, dtype) -> None:
    arrays = qkv(8, 2, queries=150, keys=200, dtype=dtype)
    close(cqsa.attention(*arrays, device=device), exact(*arrays))


@by_device
# Every pair of values of two axes.
@pytest.mark.parametrize(
    ("cover", "offset", "room"),
    [("cqs", None, 1.0), ("cqs", 100, 50), ("rectangular", 100, 1.0), ("rectangular", None, 50)],
)
def test_one_key_head_at_a_time_or_all(gpu, device, cover, offset, room) -> None:
    """What a GPU takes is what its plan says."""
    arrays = qkv(6, 3)
    mask = None if offset is None else cqsa.causal(offset)
    call = {"device": device, "mask": mask, "options": Options(cover=cover)}
    call["memory"] = int(room * least(*arrays, **call))
    plan = cqsa.plan(*arrays, **call)
    assert len(plan.groups) == (3 if room == 1 else 1)
    close(cqsa.attention(*arrays, **call), exact(*arrays, offset))
    assert gpu.peak_bytes == (plan.memory_bytes if device == "cuda" else 0)


@pytest.mark.slow
@by_device
@given(
    heads=st.tuples(st.integers(1, 4), st.integers(1, 5)),
    batch=st.integers(1, 2),
    tokens=st.tuples(st.integers(1, 700), st.integers(1, 700)),
    layout=st.sampled_from(["bhnd", "bnhd"]),
    cover=st.sampled_from(["cqs", "rectangular"]),
    lanes=st.integers(1, 3),
    room=st.sampled_from([1.0, 1.5, 10.0]),
)
@examples(40)
def test_any_numbers_of_heads(device, heads, batch, tokens, layout, cover, lanes, room) -> None:
    key_heads, heads_per_key = heads
    arrays = qkv(key_heads * heads_per_key, key_heads, batch=batch, queries=tokens[0], keys=tokens[1])
    physical = [np.ascontiguousarray(Layout(layout).physical(array)) for array in arrays]
    call = {"causal": True, "layout": layout, "device": device, "options": Options(cover=cover, lanes=lanes)}
    out = cqsa.attention(*physical, memory=int(room * least(*physical, **call)), **call)
    close(out, Layout(layout).physical(exact(*arrays, 0)))


@by_device
def test_statistics_of_parts_of_the_keys_are_merged(device) -> None:
    q, k, v = arrays = qkv(6, 2)
    parts = (cqsa.statistics(q, k[:, :, part], v[:, :, part], device=device) for part in np.s_[:300, 300:])
    close(cqsa.merge(*parts).output(), exact(*arrays))


@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
@pytest.mark.parametrize("heads", [(6, 2), (6, 1)], ids=str)
def test_arrays_on_the_device_are_used_in_place(gpu, layout, heads) -> None:
    """By one launch, in any layout."""
    arrays = qkv(*heads, batch=3, queries=200, keys=260)
    physical = [np.ascontiguousarray(Layout(layout).physical(x)).view(simulated_cuda.Array) for x in arrays]
    out = cqsa.attention(*physical, layout=layout)
    assert isinstance(out, simulated_cuda.Array)
    close(out.get(), Layout(layout).physical(exact(*arrays)))
    assert gpu.launches == 1


@pytest.mark.parametrize("heads", [Range(0, 12), Range(2, 9), Range(5, 7), Range(3, 5)], ids=str)
def test_the_views_of_repeated_heads_fill_their_block(heads) -> None:
    k = np.arange(2 * 3 * 5 * 2, dtype="f4").reshape(2, 3, 5, 2)
    block = np.zeros((2, len(heads), 5, 2))
    for part, view in RepeatedHeads(describe_argument(k, "k").tokens(None), 4).views(Range(0, 2), heads, Range(0, 5)):
        block[:, part] += view
    assert np.array_equal(block, k.repeat(4, axis=1)[:, heads.slice])


# ---- files


def written(arrays: list[np.ndarray]) -> tuple[str, str, str]:
    with h5py.File("qkv.h5", "w") as file:
        file.update(dict(zip("qkv", arrays, strict=True)))
    return "qkv.h5:/q", "qkv.h5:/k", "qkv.h5:/v"


@by_device
@by_cover
def test_keys_are_read_once_for_all_heads_that_use_them(device, cover, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    arrays = qkv(8, 1)
    q, k, v = written(arrays)
    options = Options(cover=cover)
    with prepared(attention_request(q=q, k=k, v=v, device=device, out="out.h5", options=options)) as job:
        outputs, report = compute(job)
        out = outputs["out"]
        assert report.input_read_bytes == job.plan.chosen.traffic.input_read_bytes == sum(x.nbytes for x in arrays)
    close(out, exact(*arrays))


@pytest.mark.slow
@by_device
@by_cover
def test_a_stopped_job_goes_on_and_is_verified(device, cover, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    arrays = qkv(4, 2, queries=250, keys=250)
    inputs = written(arrays)
    options = Options(cover=cover, durable=True, lanes=2, max_time=1e-6)
    call = {"causal": True, "device": device, "out": "out.h5", "options": options}
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*inputs, memory=least(*inputs, **call), **call)
    groups: set[int] = set()
    while groups != {0, 1}:  # one key head each
        with pytest.raises(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-6)
        looked = verify_partial("out.h5", rows=8)
        assert looked.passed, looked
        groups |= {place.group for place in looked.places}
    cqsa.resume("out.h5")
    close(cqsa.open("out.h5").out, exact(*arrays, 0))
    report = cqsa.verify("out.h5")
    assert report.passed, report
    assert compare_with_device("out.h5", "cpu", rows=64).passed
