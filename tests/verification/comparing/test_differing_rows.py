"""``compare`` passes two output files only if ties or the float64 reference explain every row that differs."""

import json
import os
import pickle
import shutil

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.cli import main
from cqsa_arrays.verification import two_outputs
from cqsa_arrays.verification.comparing.ties import find_ties


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def few_checks(monkeypatch):
    monkeypatch.setattr(two_outputs, "MAX_PAIRS", 0)
    monkeypatch.setattr(two_outputs, "MIN_TOKENS", 10)
    monkeypatch.setattr(two_outputs, "RANDOM_ROWS", 2)  # the first and the last


def neighbours(heads=()):
    """Write right.h5 and its copy other.h5, for points on a grid. Return six neighbours; the files have five."""
    points = (np.random.default_rng(0).integers(0, 25, (*heads, 1000, 3)) * 0.1).astype("float32")
    np.save("x.npy", points)
    cqsa.top_k("x.npy", "x.npy", 5, score=cqsa.laplacian(1), out="right.h5")
    shutil.copy("right.h5", "other.h5")
    return cqsa.top_k(points, points, 6, score=cqsa.laplacian(1))


def break_ties(scores, indices, place, count):
    """In ``count`` rows of other.h5, let the key after ``place`` win a tie by a rounding error. Return these rows."""
    scores, indices = scores.copy(), indices.copy()
    ties = (scores[..., place] == scores[..., place + 1]) & (scores[..., place - 1] > scores[..., place] + 1e-3)
    rows = [tuple(row) for row in np.argwhere(ties)[:count]]
    assert len(rows) == count
    with h5py.File("other.h5", "r+") as file:
        for row in rows:
            indices[row][[place, place + 1]] = indices[row][[place + 1, place]]
            scores[row][place] = np.nextafter(scores[row][place], np.float32(0))
            file["scores"][row], file["indices"][row] = scores[row][:5], indices[row][:5]
    return rows


def write(name, row, values):
    with h5py.File("other.h5", "r+") as file:
        file[name][row] = values


def test_the_two_files_settle_ties_without_the_inputs(few_checks):
    break_ties(*neighbours(), place=2, count=40)
    os.remove("x.npy")
    report = cqsa.compare("other.h5", "right.h5")
    assert (report.verdict, report.ties, report.unchecked) == ("passed", 40, 0)
    assert "In 40 rows, only keys of nearly equal scores" in str(report)


@pytest.mark.parametrize("place", [2, 4])
@pytest.mark.parametrize("wrong", ["all keys", "last key", "order"])
def test_a_wrong_list_fails_behind_many_ties(place, wrong):
    scores, indices = neighbours()
    break_ties(scores, indices, place, count=40)
    assert cqsa.compare("other.h5", "right.h5").passed
    row = np.flatnonzero(scores[:, 1] == scores[:, 2])[-1]
    lists = {"all keys": range(5), "last key": [*indices[row, :4], 0], "order": indices[row, [0, 2, 1, 3, 4]]}
    write("indices", row, list(lists[wrong]))
    assert cqsa.compare("other.h5", "right.h5").verdict == "failed"
    assert cqsa.compare("right.h5", "other.h5").verdict == "failed"


@pytest.mark.parametrize("heads", [(), (2,)])
def test_rows_that_are_not_checked_are_counted_and_do_not_pass(few_checks, heads, capsys):
    scores, indices = neighbours(heads)
    rows = break_ties(scores, indices, place=4, count=70 * 2 ** len(heads))
    checked = {0, 999, *[row[-1] for row in rows[:10]]}
    report = cqsa.compare("other.h5", "right.h5")
    assert report.verdict == "undetermined"
    assert report.unchecked == sum(row[-1] not in checked for row in rows)
    assert f"{report.unchecked} of them were not checked" in str(pickle.loads(pickle.dumps(report)))
    assert main(["compare", "other.h5", "right.h5", "--json"]) == 4
    assert json.loads(capsys.readouterr().out)["unchecked"] == report.unchecked

    write("indices", (*rows[0][:-1], 990), [1, 2, 3, 4, 5])  # a row that cannot be a tie is checked first
    assert cqsa.compare("other.h5", "right.h5").verdict == "failed"


def test_without_the_inputs_only_a_possible_tie_is_undetermined():
    break_ties(*neighbours(), place=4, count=40)
    os.remove("x.npy")
    assert cqsa.compare("other.h5", "right.h5").verdict == "undetermined"
    write("indices", 990, [1, 2, 3, 4, 5])
    assert cqsa.compare("other.h5", "right.h5").verdict == "failed"


def attention_with_large_scores():
    """Write the results of two kernels. Their first 600 rows differ by rounding, and the last 400 agree."""
    q, k, v = np.random.default_rng(0).standard_normal((3, 1000, 16), "float32")
    k[:, 0] = 1
    q[:600, 0] = 3000  # adds 750 to all scores of a row
    for name, array in {"q": q, "k": k, "v": v}.items():
        np.save(name, array)
    for path, kernel in (("right.h5", "vector"), ("other.h5", "numba")):
        cqsa.attention("q.npy", "k.npy", "v.npy", out=path, options=cqsa.Options(kernel=kernel))


def test_a_small_wrong_difference_fails_behind_larger_right_ones():
    attention_with_large_scores()
    report = cqsa.compare("other.h5", "right.h5")
    assert report.passed
    assert report.differences[0].failed > 100
    with h5py.File("other.h5", "r+") as file:
        file["out"][601] *= 1 + 4e-5
    assert cqsa.compare("other.h5", "right.h5").verdict == "failed"


def test_unchecked_rows_of_floats_do_not_pass(few_checks):
    attention_with_large_scores()
    report = cqsa.compare("other.h5", "right.h5")
    assert report.verdict == "undetermined"
    assert 0 < sum(output.failed for output in report.differences) - report.unchecked <= 44


def test_wrong_statistics_do_not_explain_the_sums_that_follow_from_them(few_checks):
    q, k = np.random.default_rng(0).standard_normal((2, 200, 4), "float32")
    np.save("q", q)
    np.save("k", k[:8])
    cqsa.column_sums("q.npy", "k.npy", out="right.h5")
    shutil.copy("right.h5", "other.h5")
    weights = np.exp(q[77].astype("f8") @ k[:8].T / 2)
    with h5py.File("other.h5", "r+") as file:  # as if the first pass had halved the weights of one query
        file["l"][77] *= 2
        file["sums"][...] -= weights / weights.sum() / 2
    assert cqsa.compare("other.h5", "right.h5").verdict == "failed"


@pytest.mark.parametrize("scores", [[1e7, 3, 2, 1, 0, -1, -2], [0, -1, -2, -1e9, -1e9, -1e9, -1e9]])
def test_large_scores_do_not_make_ties_of_the_others(scores):
    scores = np.array([scores], "float32")
    report = cqsa.compare((scores, np.array([[0, 2, 1, 3, 4, 5, 6]])), (scores, np.arange(7)[None]))
    assert report.verdict == "undetermined"


def test_ties_of_random_lists_follow_the_definition():
    rng = np.random.default_rng(0)
    scores = -np.sort(rng.integers(1, 3, (3000, 3))).astype(float)
    expected = rng.permuted(np.tile(np.arange(4), (3000, 1)), axis=1)[:, :3]
    indices = rng.integers(-1, 4, (3000, 3))
    ties = find_ties(indices, expected, scores, 1e-5)
    for row, (got, listed) in enumerate(zip(indices.tolist(), expected.tolist(), strict=True)):
        score_of = dict(zip(listed, scores[row], strict=True))
        is_list = len(set(got) - {-1}) == 3
        may_tie = got != listed and is_list and [score_of.get(key, scores[row, -1]) for key in got] == [*scores[row]]
        has_same_keys = set(got) == set(listed)
        assert (ties.settled[row], ties.open[row]) == (may_tie and has_same_keys, may_tie and not has_same_keys)
    assert min(ties.settled.sum(), ties.open.sum()) > 20


def test_huge_scores_hide_no_other_score_of_their_row():
    x = np.random.default_rng(0).random((700, 2), "float32")
    for name, array in {"q": x, "k": x[:5], "bias": np.float32([[0, 0, -1e9, -1e9, -1e9]])}.items():
        np.save(name, array)
    scores, indices = (array[...] for array in cqsa.top_k("q.npy", "k.npy", 5, bias="bias.npy", out="right.h5"))
    shutil.copy("right.h5", "other.h5")
    wrong = scores.copy()
    wrong[600, :2] = 50, 40
    write("scores", 600, wrong[600])
    assert cqsa.compare("other.h5", "right.h5").verdict == "failed"
    assert not cqsa.compare((wrong, indices), (scores, indices)).passed
