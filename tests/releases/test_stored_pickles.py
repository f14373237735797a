"""What releases have pickled has the same meaning today."""

import json
import os
import pickle

import h5py
import numpy as np
import pytest
import store_labelled_pickles
from store_pickles import X, attend
from store_release import RELEASES, STORED
from support.cover_check import check_cover

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.recipes import Recipe, recipe_of


def values_of(release):
    pickles = pickle.loads((STORED / f"{release}-values.pickle").read_bytes())
    return {name: pickle.loads(data) for name, data in pickles.items()}


@pytest.mark.parametrize("release", RELEASES)
def test_masks_and_scores_give_the_results_of_their_release(release):
    cases = pickle.loads((STORED / f"{release}.pickle").read_bytes())
    for name, value, expected in [*cases, *pickle.loads(pickle.dumps(cases))]:
        np.testing.assert_allclose(attend(name, value), expected, atol=1e-13)


@pytest.mark.parametrize("release", ["30536861", "07c8cddf", "28958d4d", "f8de3c24", "6cca8afd"])
def test_arguments_with_labels_or_offsets_give_the_results_of_their_release(release):
    cases = pickle.loads((STORED / f"{release}-labelled.pickle").read_bytes())
    for name, (keyword, data, expected) in cases.items():
        loaded = pickle.loads(data)
        for value in (loaded, pickle.loads(pickle.dumps(loaded))):
            out = store_labelled_pickles.attend(keyword, value)
            np.testing.assert_allclose(out, expected, atol=1e-13, err_msg=name)


def test_a_recipe_of_release_0_4_orders_its_arguments_by_label():
    """That release pickled a recipe as the list of its three fields."""
    keyword, score = store_labelled_pickles.arguments()["gaussian"]
    expected = store_labelled_pickles.attend(keyword, score)
    recipe = recipe_of(score)
    loaded = Recipe.__new__(Recipe)
    loaded.__setstate__([recipe.function, recipe.arguments, recipe.partners])
    vars(score)["_label_recipe"] = loaded
    np.testing.assert_array_equal(store_labelled_pickles.attend(keyword, score), expected)


@pytest.mark.parametrize("release", RELEASES)
def test_statistics_reports_options_and_errors(release):
    values = values_of(release)
    merged = cqsa.merge(values["statistics"], cqsa.statistics(X, X, X, device="cpu"))
    np.testing.assert_allclose(merged.output(), cqsa.attention(X, X, X, device="cpu"), atol=1e-13)
    assert not values["report"].passed
    assert "relative Frobenius error 0.00104" in str(values["report"])
    assert values["options"] == cqsa.Options(threads=3, lanes=2, restart=True)
    assert isinstance(values["error"], cqsa.BudgetError)
    reworded = (
        "ebf2623",
        "d855171",
        "7d336ff",
        "83d580b8",
        "739947ea",
        "ad568036",
        "90071422",
        "30536861",
        "07c8cddf",
        "28958d4d",
        "f8de3c24",
        "6cca8afd",
    )
    wording = "does not fit in 1 B" if release in reworded else "does not fit 1 B"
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


def test_an_opened_file_whose_folder_is_gone_loads_but_reads_no_other_file(tmp_path, monkeypatch):
    content, opened = values_of("83d580b8")["opened file"]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.h5").write_bytes(content)
    with pytest.raises(cqsa.StorageError, match=r"which no longer exists\. Open it again"):
        opened.points[...]
    np.testing.assert_array_equal(cqsa.open(opened.path).points[...], X)


@pytest.fixture
def result_in_a_file(tmp_path, monkeypatch):
    """Return the pickled result of a call, after restoring its input and output in the working directory."""
    files, result = values_of("83d580b8")["result in a file"]
    monkeypatch.chdir(tmp_path)
    for name, (content, modified_ns) in files.items():
        (tmp_path / name).write_bytes(content)
        os.utime(name, ns=(modified_ns, modified_ns))
    return result


def test_a_result_in_a_file_is_read_and_verified(result_in_a_file):
    np.testing.assert_allclose(result_in_a_file[...], attend("causal", False), atol=1e-13)
    assert cqsa.verify(result_in_a_file).passed


def test_a_result_in_a_file_remembers_its_call(result_in_a_file):
    before = os.stat("out.h5")
    with h5py.File("out.h5", "r+") as file:
        file.attrs.modify("scale", "0.5")
    os.utime("out.h5", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert os.path.getsize("out.h5") == before.st_size  # so only the recorded call tells the files apart
    with pytest.raises(cqsa.StorageError, match="another file has taken this name"):
        cqsa.verify(result_in_a_file)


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


@pytest.mark.parametrize(
    ("release", "classes"),
    [
        ("7d336ff", 6),
        ("83d580b8", 7),
        ("739947ea", 7),
        ("ad568036", 7),
        ("90071422", 7),
        ("30536861", 7),
        ("07c8cddf", 7),
        ("28958d4d", 7),
        ("f8de3c24", 7),
        ("6cca8afd", 7),
    ],
)
def test_failed_reports_keep_their_lines_and_keys(release, classes):
    stored = values_of(release)["failed reports"]
    assert len({type(report) for report, _, _ in stored}) == classes
    for report, text, json_text in stored:
        assert report.verdict == "failed"
        assert str(report) == text
        assert_contains(json.loads(report.to_json()), json.loads(json_text))


def test_a_report_of_two_npy_outputs_keeps_its_comparison_and_coverage():
    reports = [report for report, _, _ in values_of("83d580b8")["failed reports"]]
    [report] = [report for report in reports if isinstance(report, cqsa.FirstArrayReport)]
    assert not report
    assert (report.coverage.rows, report.coverage.is_sample) == (48, False)
    verdicts = {errors.name: errors.verdict for errors in report.comparison.differences}
    assert verdicts == {"out": "failed", "lse": "passed"}
