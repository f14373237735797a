"""Stopped GPU jobs of a release continue within their budgets, also if another kernel computes them."""

import json
import logging
import tarfile
from itertools import product
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.cases import paged_jobs, token_vector_jobs
from support.cases.dense import dense
from support.random_calls.launches import record_launches
from support.release_marks import marks_of

import cqsa_arrays as cqsa
from cqsa_arrays.calls.resumable.control import results_in

pytestmark = pytest.mark.mock_ci(90)
STORED = Path(__file__).parents[1] / "releases" / "stored"


@pytest.fixture
def unpack(gpu, folder, monkeypatch):
    """Return a function that makes a copy of a stored job's folder the working directory."""
    if gpu.capability != (9, 0):
        pytest.skip("the jobs were begun with compute capability 9.0")

    def unpack_job(archive_name, name):
        with tarfile.open(STORED / f"{archive_name}.tar.xz") as archive:
            archive.extractall(folder, filter="data")
        monkeypatch.chdir(folder / name)

    return unpack_job


def other_warnings(caplog):
    """Return the warnings apart from that of modified inputs, which have other times once they are unpacked."""
    return [message for message in caplog.messages if "the modification time has changed" not in message]


@pytest.mark.parametrize(
    ("kind", "name", "budget", "source"),
    [
        ("jobs", "long-keys", 1_473_536, "forward.cu"),
        ("jobs", "long-values", 2_272_256, "forward.cu"),
        ("jobs", "distances", 1_205_248, "forward.cu"),
        ("masks", "blocks", 299_008, "split.cu"),
        ("masks", "labels", 221_184, "split.cu"),
    ],
)
def test_resume_and_verify(unpack, monkeypatch, caplog, kind, name, budget, source):
    unpack(f"07f6aac-gpu-{kind}", name)
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    launched = record_launches(monkeypatch)
    caplog.set_level(logging.WARNING)

    cqsa.resume("out.h5")

    assert {variant.source for variant in launched} - {"merge.cu"} == {source}
    (warning,) = other_warnings(caplog)  # a plan above its budget would be another
    assert "begun with cqsa_arrays 0.5.0" in warning
    with h5py.File("out.h5") as file:
        plan = json.loads(file.attrs["plan"])
    assert plan["memory_bytes"] == budget
    assert cqsa.verify("out.h5", rows=64).passed


GRID_JOBS = ["volume", "small-budget", "small-budget-cqs", "packed", "no-centre", "top_k", "rows"]
VERSIONS = {"d7eaeb2": "0.7.0", "389a88d": "0.8.0", "299b0d4": "0.9.0", "ccb3ea6": "0.10.0", "ebf2623": "0.10.1"}
EVERY_GRID_JOB = [
    *product(VERSIONS, GRID_JOBS),
    *product(["389a88d", "299b0d4", "ccb3ea6", "ebf2623"], ["fill", "five-axes", "sliding"]),
]


@pytest.mark.parametrize(
    ("release", "name"),
    [pytest.param(release, name, marks=marks_of(release)) for release, name in EVERY_GRID_JOB],
)
def test_a_job_on_a_grid_resumes_within_its_budget(unpack, caplog, release, name):
    unpack(f"{release}-gpu-grids", name)
    assert cqsa.verify("finished.h5", rows=64).passed
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    caplog.set_level(logging.WARNING)

    cqsa.resume("out.h5")

    (warning,) = other_warnings(caplog)  # a plan above its budget would be another
    assert f"begun with cqsa_arrays {VERSIONS[release]}" in warning
    with h5py.File("out.h5") as file:
        assert json.loads(file.attrs["plan"])["device"] == "cuda:0"
    np.testing.assert_allclose(results_in("out.h5"), results_in("finished.h5"), rtol=1e-5, atol=1e-5)
    assert cqsa.verify("out.h5", rows=64).passed


@pytest.mark.parametrize("release", ["299b0d4", "ccb3ea6", "ebf2623"])
def test_a_job_that_has_moved_from_the_cpu_continues_on_the_gpu(unpack, monkeypatch, release):
    unpack(f"{release}-moved", "moved")
    launched = record_launches(monkeypatch)
    cqsa.resume("out.h5", device="cuda")
    assert launched
    assert cqsa.verify("out.h5", rows=64).passed


# The smallest budgets of 0.10.5, for the GPU and for the host.
by_paged_job = pytest.mark.parametrize(
    ("name", "memory", "host_memory"), [("few-queries", 15_872, 59_507_712), ("window", 38_912, 55_135_232)]
)


def exact_output_of_paged_job(name):
    inputs, mask = paged_jobs.JOBS[name]
    q, k, v = map(np.load, inputs)
    if mask is None:
        return dense(q, k, v)
    rows = []
    for query in range(len(q)):
        near = slice(max(0, query - paged_jobs.WINDOW), query + paged_jobs.WINDOW + 1)
        rows.append(dense(q[query : query + 1], k[near], v[near]))
    return np.concatenate(rows)


@by_paged_job
def test_a_paged_job_resumes_within_its_smallest_budgets(unpack, caplog, name, memory, host_memory):
    unpack("739947ea-gpu-paging", name)
    paged_jobs.write_inputs(name)
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    caplog.set_level(logging.WARNING)

    out = cqsa.resume("out.h5")

    (warning,) = other_warnings(caplog)  # a plan above its budget would be another
    assert "begun with cqsa_arrays 0.10.5" in warning
    with h5py.File("out.h5") as file:
        plan = json.loads(file.attrs["plan"])
    assert plan["device"] == "cuda:0"
    assert plan["memory_bytes"] <= plan["budget"]["memory_bytes"] == memory
    assert plan["budget"]["host_bytes"] == host_memory
    exact = exact_output_of_paged_job(name)
    np.testing.assert_allclose(out[...], exact, rtol=0, atol=2e-3 * np.abs(exact).max())
    assert cqsa.verify("out.h5", rows=64).passed


@by_paged_job
def test_the_smallest_budgets_of_a_paged_job_are_enough_for_a_new_one(gpu, folder, name, memory, host_memory):
    if gpu.capability != (9, 0):
        pytest.skip("the budgets are those of compute capability 9.0")
    paged_jobs.write_inputs(name)
    plan = paged_jobs.call(cqsa.plan, name, memory, host_memory)
    assert plan.memory_bytes <= memory
    assert plan.chosen.host_bytes <= host_memory


def test_a_job_whose_keys_are_divided_goes_on_dividing_them(unpack, monkeypatch, caplog):
    unpack("ad568036-gpu-divided-keys", "few-queries")
    paged_jobs.write_inputs("few-queries")
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    launched = record_launches(monkeypatch)
    caplog.set_level(logging.WARNING)

    out = cqsa.resume("out.h5")

    assert "merge.cu" in {variant.source for variant in launched}
    (warning,) = other_warnings(caplog)  # a plan above its budget would be another
    assert "begun with cqsa_arrays 0.10.6" in warning
    np.testing.assert_allclose(results_in("out.h5"), results_in("finished.h5"), rtol=1e-5, atol=1e-5)
    exact = exact_output_of_paged_job("few-queries")
    np.testing.assert_allclose(out[...], exact, rtol=0, atol=2e-3 * np.abs(exact).max())


def test_a_job_with_a_long_bias_of_the_keys_resumes_within_its_budgets(unpack, caplog):
    unpack("90071422-gpu-token-vectors", "window-bias")
    token_vector_jobs.write_inputs("window-bias")
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    caplog.set_level(logging.WARNING)

    out = cqsa.resume("out.h5")

    (warning,) = other_warnings(caplog)  # a plan above its budget would be another
    assert "begun with cqsa_arrays 0.10.7" in warning
    with h5py.File("out.h5") as file, h5py.File("finished.h5") as finished:
        plan = json.loads(file.attrs["plan"])
        released_budget = json.loads(finished.attrs["plan"])["budget"]
    assert plan["device"] == "cuda:0"
    assert plan["memory_bytes"] <= released_budget["memory_bytes"]
    np.testing.assert_allclose(out[...], token_vector_jobs.exact_output("window-bias"), rtol=0, atol=2e-5)
    assert cqsa.verify("out.h5", rows=4).passed
