"""Inputs that stream to the GPU: few queries, few keys and windows, with arrays that serve as several inputs."""

import json
import os
from collections import Counter

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import normal
from support.random_calls.launches import record_launches
from test_gpu_durable import StopAt, data, run

import cqsa_arrays as cqsa
from cqsa_arrays.durable import Stop
from cqsa_arrays.planner import buffers, paging, spare

pytest.importorskip("cupy")
from cqsa_arrays.engine.cuda.pages import DevicePages

pytestmark = pytest.mark.usefixtures("gpu", "no_race", "no_thread_is_left")
OPERATIONS = {
    "attention": lambda q, k: (q, k, k),
    "log_sum_exp": lambda q, k: (q, k),
    "top_k": lambda q, k: (q, k, 3),
    "column_sums": lambda q, k: (q, k),
    "attention_backward": lambda q, k: (q, k, k, q),
}


@pytest.fixture
def uploads(monkeypatch):
    """Counts how many vectors are copied into slots."""
    counts = Counter()
    fill = DevicePages._fill

    def counted(pages, slot, place):
        counts["vectors"] += np.prod([len(axis) for axis in place])
        fill(pages, slot, place)

    monkeypatch.setattr(DevicePages, "_fill", counted)
    return counts


def in_file(array):
    with h5py.File("x.h5", "w") as file:
        file["x"] = array
    return "x.h5:/x"


def results(operation, q, k, **arguments):
    result = getattr(cqsa, operation)(*OPERATIONS[operation](q, k), **arguments)
    return [np.asarray(array) for array in (result if isinstance(result, tuple) else (result,))]


def assert_agree(on_gpu, on_cpu):
    for ours, theirs in zip(on_gpu, on_cpu, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-5 * np.abs(theirs).max() * (ours.dtype.kind == "f"))


@pytest.mark.mock_ci(cases="attention-file|top_k-numpy")
@pytest.mark.parametrize("place", ["numpy", "file"])
@pytest.mark.parametrize("operation", ["attention", "log_sum_exp", "top_k"])
def test_a_window_uploads_its_only_array_once(folder, monkeypatch, uploads, operation, place):
    # One pass over tiles as short as these takes longer. From 2 on, two passes would count as reading as little.
    monkeypatch.setattr(paging, "TOLERANCE", 1.9)
    monkeypatch.setattr("cqsa_arrays.calls.plans.choose_on", paging.choose_on.__wrapped__)
    x = normal(1, 2, 6000, 8)
    source = in_file(x) if place == "file" else x
    mask = cqsa.window(20, 20)
    on_gpu = results(operation, source, source, mask=mask, device="cuda", memory="200KiB")
    assert uploads["vectors"] == pytest.approx(2 * 6000, rel=0.05)  # a short last block is filled up
    assert_agree(on_gpu, results(operation, x, x, mask=mask, device="cpu"))


@pytest.mark.mock_ci
def test_a_dense_job_uploads_one_array_less_than_half_as_often_as_three(uploads):
    x = normal(1, 1, 900, 8)
    arguments = {"device": "cuda", "options": cqsa.Options(chunks=7)}
    shared = cqsa.attention(x, x, x, **arguments)
    shared_vectors = uploads.pop("vectors")
    assert np.array_equal(shared, cqsa.attention(x, x.copy(), x.copy(), **arguments))
    assert shared_vectors < uploads["vectors"] / 2


@pytest.mark.mock_ci
def test_a_job_with_divided_keys_keeps_its_bits_under_other_budgets_and_threads(folder, monkeypatch):
    q = normal(1, 1, 5, 8, seed=1)
    keys = in_file(normal(1, 1, 40_000, 8))
    launched = record_launches(monkeypatch)

    def job(memory, threads):
        options = cqsa.Options(checkpoint=0, threads=threads)
        arguments = {"device": "cuda", "memory": memory, "out": "out.h5", "options": options}
        return {"q": q, "k": keys, "v": keys, **arguments}

    run(job("512KiB", 1), Stop())
    assert "merge.cu" in {variant.source for variant in launched}
    unbroken = data()
    with h5py.File("out.h5") as file:
        assert_agree([file["out"][...]], [cqsa.attention(q, keys, keys, device="cpu")])
    os.remove("out.h5")
    for memory, threads in ("512KiB", 1), ("3MiB", 16):
        with pytest.raises(cqsa.JobStopped):
            run(job(memory, threads), StopAt(2))
    assert cqsa.status("out.h5").done_pairs > 0
    run(job("1GiB", 2), Stop())
    assert data() == unbroken


@pytest.mark.mock_ci
@pytest.mark.parametrize("place", ["numpy", "file"])
def test_large_staging_buffers_change_no_bit(folder, monkeypatch, place):
    x = normal(1, 1, 3000, 8)
    source = in_file(x) if place == "file" else x
    arguments = {"mask": cqsa.window(9, 0), "device": "cuda", "memory": "1GiB"}
    usual = cqsa.attention(source, source, source, out="usual.h5", **arguments)
    monkeypatch.setattr(spare, "LARGE_JOB_BYTES", 0)
    monkeypatch.setattr(spare, "MIN_LARGE_PIECES", 0)
    large = cqsa.attention(source, source, source, out="large.h5", **arguments)
    with h5py.File("large.h5") as file:
        host_terms = json.loads(file.attrs["plan"])["chosen"]["host_terms"]
    assert host_terms[0]["size_bytes"] == buffers.STAGING_BUFFERS * buffers.LARGE_STAGING_BYTES
    assert np.array_equal(large[...], usual[...])


@pytest.mark.mock_ci(cases="^[0-4]$")
@pytest.mark.parametrize("seed", range(30))
def test_drawn_calls_agree_with_the_cpu(folder, seed):
    rng = np.random.default_rng(seed)
    operation = list(OPERATIONS)[seed % len(OPERATIONS)]
    regime = ["few queries", "window", "few keys"][seed % 3]
    heads = int(rng.choice([1, 2, 3]))
    dtype = rng.choice(["f4", "f8"])
    tokens = int(rng.integers(3000, 9000)) * (3 if regime == "few queries" else 1) // heads
    x = normal(1, heads, tokens, int(rng.choice([3, 8, 20])), dtype=dtype, seed=seed)
    few = normal(1, heads, int(rng.integers(3, 30)), x.shape[3], dtype=dtype, seed=seed + 100)
    mask = cqsa.window(int(rng.integers(3, 100)), int(rng.integers(50))) if regime == "window" else None
    source = in_file(x) if rng.integers(2) else x

    def inputs(many):
        return (few if regime == "few queries" else many), (few if regime == "few keys" else many)

    memory = max(200 << 10, int(x.nbytes * rng.uniform(0.5, 2)))
    on_gpu = results(operation, *inputs(source), mask=mask, device="cuda", memory=memory)
    assert_agree(on_gpu, results(operation, *inputs(x), mask=mask, device="cpu"))
