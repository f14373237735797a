"""What releases have pickled has the same meaning today."""

import json
import os
import pickle

import numpy as np
import pytest
from store_pickles import X, attend
from store_release import RELEASES, STORED

import cqsa_arrays as cqsa
from cqsa_arrays.cover import check_cover


def values_of(release):
    pickles = pickle.loads((STORED / f"{release}-values.pickle").read_bytes())
    return {name: pickle.loads(data) for name, data in pickles.items()}


@pytest.mark.parametrize("release", RELEASES)
def test_masks_and_scores_give_the_results_of_their_release(release):
    cases = pickle.loads((STORED / f"{release}.pickle").read_bytes())
    for name, value, expected in [*cases, *pickle.loads(pickle.dumps(cases))]:
        np.testing.assert_allclose(attend(name, value), expected, atol=1e-13)


@pytest.mark.parametrize("release", RELEASES)
def test_statistics_reports_options_and_errors(release):
    values = values_of(release)
    merged = cqsa.merge(values["statistics"], cqsa.statistics(X, X, X, device="cpu"))
    np.testing.assert_allclose(merged.output(), cqsa.attention(X, X, X, device="cpu"), atol=1e-13)
    assert not values["report"].passed
    assert "relative Frobenius error 0.00104" in str(values["report"])
    assert values["options"] == cqsa.Options(threads=3, lanes=2, restart=True)
    assert isinstance(values["error"], cqsa.BudgetError)
    wording = "does not fit in 1 B" if release in ("ebf2623", "d855171", "7d336ff") else "does not fit 1 B"
    assert wording in str(values["error"])


@pytest.mark.parametrize("release", RELEASES)
def test_covers(release):
    reports = [check_cover(cover) for cover in values_of(release)["covers"]]
    assert [(report.cover, report.counted_pairs) for report in reports] == [("cqs", 78), ("rectangular", 78)]


@pytest.mark.parametrize("release", RELEASES)
def test_arrays_in_files(release, tmp_path, monkeypatch):
    content, array = values_of(release)["file and array"]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.h5").write_bytes(content)
    os.utime("x.h5", (0, 0))
    np.testing.assert_array_equal(array[...], X)
    np.testing.assert_allclose(cqsa.attention(array, X, X, device="cpu"), attend("causal", False), atol=1e-13)


@pytest.mark.parametrize("release", [release for release in RELEASES if release not in ("dc534db", "2f2028e")])
def test_plans(release):
    """If this fails after a change of fields, see ``system.pickles.defaults_for_new_fields``."""
    values = values_of(release)
    assert "on cpu, 2 threads" in str(values["plan"])
    assert values["plan"].problem.attention.mask == cqsa.causal()
    for plan in (values["plan"], *values["plans"]):
        assert plan.to_dict()["memory_bytes"] == plan.memory_bytes > 0
        assert str(pickle.loads(pickle.dumps(plan))) == str(plan)


def test_an_opened_file_looks_for_its_relative_name_in_the_current_folder(tmp_path, monkeypatch):
    content, opened = values_of("7d336ff")["opened file"]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.h5").write_bytes(content)
    assert opened.path == "x.h5"
    np.testing.assert_array_equal(opened.points[...], X)


def assert_contains(now, then):
    """Assert that the JSON value ``now`` differs from ``then`` only by further keys."""
    if isinstance(then, dict):
        for key, value in then.items():
            assert_contains(now[key], value)
    elif isinstance(then, list):
        for item, earlier_item in zip(now, then, strict=True):
            assert_contains(item, earlier_item)
    else:
        assert now == then


def test_failed_reports_keep_their_lines_and_keys():
    stored = values_of("7d336ff")["failed reports"]
    assert len({type(report) for report, _, _ in stored}) == 6
    for report, text, json_text in stored:
        assert report.verdict == "failed"
        assert str(report) == text
        assert_contains(json.loads(report.to_json()), json.loads(json_text))
