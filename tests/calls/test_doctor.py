"""What ``cqsa doctor`` finds, and what plans make of it."""

from __future__ import annotations

import json
from importlib.metadata import PackageNotFoundError

import numpy as np
import pytest
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.calls import calibration, doctor


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An empty folder for what is measured."""
    monkeypatch.setattr(calibration, "FOLDER", str(tmp_path))
    calibration.speeds.cache_clear()
    yield tmp_path
    calibration.speeds.cache_clear()


def test_a_quick_look_measures_nothing(home, capsys) -> None:
    report = json.loads(run_command(capsys, "doctor", "--quick", "--json").out)
    found = {one["subject"]: one for one in report["findings"]}
    assert cqsa.__version__ in found["package"]["found"]
    assert found["memory"]["number"] > 1 << 28
    assert not list(home.iterdir())


def test_what_is_missing_comes_with_a_remedy(home, monkeypatch) -> None:
    monkeypatch.setattr(doctor, "gpus", list)
    monkeypatch.setattr(doctor, "this_instruction_set", lambda: "sse2")
    text = str(doctor.examine(measure=False))
    assert "pip install cupy-cuda13x" in text
    assert "without AVX2" in text


def test_measured_rates_correct_expected_times_and_no_choice(home, capsys, monkeypatch) -> None:
    x = np.zeros((4, 20_000, 64), "f4")
    before = cqsa.plan(x, x, x, device="cpu", memory="64MiB")
    monkeypatch.setattr(doctor, "_rate", lambda gpu, dtype: (1e9, 0.01))
    outcome = run_command(capsys, "doctor")
    assert outcome.code == 0
    assert "1 GFLOP/s" in outcome.out
    after = cqsa.plan(x, x, x, device="cpu", memory="64MiB")
    assert after.expected_s > 20 * before.expected_s
    assert (after.chosen, after.alternative, after.identity) == (before.chosen, before.alternative, before.identity)
    assert after.to_dict() == before.to_dict()  # what output files keep
    assert str(after) != str(before)
    calibration.speeds.cache_clear()  # as another process finds it
    assert cqsa.plan(x, x, x, device="cpu", memory="64MiB") == after


def test_rates_that_cannot_be_kept(monkeypatch, capsys) -> None:
    monkeypatch.setattr(doctor, "_rate", lambda gpu, dtype: (1e9, 0.01))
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
    calibration.speeds.cache_clear()
    assert calibration.speeds() == {}


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
def test_a_long_run_corrects_expected_times(home, monkeypatch, tmp_path, durable) -> None:
    monkeypatch.setattr(calibration, "LEAST_BUSY_S", 0.0)
    x = np.ones((2, 3000, 64), "f4")
    cqsa.attention(x, x, x, device="cpu", out=tmp_path / "out.h5", options=cqsa.Options(durable=durable))
    ((name, share),) = calibration.speeds().items()
    assert name == calibration.name_of(None, "float32")
    assert 0 < share < 10
    calibration.remember({name: 1000 * share})
    wrong = cqsa.plan(x, x, x, device="cpu").expected_s
    cqsa.attention(x, x, x, device="cpu", out=tmp_path / "next.h5", options=cqsa.Options(durable=durable))
    assert cqsa.plan(x, x, x, device="cpu").expected_s > 10 * wrong


def test_a_short_run_says_nothing(home) -> None:
    x = np.ones((2, 100, 64), "f4")
    cqsa.attention(x, x, x, device="cpu")
    assert calibration.speeds() == {}
