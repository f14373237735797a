"""``cqsa tune`` tries plans for real, and later calls use the fastest."""

from __future__ import annotations

import json
import tracemalloc

import h5py
import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments, calibration
from cqsa_arrays.diagnostics import tuning


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    monkeypatch.setattr(calibration, "DEFAULT_FOLDER", str(tmp_path / "cache"))
    monkeypatch.setattr(calibration, "home_folder", lambda path: [tmp_path / "cache"])
    monkeypatch.setattr(arguments, "processors", lambda: 2)  # the plans that fit depend on it
    monkeypatch.setattr(tuning, "ENOUGH_S", 0.0)
    calibration.stored.cache_clear()
    path = tmp_path / "qkv.h5"
    with h5py.File(path, "w") as file:
        for number, name in enumerate("qkv"):
            file[name] = np.random.default_rng(number).standard_normal((4, 2000, 8), "f4")
    yield str(path)
    calibration.stored.cache_clear()


def fastest_is(monkeypatch, wanted: int) -> list:
    """Pretend that plan number ``wanted`` is the fastest. Returns the list of the plans that are tried."""
    tried: list = []

    def times(job, plans):
        tried[:] = plans
        return [1.0 if number == wanted else 2.0 for number in range(len(plans))]

    monkeypatch.setattr(tuning, "seconds_of", times)
    return tried


def test_the_plans_run_and_leave_nothing(inputs, tmp_path, capsys) -> None:
    before = sorted(tmp_path.iterdir())
    report = json.loads(
        run_without_trial(capsys, "tune", inputs, "-o", f"{tmp_path}/out.h5", "--memory", "2M", "--json").out
    )
    assert len(report["tried"]) > 1
    assert all(one["seconds"] > 0 for one in report["tried"])
    assert sum(one["fastest"] for one in report["tried"]) == 1
    assert sorted(tmp_path.iterdir()) == sorted([*before, tmp_path / "cache"])


def test_later_calls_use_the_fastest(inputs, tmp_path, capsys, monkeypatch) -> None:
    tried = fastest_is(monkeypatch, 2)
    options = inputs, "-o", f"{tmp_path}/out.h5", "--causal", "--memory"
    usual = json.loads(run_without_trial(capsys, "plan", *options, "2M", "--json").out)
    said = run_without_trial(capsys, "tune", *options, "2M").out
    assert "fastest" in said
    assert "kept for problems like this one" in said
    plan = json.loads(run_without_trial(capsys, "plan", *options, "2M", "--json").out)
    assert "cqsa tune" in plan["reason"]
    chosen = tried[2]
    assert (plan["chosen"]["cover"], plan["chosen"]["query_parts"]) == (chosen.cover, chosen.query_parts)
    assert plan["chosen"] != usual["chosen"]
    others = (*options, "3M"), (*options[:3], "--memory", "2M"), (*options, "2M", "--cover", "cqs")
    for other in others:  # another budget, another mask, and a cover that is asked for
        assert "cqsa tune" not in run_without_trial(capsys, "plan", *other).out
    run_without_trial(capsys, "attend", *options, "2M", "--quiet")
    q, k, v = (cqsa.open(inputs)[name][...] for name in "qkv")
    np.testing.assert_allclose(
        cqsa.open(f"{tmp_path}/out.h5")["out"][...], cqsa.attention(q, k, v, causal=True), atol=1e-6
    )


def test_the_key_tells_long_masks_apart_without_listing_them() -> None:
    tokens = 200_000
    x = np.zeros((tokens, 4), "f4")

    def key_and_peak(seed):
        times = cqsa.table(np.cumsum(np.random.default_rng(seed).integers(1, 10, tokens)))
        mask = cqsa.visible(lambda query, key: abs(times[query] - times[key]) <= 160)
        plan = cqsa.plan(x, x, x, mask=mask, memory="64MiB", device="cpu", out="out.h5")
        machine = arguments.machine(cqsa.Options(), None)
        tracemalloc.start()
        try:
            return calibration._tuning_key(plan.problem, plan.budget, machine, None), tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    keys, peaks = zip(*map(key_and_peak, (0, 0, 1)), strict=True)
    assert keys[0] == keys[1] != keys[2]
    assert max(peaks) < tokens * 4


def test_a_job_that_was_begun_keeps_its_plan(inputs, tmp_path, capsys, monkeypatch) -> None:
    options = inputs, "-o", f"{tmp_path}/out.h5", "--memory", "2M"
    assert run_without_trial(capsys, "attend", *options, "--lanes", "4", "--max-time", "0s").code == 3
    fastest_is(monkeypatch, 1)
    run_without_trial(capsys, "tune", *options)
    assert "cqsa tune" not in run_without_trial(capsys, "plan", *options).out
    assert run_without_trial(capsys, "attend", *options, "--lanes", "4").code == 0


def test_a_small_gain_changes_nothing(inputs, capsys, monkeypatch) -> None:
    monkeypatch.setattr(tuning, "seconds_of", lambda job, plans: [1.0, *[0.98] * (len(plans) - 1)])
    said = run_without_trial(capsys, "tune", inputs, "--memory", "2M").out
    assert "the usual plan stays" in said


def test_damaged_or_unwritable_folders(inputs, tmp_path, capsys, monkeypatch) -> None:
    fastest_is(monkeypatch, 1)
    monkeypatch.setattr(calibration, "home_folder", lambda path: [])
    assert "not kept" in run_without_trial(capsys, "tune", inputs, "--memory", "2M").out
    assert "cqsa tune" not in run_without_trial(capsys, "plan", inputs, "--memory", "2M").out
