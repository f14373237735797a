"""Durable jobs that skip: lanes, stops, checks, and jobs that began otherwise."""

import json
import os

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import cloud, skipped
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.distributed.cluster import attend_on
from cqsa_arrays.distributed.copies import Copies
from cqsa_arrays.durable import status
from cqsa_arrays.proof.partial import verify_partial
from cqsa_arrays.skipping.points import PointPass

Q, K, V = "x.h5:/q", "x.h5:/k", "x.h5:/v"
SCORES = {"sorted": {"score": cqsa.gaussian(0.004)}, "window": {"bias": cqsa.alibi([1.0]), "causal": True}}
CALLS = {
    "attention": (Q, K, V), "log_sum_exp": (Q, K), "top_k": (Q, K, 3), "column_sums": (Q, K),
    "attention_backward": (Q, K, V, V),
}  # fmt: skip


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("x.h5", "w") as file:
        for number, name in enumerate("qkv"):
            file[name] = cloud("uniform", np.random.default_rng(number), 2500, 2)


def begin(name="attention", method="sorted", out="out.h5", **options):
    options = Options(durable=True, lanes=3, max_time_s=1e-9, **options)
    with pytest.raises(cqsa.JobStopped):
        getattr(cqsa, name)(*CALLS[name], **SCORES[method], out=out, options=options)


def arrays_of(results):
    return [one[...] for one in (results if isinstance(results, tuple) else [results])]


@pytest.mark.parametrize(
    ("name", "method", "options"),
    [
        *((name, "sorted", {}) for name in CALLS), ("attention", "sorted", {"chunks": 3}),
        ("attention", "window", {"chunks": 3}), ("column_sums", "window", {}),
    ],
)  # fmt: skip
def test_a_stopped_job_is_checked_and_ends_with_the_bits_of_an_unbroken_one(verdicts, name, method, options):
    function, arguments = getattr(cqsa, name), CALLS[name]
    unbroken = function(*arguments, **SCORES[method], out="a.h5", options=Options(durable=True, lanes=3, **options))
    assert skipped(verdicts, method, {"column_sums": 2, "attention_backward": 3}.get(name, 1))
    begin(name, method, **options)
    cqsa.run_lane("out.h5")
    assert verify_partial("out.h5", rows=16).passed
    for found, expected in zip(arrays_of(cqsa.resume("out.h5")), arrays_of(unbroken), strict=True):
        np.testing.assert_array_equal(found, expected)
    assert cqsa.verify("out.h5", rows=16).passed
    assert sorted(os.listdir()) == ["a.h5", "out.h5", "x.h5"]


def test_the_status_counts_the_pairs_that_are_computed(verdicts):
    begin()
    assert status("out.h5").pairs == round(verdicts[0][1] * 2500**2) < 2500**2 / 2


@pytest.mark.parametrize("skip", [True, False])
def test_a_job_continues_as_it_began(verdicts, skip):
    begin(skip=skip)
    cqsa.attention(Q, K, V, **SCORES["sorted"], out="out.h5", options=Options(durable=True, skip=not skip))
    with h5py.File("out.h5") as file:
        assert ("skipped" in json.loads(file.attrs["plan"])) == skip
    assert cqsa.verify("out.h5", rows=16).passed


def test_later_passes_do_not_skip_if_the_call_did_not(verdicts):
    begin("column_sums", skip=False)
    cqsa.resume("out.h5")
    assert not verdicts


def test_a_change_that_samples_miss_does_not_mix_two_orders(verdicts):
    begin()
    times = os.stat("x.h5")
    with h5py.File("x.h5", "r+") as file:
        file["q"][20] = 0.5
    os.utime("x.h5", ns=(times.st_atime_ns, times.st_mtime_ns))
    with pytest.raises(cqsa.CqsaError, match=r"skipping|changed"):
        cqsa.resume("out.h5")


@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
@pytest.mark.parametrize("step", ["rename", "replace", "link"])
def test_an_interrupted_end_publishes_the_callers_order(verdicts, monkeypatch, out, step):
    begin(out=out)
    original = getattr(os, step)

    def interrupted(source, target):
        original(source, target)
        if os.path.basename(target) in ("ordered", "finished"):
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(os, step, interrupted)
        with pytest.raises(KeyboardInterrupt):
            cqsa.resume(out)
    cqsa.resume(out)
    assert cqsa.verify(out, rows=16).passed
    assert sorted(os.listdir()) == [out, "x.h5"]


@pytest.mark.parametrize("flags", [[], ["--no-skip"]])
def test_the_summary_of_a_command_says_what_was_skipped(verdicts, capsys, flags):
    outcome = run_without_trial(capsys, "log-sum-exp", "x.h5", "-o", "out.h5", "--gaussian", "0.004", *flags)
    assert (outcome.code, "skipped distant keys" in outcome.out) == (0, not flags)


@pytest.mark.parametrize(("name", "passes"), [("attention", 1), ("column_sums", 2)])
def test_a_worker_of_a_cluster_does_not_search_for_each_lane(verdicts, monkeypatch, name, passes):
    searches, live_mask = [], PointPass._live_mask
    monkeypatch.setattr(PointPass, "_live_mask", lambda *arguments: searches.append(1) or live_mask(*arguments))

    def one_worker(function, arguments, count, _):
        return [function(*arguments) for _ in range(count)]

    options = Options(durable=True, lanes=8, threads=1)
    request = getattr(cqsa, name).request(*CALLS[name], **SCORES["sorted"], out="out.h5", options=options)
    attend_on(one_worker, request, Copies(), 0)
    assert len(searches) <= 3 * passes  # to begin, to compute and to finish
    assert cqsa.verify("out.h5", rows=16).passed
