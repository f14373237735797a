"""Durable jobs that skip: lanes, stops, checks, and jobs that began otherwise."""

import json
import os
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.cases.edited_inputs import make_hashing_costly
from support.cases.skipping_cases import FORMULAS, RADIUS_FORMULAS, cloud, radius_score, skipped
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.distributed.cluster import attend_on
from cqsa_arrays.distributed.copies import Copies
from cqsa_arrays.durable import status
from cqsa_arrays.skipping.search.head_search import HeadSearch
from cqsa_arrays.system.platforms import host
from cqsa_arrays.verification.partial import verify_partial

Q, K, V = "x.h5:/q", "x.h5:/k", "x.h5:/v"
RADII = 0.1 * 30 ** -np.random.default_rng(0).random((2, 2500))
SCORES = {
    "sorted, with radii": {"score": radius_score(RADIUS_FORMULAS["guarded"], *RADII), "mask": "x.h5:/valid"},
    "sorted": {"score": cqsa.gaussian(0.004)},
    "sorted, with weights": {"score": cqsa.gaussian(0.004), "bias": "x.h5:/weights", "mask": "x.h5:/valid"},
    "sorted, with padding": {"score": FORMULAS["matern"], "mask": cqsa.lengths(2000, 2200)},
    "window": {"bias": cqsa.alibi([1.0]), "causal": True},
    "window, with booleans": {"bias": cqsa.alibi([1.0]), "mask": "x.h5:/valid"},
}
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
        file["weights"] = np.where(file["v"][:, 0] < 0.1, -np.inf, 40 * file["v"][:, 0])
        file["valid"] = file["v"][:, 1] < 0.7


@pytest.fixture
def searches(monkeypatch):
    """The list gets the number of queries of each search."""
    counts = []
    runs = HeadSearch.runs

    def counted(self, max_runs):
        counts.append(self.queries.tokens)
        return runs(self, max_runs)

    monkeypatch.setattr(HeadSearch, "runs", counted)
    return counts


def begin(name="attention", method="sorted", out="out.h5", **options):
    options = Options(durable=True, lanes=3, max_time=1e-9, **options)
    with pytest.raises(cqsa.JobStopped):
        getattr(cqsa, name)(*CALLS[name], **SCORES[method], out=out, options=options)


def arrays_of(results):
    return [one[...] for one in (results if isinstance(results, tuple) else [results])]


@pytest.mark.parametrize(
    ("name", "method", "options"),
    [
        *((name, "sorted", {}) for name in CALLS), ("attention", "sorted", {"chunks": 3}),
        ("attention", "window", {"chunks": 3}), ("column_sums", "window", {}),
        ("attention", "sorted, with weights", {"chunks": 3}), ("column_sums", "sorted, with weights", {}),
        ("attention", "sorted, with padding", {}), ("attention", "window, with booleans", {}),
        *((name, "sorted, with radii", {}) for name in CALLS if name != "top_k"),
        ("attention", "sorted, with radii", {"chunks": 3}),
    ],
)  # fmt: skip
def test_a_stopped_job_is_checked_and_ends_with_the_bits_of_an_unbroken_one(verdicts, name, method, options):
    function, arguments = getattr(cqsa, name), CALLS[name]
    unbroken = function(*arguments, **SCORES[method], out="a.h5", options=Options(durable=True, lanes=3, **options))
    assert skipped(verdicts, method.partition(",")[0], {"column_sums": 2, "attention_backward": 3}.get(name, 1))
    begin(name, method, **options)
    cqsa.run_lane("out.h5")
    assert verify_partial("out.h5", rows=16).passed
    for found, expected in zip(arrays_of(cqsa.resume("out.h5")), arrays_of(unbroken), strict=True):
        np.testing.assert_array_equal(found, expected)
    assert cqsa.verify("out.h5", rows=16).passed
    assert sorted(os.listdir()) == ["a.h5", "out.h5", "x.h5"]


@pytest.mark.parametrize(
    ("method", "damage"),
    [
        *(("sorted, with weights", damage) for damage in (None, "removed", "cut", "one bit")),
        *(("sorted, with radii", damage) for damage in (None, "removed")),
    ],
)
def test_only_a_process_that_finds_no_intact_search_repeats_it(verdicts, searches, method, damage):
    options = Options(durable=True, lanes=3)
    unbroken = cqsa.attention(Q, K, V, **SCORES[method], out="a.h5", options=options)
    begin(method=method)
    [findings] = Path("out.h5.job").glob("*/findings")
    intact = findings.read_bytes()
    if damage == "removed":
        findings.unlink()
    elif damage == "cut":
        findings.write_bytes(intact[:-24])
    elif damage == "one bit":
        findings.write_bytes(bytes([intact[0] ^ 1]) + intact[1:])
    searches.clear()
    cqsa.run_lane("out.h5")
    assert findings.read_bytes() == intact
    np.testing.assert_array_equal(cqsa.resume("out.h5")[...], unbroken[...])
    assert len(searches) == (damage is not None)


def test_a_job_in_float64_continues_with_its_smaller_leaves(verdicts):
    x = np.random.default_rng(0).random((2500, 2))
    np.save("x.npy", x)
    call = partial(cqsa.log_sum_exp, score=SCORES["sorted, with radii"]["score"])
    with pytest.raises(cqsa.JobStopped):
        call("x.npy", "x.npy", out="out.h5", options=Options(durable=True, lanes=3, max_time=1e-9))
    assert skipped(verdicts, "sorted")
    np.testing.assert_allclose(cqsa.resume("out.h5")[...], call(x, x, options=Options(skip=False)), 1e-13, 1e-13)


def test_the_plan_counts_the_disk_space_of_a_sorted_job(verdicts):
    plan = cqsa.plan(Q, K, V, **SCORES["sorted"], out="out.h5", options=Options(durable=True))
    begin()
    [findings] = Path("out.h5.job").glob("*/findings")
    needed_bytes = findings.stat().st_size + plan.problem.output_bytes
    assert needed_bytes <= plan.skipping_disk_bytes < 1.5 * needed_bytes
    assert "for skipping" in str(plan)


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


def test_a_change_that_samples_miss_does_not_mix_two_orders(verdicts, monkeypatch):
    make_hashing_costly(monkeypatch)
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
    original = getattr(host, step)

    def interrupted(source, target):
        original(source, target)
        if os.path.basename(target) in ("ordered", "finished"):
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(host, step, interrupted)
        with pytest.raises(KeyboardInterrupt):
            cqsa.resume(out)
    cqsa.resume(out)
    assert cqsa.verify(out, rows=16).passed
    assert sorted(os.listdir()) == [out, "x.h5"]


@pytest.mark.parametrize("flags", [[], ["--no-skip"]])
def test_the_summary_of_a_command_says_what_was_skipped(verdicts, capsys, flags):
    outcome = run_without_trial(capsys, "log-sum-exp", "x.h5", "-o", "out.h5", "--gaussian", "0.004", *flags)
    assert (outcome.code, "skipped distant keys" in outcome.out) == (0, not flags)
    assert ("computed all pairs: skipping is turned off" in outcome.out) == bool(flags)


def test_the_summary_says_what_the_first_pass_has_found_against_skipping(verdicts, capsys):
    with h5py.File("x.h5", "r+") as file:
        file["v"][7] = np.inf
    outcome = run_without_trial(capsys, "attend", "x.h5", "-o", "out.h5", "--gaussian", "0.004")
    assert "computed all pairs: a value is infinite" in outcome.out


def test_the_command_top_k_can_leave_out_the_point_itself(verdicts, capsys):
    flags = "--k", Q, "--count", "2", "--laplacian", "1", "--exclude-self"
    assert run_without_trial(capsys, "top-k", "x.h5", "-o", "out.h5", *flags).code == 0
    assert skipped(verdicts, "sorted")
    with h5py.File("out.h5") as file:
        np.testing.assert_array_equal(file["indices"], cqsa.top_k(Q, Q, 3, score=cqsa.laplacian(1))[1][:, 1:])
    assert cqsa.verify("out.h5", rows=16).passed


@pytest.mark.parametrize("method", ["sorted", "sorted, with radii"])
@pytest.mark.parametrize(("name", "passes"), [("attention", 1), ("column_sums", 2)])
def test_a_worker_of_a_cluster_does_not_search_for_each_lane(verdicts, searches, name, passes, method):
    def one_worker(function, arguments, count, _):
        return [function(*arguments) for _ in range(count)]

    options = Options(durable=True, lanes=8, threads=1)
    request = getattr(cqsa, name).request(*CALLS[name], **SCORES[method], out="out.h5", options=options)
    attend_on(one_worker, request, Copies(), 0)
    assert len(searches) == passes
    assert cqsa.verify("out.h5", rows=16).passed
