"""Biases by distance against the formula in float64: on both devices, in any plan, in jobs that stop and go on."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import h5py
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.dense import dense, distances
from support.cases.grouped_heads import close, least, qkv
from support.effort import examples
from support.engine_fixtures import own_threads, two_processors  # noqa: F401
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.scoring.scores.bias import DistanceBias
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

by_device = pytest.mark.parametrize("device", ["cpu", "cuda"])


@pytest.fixture(autouse=True)
def gpu():
    with simulated_gpu(1) as simulator:
        yield simulator


def alibi(heads: int, offset: int, seed: int):
    slopes = np.random.default_rng(seed).random(heads)
    return cqsa.alibi(slopes, offset), lambda distance: -slopes[:, None, None] * np.abs(distance - offset)


def relative(heads: int, offset: int, seed: int):
    rng = np.random.default_rng(seed)
    reach = int(rng.integers(0, 400))
    table = rng.standard_normal((heads, 2 * reach + 1))
    return (
        cqsa.relative_bias(table, offset),
        lambda distance: table[:, reach + np.clip(distance - offset, -reach, reach)],
    )


def exact(q: np.ndarray, k: np.ndarray, v: np.ndarray, added, offset: int | None = None) -> np.ndarray:
    return dense(q, k, v, offset is None or distances(q, k) <= offset, added(distances(q, k)))


@pytest.mark.slow
@by_device
@given(
    make=st.sampled_from([alibi, relative]),
    heads=st.tuples(st.integers(1, 3), st.integers(1, 3)),
    own=st.booleans(),
    batch=st.integers(1, 2),
    offset=st.integers(-300, 300),
    tokens=st.tuples(st.integers(1, 700), st.integers(1, 700)),
    options=st.builds(Options, cover=st.sampled_from(["cqs", "rectangular"]), lanes=st.integers(1, 3)),
    room=st.sampled_from([1.0, 1.5, 10.0]),
    seed=st.integers(0, 99),
)
@examples(100)
def test_any_problem(device, make, heads, own, batch, offset, tokens, options, room, seed) -> None:
    query_heads, key_heads = heads[0] * heads[1], heads[0]
    arrays = qkv(query_heads, key_heads, batch=batch, queries=tokens[0], keys=tokens[1], dtype="f8")
    bias, added = make(query_heads if own else 1, offset, seed)
    call = {"causal": True, "bias": bias, "device": device, "options": options}
    out = cqsa.attention(*arrays, memory=int(room * least(*arrays, **call)), **call)
    close(out, exact(*arrays, added, 0))


@by_device
def test_statistics_of_parts_of_the_keys(device) -> None:
    """The keys of a part are counted from 0: the offset says where it begins."""
    q, k, v = arrays = qkv(4, 2)
    slopes = np.array([1.0, 0.5, 0.1, 0.01])
    parts = [
        cqsa.statistics(q, k[:, :, first:last], v[:, :, first:last], bias=cqsa.alibi(slopes, -first), device=device)
        for first, last in ((0, 300), (300, 641))
    ]
    close(cqsa.merge(*parts).output(), exact(*arrays, lambda distance: -slopes[:, None, None] * np.abs(distance)))


@pytest.mark.slow
@by_device
def test_a_stopped_job_goes_on_and_is_verified(device, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    arrays = qkv(4, 2, queries=400, keys=400)
    with h5py.File("qkv.h5", "w") as file:
        file.update(dict(zip("qkv", arrays, strict=True)))
    bias, added = relative(4, -5, 0)
    options = Options(cover="cqs", durable=True, lanes=2, max_time=1e-6)
    call = {"causal": True, "bias": bias, "device": device, "out": "out.h5", "options": options}
    inputs = [f"qkv.h5:/{name}" for name in "qkv"]
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*inputs, memory=least(*inputs, **call), **call)
    while not os.path.exists("out.h5"):
        looked = verify_partial("out.h5", rows=8)
        assert looked.passed, looked
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-6)
    close(cqsa.open("out.h5").out, exact(*arrays, added, 0))
    assert cqsa.verify("out.h5").passed
    assert compare_with_device("out.h5", "cpu", rows=64).passed
    with h5py.File("out.h5", "r+") as file:
        file["out"][:, :, -20:] = exact(*arrays, lambda distance: 0.0 * distance, 0)[:, :, -20:]  # without the bias
    assert not cqsa.verify("out.h5").passed


@pytest.mark.parametrize("make", [alibi, relative])
def test_shifted_transposed_and_stored(make) -> None:
    bias, added = make(3, 17, 5)
    distances = np.arange(-600, 600)
    expected = added(distances[None])[:, 0]
    assert np.allclose(bias.at(distances), expected, atol=1e-12)
    assert np.allclose(bias.shifted(100).at(distances + 100), expected, atol=1e-12)
    assert np.allclose(bias.transposed().at(-distances), expected, atol=1e-12)
    stored = DistanceBias.from_dict(bias.to_dict())
    assert stored == bias
    assert hash(stored) == hash(bias)
    assert stored != bias.shifted(1)
