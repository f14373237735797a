"""What ``cqsa doctor`` finds, and what plans make of it."""

from __future__ import annotations

import json
from importlib.metadata import PackageNotFoundError

import numpy as np
import pytest
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments, calibration
from cqsa_arrays.calls.request import Job
from cqsa_arrays.diagnostics import doctor
from cqsa_arrays.engine import RunReport
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.system.gpu_health import NO_CUPY


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An empty folder for what is measured."""
    monkeypatch.setattr(calibration, "DEFAULT_FOLDER", str(tmp_path))
    monkeypatch.setattr(arguments, "processors", lambda: 2)
    calibration.stored.cache_clear()
    yield tmp_path
    calibration.stored.cache_clear()


@pytest.mark.parametrize("is_writable", [True, False])
def test_speeds_follow_the_cache_home_and_those_at_the_old_place_are_read(home, monkeypatch, is_writable):
    calibration.remember({"old": 2.0})
    old_bytes = (home / "speeds.json").read_bytes()
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "xdg"))
    if not is_writable:
        (home / "xdg").touch()
    assert calibration.remember({"new": 3.0}) == is_writable
    assert calibration.speeds() == ({"old": 2.0, "new": 3.0} if is_writable else {"old": 2.0})
    assert (home / "xdg" / "cqsa_arrays" / "speeds.json").exists() == is_writable
    assert (home / "speeds.json").read_bytes() == old_bytes


def runs_take(monkeypatch, busy_s: float, processors: float = 2) -> None:
    """Let every run report that it has computed for ``busy_s`` seconds."""
    monkeypatch.setattr(Job, "cpu_s", processors * busy_s)
    totals = Pace.totals.fget
    monkeypatch.setattr(Pace, "totals", property(lambda pace: (totals(pace)[0], busy_s)))


def test_a_quick_look_measures_nothing(home, capsys) -> None:
    report = json.loads(run_command(capsys, "doctor", "--quick", "--json").out)
    found = {one["subject"]: one for one in report["findings"]}
    assert cqsa.__version__ in found["package"]["found"]
    assert found["memory"]["number"] > 1 << 28
    assert not list(home.iterdir())


def test_doctor_names_a_remedy_for_missing_cupy_and_reports_missing_avx2(home, monkeypatch) -> None:
    monkeypatch.setattr(doctor, "cupy_obstacle", lambda: NO_CUPY)
    monkeypatch.setattr(doctor, "this_instruction_set", lambda: "sse2")
    text = str(doctor.examine(measure=False))
    assert "pip install 'cupy-cuda13x[ctk]" in text
    assert "without AVX2" in text


def test_measured_rates_correct_expected_times_and_no_choice(home, capsys, monkeypatch) -> None:
    x = np.zeros((4, 20_000, 64), "f4")
    before = cqsa.plan(x, x, x, device="cpu", memory="64MiB")
    monkeypatch.setattr(doctor, "_rate", lambda gpu, dtype: (1e9, calibration.name_of(gpu, dtype), 0.01))
    outcome = run_command(capsys, "doctor")
    assert outcome.code == 0
    assert "1 GFLOP/s" in outcome.out
    after = cqsa.plan(x, x, x, device="cpu", memory="64MiB")
    assert after.expected_s > 20 * before.expected_s
    assert (after.chosen, after.alternative, after.identity) == (before.chosen, before.alternative, before.identity)
    assert after.to_dict() == before.to_dict()  # what output files keep
    assert str(after) != str(before)
    calibration.stored.cache_clear()  # as another process finds it
    assert cqsa.plan(x, x, x, device="cpu", memory="64MiB") == after


def test_rates_that_cannot_be_kept(monkeypatch, capsys) -> None:
    monkeypatch.setattr(doctor, "_rate", lambda gpu, dtype: (1e9, calibration.name_of(gpu, dtype), 0.01))
    assert "not kept" in run_command(capsys, "doctor").out


def test_sources_that_are_not_installed(monkeypatch) -> None:
    def missing(name: str) -> None:
        raise PackageNotFoundError(name)

    monkeypatch.setattr(doctor, "requires", missing)
    assert "pip install ." in str(doctor.examine(measure=False))


def test_a_damaged_file_counts_as_none(home) -> None:
    calibration.remember({"x float32": 2.0})
    (file,) = home.rglob("speeds.json")
    file.write_bytes(file.read_bytes()[:-3])
    calibration.stored.cache_clear()
    assert calibration.speeds() == {}


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
def test_a_long_run_corrects_expected_times(home, monkeypatch, tmp_path, durable) -> None:
    x, shares = np.ones((2, 3000, 64), "f4"), []
    for busy_s in (100.0, 10.0):
        runs_take(monkeypatch, busy_s)
        cqsa.attention(x, x, x, device="cpu", out=tmp_path / f"{busy_s}.h5", options=cqsa.Options(durable=durable))
        ((name, share),) = calibration.speeds().items()
        assert name == calibration.name_of(None, "float32")
        assert cqsa.plan(x, x, x, device="cpu").expected_s == pytest.approx(busy_s, rel=0.2)
        shares.append(share)
    assert shares[1] == pytest.approx(10 * shares[0])


@pytest.mark.parametrize(("rows", "busy_s"), [(1000, 2.9), (999, 100.0)])
def test_a_short_run_says_nothing(home, monkeypatch, tmp_path, rows, busy_s) -> None:
    runs_take(monkeypatch, busy_s)
    x = np.ones((2, rows, 64), "f4")
    cqsa.attention(x, x, x, device="cpu", out=tmp_path / "out.h5")
    assert calibration.speeds() == {}


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
def test_a_run_on_a_busy_machine_says_nothing(home, monkeypatch, tmp_path, durable) -> None:
    runs_take(monkeypatch, 100.0, processors=0.5)
    x = np.ones((2, 1000, 64), "f4")
    cqsa.attention(x, x, x, device="cpu", out=tmp_path / "out.h5", options=cqsa.Options(durable=durable))
    assert calibration.speeds() == {}


def test_a_slow_disk_lengthens_the_expected_time_of_a_file(home, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(doctor, "_rate", lambda gpu, dtype: (1e9, calibration.name_of(gpu, dtype), 1.0))
    monkeypatch.setattr(doctor, "disk_rates", lambda folder: (1e5, 1e5))
    doctor.examine()
    x = np.zeros((100_000, 8), "f2")
    plan = cqsa.plan(x, x, x, mask=cqsa.window(127, 0), out=tmp_path / "out.h5", device="cpu")
    assert plan.expected_s == pytest.approx(len(x) * 20 / 1e5, rel=0.05)


@pytest.mark.parametrize(
    ("cpu_shares", "is_stored"),
    [([0.6] * 20, False), ([0.8] * 10 + [0.1] * 10, False), ([0.1] * 9 + [0.8] * 11, True)],
    ids=["busy", "busy later", "one undisturbed run"],
)
def test_speeds_of_a_busy_machine_are_not_stored(home, monkeypatch, capsys, cpu_shares, is_stored) -> None:
    calibration.remember({"earlier": 2.0})
    shares = iter(cpu_shares)

    def compute(job):
        share = next(shares)
        monkeypatch.setattr(Job, "cpu_s", share * job.plan.chosen.residency.threads)
        elapsed_s = 1.0 if share > 0.7 else 0.5  # a faster run must not win if it was disturbed
        return {}, RunReport(elapsed_s, 10**9, 0, 0, job.plan.problem.pairs, busy_s=1.0)

    monkeypatch.setattr(doctor, "compute", compute)
    monkeypatch.setattr(doctor, "make_ready", lambda plan: None)
    monkeypatch.setattr(doctor, "disk_rates", lambda folder: (1e5, 1e5))
    outcome = run_command(capsys, "doctor")
    assert outcome.code == 0
    assert ("nothing was stored" in outcome.out) != is_stored
    assert len(calibration.speeds()) == (5 if is_stored else 1)
    if is_stored:
        assert "2 GFLOP/s" not in outcome.out
