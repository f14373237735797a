"""Biases from arrays, and boolean masks, against the formula in float64: in any plan, from files, in jobs that stop."""

from __future__ import annotations

import os
from contextlib import nullcontext, suppress
from pathlib import Path

import h5py
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.dense import dense, distances
from support.cases.grouped_heads import close, least, qkv
from support.cases.simulated_calls import PLACES
from support.effort import examples
from support.engine_fixtures import own_threads, two_processors  # noqa: F401
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device


def exact(q: np.ndarray, k: np.ndarray, v: np.ndarray, added: np.ndarray, *, causal: bool = False) -> np.ndarray:
    return dense(q, k, v, not causal or distances(q, k) <= 0, added)


@st.composite
def problems(draw):
    """Arrays q, k, v in float64, and a shape that broadcasts to their pairs."""
    key_heads, group, batch = draw(st.integers(1, 3)), draw(st.integers(1, 3)), draw(st.integers(1, 2))
    queries, keys = draw(st.integers(1, 700)), draw(st.integers(1, 700))
    arrays = qkv(key_heads * group, key_heads, batch=batch, queries=queries, keys=keys, dtype="f8")
    whole = (batch, key_heads * group, queries, keys)
    shape = [*(draw(st.sampled_from([1, length])) for length in whole[:3]), keys]
    return arrays, shape


@pytest.mark.slow
@given(
    problem=problems(),
    stored=st.sampled_from(["f8", "f4", "f2", "bool"]),
    options=st.builds(Options, cover=st.sampled_from(["cqs", "rectangular"]), lanes=st.integers(1, 3)),
    causal=st.booleans(),
    room=st.sampled_from([1.0, 1.5, 10.0]),
    place=st.sampled_from(["cpu", "cpu", *PLACES]),
    seed=st.integers(0, 99),
)
@examples(150)
def test_any_problem(problem, stored, options, causal, room, place, seed) -> None:
    arrays, shape = problem
    rng = np.random.default_rng(seed)
    given = rng.standard_normal(shape).astype(stored) if stored != "bool" else rng.random(shape) < 0.3
    added = np.where(given, 0, -np.inf) if stored == "bool" else given.astype("f8")
    with nullcontext() if place == "cpu" else simulated_gpu(seed):
        array = given if place == "cpu" else PLACES[place](given)
        call = {"options": options, "device": "cpu" if place == "cpu" else "cuda", "causal": causal}
        call["mask" if stored == "bool" else "bias"] = array
        out = cqsa.attention(*arrays, memory=int(room * least(*arrays, **call)), **call)
    close(out, exact(*arrays, added, causal=causal))


def test_fewer_axes_count_for_all() -> None:
    q, k, v = arrays = qkv(2, 2, batch=2, queries=30, keys=40, dtype="f4")
    of_keys = np.log(np.random.default_rng(0).random(40)).astype("f4")
    expected = cqsa.attention(*arrays, bias=np.broadcast_to(of_keys, (2, 2, 30, 40)), device="cpu")
    for shape in ((40,), (1, 40), (1, 1, 40), (1, 1, 1, 40)):
        assert np.array_equal(cqsa.attention(*arrays, bias=of_keys.reshape(shape), device="cpu"), expected)
    close(expected, exact(q, k, v, of_keys.astype("f8")))


@pytest.mark.slow
@pytest.mark.parametrize("argument", ["bias", "mask"])
def test_a_stopped_job_goes_on_and_is_verified(argument, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    arrays = qkv(4, 2, queries=400, keys=400)
    bias = np.random.default_rng(1).standard_normal((4, 400, 400)).astype("f4")
    more, added = {}, bias
    if argument == "mask":  # beside it, there may be a bias by distance
        distance = np.abs(np.subtract.outer(np.arange(400), np.arange(400)))
        more, added, bias = {"bias": cqsa.alibi(0.25)}, np.where(bias > 0, -0.25 * distance, -np.inf), bias > 0
    with h5py.File("qkv.h5", "w") as file:
        file.update(dict(zip("qkv", arrays, strict=True)))
        file.create_dataset("bias", data=bias, chunks=(1, 64, 100))
    options = Options(cover="cqs", durable=True, lanes=2, max_time=1e-6)
    call = {"causal": True, argument: "qkv.h5:/bias", "device": "cpu", "out": "out.h5", "options": options} | more
    inputs = [f"qkv.h5:/{name}" for name in "qkv"]
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*inputs, memory=least(*inputs, **call), **call)
    while not os.path.exists("out.h5"):
        looked = verify_partial("out.h5", rows=8)
        assert looked.passed, looked
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-6)
    close(cqsa.open("out.h5").out, exact(*arrays, added, causal=True))
    assert cqsa.verify("out.h5").passed
    assert compare_with_device("out.h5", "cpu", rows=64).passed
    os.rename("qkv.h5", "moved.h5")
    places = {name: f"moved.h5:/{name}" for name in ("q", "k", "v", "bias")}
    assert cqsa.verify("out.h5", **places).passed
    with h5py.File("moved.h5", "r+") as file:
        file["bias"][:, -16:] = 0
    with pytest.raises(cqsa.StorageError, match=rf"{argument}1?: moved\.h5:/bias is not the input"):
        cqsa.verify("out.h5", **places)


def test_the_plan_counts_its_memory(tmp_path: Path) -> None:
    """One query chunk of a bias that must be converted is in memory; an array that can be used in place takes none."""
    x = np.zeros((1, 4096, 16), "f4")
    converted, in_place = (
        cqsa.plan(x, x, x, bias=np.zeros((4096, 4096), dtype), device="cpu") for dtype in ("f2", "f4")
    )
    chunk = converted.chosen.residency.query_chunk
    assert converted.memory_bytes - in_place.memory_bytes == chunk * 4096 * 4
    small = cqsa.plan(x, x, x, bias=np.zeros((4096, 4096), "f2"), device="cpu", memory="24MiB")
    assert small.memory_bytes <= 24 << 20
    assert "bias of the query chunk" in str(small)


@pytest.fixture
def files(tmp_path: Path, monkeypatch) -> list[str]:
    monkeypatch.chdir(tmp_path)
    arrays = qkv(2, 2, queries=400, keys=400, dtype="f4")
    with h5py.File("in.h5", "w") as file:
        file.update(dict(zip("qkv", arrays, strict=True)))
        file["pairs"] = np.random.default_rng(0).standard_normal((400, 400)).astype("f4")
        file["keys"] = np.random.default_rng(1).standard_normal(400).astype("f4")
    return [f"in.h5:/{name}" for name in "qkv"]


BIASES = [None, "in.h5:/pairs", "in.h5:/keys", cqsa.alibi(1.0), cqsa.relative_bias(np.arange(999.0))]


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [True, False])
@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0), (1, 2), (0, 3), (3, 0), (3, 4), (4, 1)])
def test_a_job_with_another_bias_is_another_job(files, first, second, stopped) -> None:
    """An unfinished one is not continued, a finished one is not taken for the result."""
    call = {"out": "out.h5", "device": "cpu"}
    begun = Options(durable=True, max_time=1e-9 if stopped else None, cover="cqs", chunks=7, checkpoint=0)
    with suppress(cqsa.JobStopped):
        cqsa.attention(*files, bias=BIASES[first], options=begun, **call)
    assert os.path.exists("out.h5") is not stopped
    again = Options(durable=True, cover="cqs", chunks=7)
    with pytest.raises((cqsa.ArgumentError, cqsa.StorageError)) as caught:
        cqsa.attention(*files, bias=BIASES[second], options=again, **call)
    assert "bias: the unfinished job of out.h5 has another one" in str(caught.value) or not stopped
    assert len(str(caught.value)) < 600
    expected = cqsa.attention(*files, bias=BIASES[first], device="cpu")
    close(cqsa.attention(*files, bias=BIASES[first], options=again, **call)[...], expected)


def test_rows_longer_than_a_piece_of_staging(files) -> None:
    """The row of a bias has as many elements as there are keys.

    It hides most keys: the rounding of a sum over all of them would depend on the threads and the kernels of BLAS.
    """
    rng, keys = np.random.default_rng(0), 600_000
    q, k, v = (rng.standard_normal((1, 1, n, 1)) for n in (3, keys, keys))
    for bias in (rng.standard_normal((3, keys)), rng.standard_normal(keys)):
        bias[rng.random(bias.shape) > 1e-4] = -np.inf
        with simulated_gpu(1), h5py.File("long.h5", "w") as file:
            file["bias"] = bias
            out = cqsa.attention(q, k, v, bias=file["bias"], device="cuda")
        close(out, exact(q, k, v, bias))


def test_a_gpu_computes_every_score_by_default(files) -> None:
    with simulated_gpu(1):
        arrays, x = cqsa.open("in.h5"), np.ones((100, 40))
        for more in ({"bias": np.ones(400, "f4")}, {"score": cqsa.gaussian(1)}, {"softcap": 1.0}):
            assert cqsa.plan(arrays.q, arrays.k, arrays.v, **more).device == "cuda:0"
        assert "forward.cu, plain arithmetic" in str(cqsa.plan(x, x, x, score=cqsa.gaussian(1), device="cuda"))
        assert "plain arithmetic" in str(cqsa.plan(*[x.astype("f4")] * 3, score=cqsa.gaussian(1), device="cuda"))


def test_shapes_of_one_axis_and_of_length_one(files) -> None:
    with h5py.File("in.h5") as file:
        q, k, v, pairs, keys = (file[name][...] for name in ("q", "k", "v", "pairs", "keys"))
    expected = cqsa.attention(q, k, v, bias=keys)
    assert np.array_equal(cqsa.attention(*files, bias="in.h5:/keys"), expected)
    with h5py.File("in.h5") as file:
        assert np.array_equal(cqsa.attention(*files, bias=file["keys"]), expected)
        assert np.array_equal(cqsa.attention(*files, bias=file["pairs"]), cqsa.attention(q, k, v, bias=pairs))
    padding = np.arange(400)[None, :, None] < 300  # rows of queries
    assert np.array_equal(cqsa.attention(q, k, v, mask=padding), cqsa.attention(q, k, v, mask=padding.repeat(400, 2)))
