"""In a row whose log-sum-exp is -inf on both sides, 0 equals NaN, and the row counts as checked."""

import json

import h5py
import numpy as np
import pytest
from support.cases.damaged_outputs import FORMATS, edit_in_place

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import Share, Stop
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device
from cqsa_arrays.verification.spot_check import spot_check
from cqsa_arrays.verification.unfinished.lane_sampler import LaneSampler

INPUTS = "q.npy", "k.npy", "v.npy"
GAUSSIAN = {"score": cqsa.gaussian(1.0), "mask": "mask.npy"}
# What the empty rows hold, and the verdict on it.
FILLS = [(0.0, "passed"), (np.nan, "passed"), (1.0, "failed"), (np.inf, "failed"), ([np.nan, 1e-30], "failed")]


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_inputs(every=3, tokens=60):
    """Write inputs of which every so many queries see no key, and return which these are."""
    rng = np.random.default_rng(0)
    for name in INPUTS:
        np.save(name, rng.standard_normal((tokens, 2), "f4"))
    is_empty = np.arange(tokens) % every == 0
    np.save("mask.npy", (rng.random((tokens, tokens)) < 0.5) & ~is_empty[:, None])
    return is_empty


def fill_rows(path, rows, value, name="out"):
    edit_in_place(path, name, lambda array: np.where(rows.reshape(-1, *[1] * (array.ndim - 1)), value, array))


def verdicts_on(path):
    return {cqsa.verify(path).verdict, compare_with_device(path, "cpu").verdict}


@pytest.mark.parametrize(("value", "verdict"), FILLS)
@pytest.mark.parametrize("suffix", FORMATS)
def test_files(suffix, value, verdict):
    if suffix == "zarr":
        pytest.importorskip("zarr")
    is_empty = write_inputs()
    first, second = f"a.{suffix}", f"b.{suffix}"
    for path in first, second:
        cqsa.attention(*INPUTS, out=path, **GAUSSIAN)
    fill_rows(first, is_empty, value)
    assert verdicts_on(first) == {verdict}
    for other in 0.0, np.nan:
        fill_rows(second, is_empty, other)
        for report in cqsa.compare(first, second), cqsa.compare(second, first):
            if verdict == "passed":
                assert "NaN on both sides" not in str(report)
                assert getattr(report, "mismatches", 0) == 0
            assert report.verdict == verdict


@pytest.mark.parametrize("changed", ["a row with weight", "its log-sum-exp too", "the log-sum-exp of an empty row"])
def test_nan_fails_unless_both_sides_have_no_weight(changed):
    is_empty = write_inputs()
    for path in "a.h5", "b.h5":
        cqsa.attention(*INPUTS, out=path, **GAUSSIAN)
    fill_rows("b.h5", is_empty, 0.0)
    row = np.arange(60) == (3 if "empty" in changed else 4)
    fill_rows("a.h5", row, np.nan)
    if "log-sum-exp" in changed:
        fill_rows("a.h5", row, 0.0 if "empty" in changed else -np.inf, "lse")
    assert verdicts_on("a.h5") == {"failed"}
    assert cqsa.compare("a.h5", "b.h5").verdict == "failed"


def test_an_output_of_only_empty_rows_is_checked():
    is_empty = write_inputs(every=1)
    for path in "a.h5", "b.h5":
        cqsa.attention(*INPUTS, out=path, **GAUSSIAN)
        fill_rows(path, is_empty, np.nan)
    assert verdicts_on("a.h5") == {"passed"}
    assert cqsa.compare("a.h5", "b.h5").passed
    assert cqsa.verify(np.full((60, 2), np.nan, "f4"), *INPUTS, **GAUSSIAN).passed
    with h5py.File("a.h5", "r+") as file:
        file.attrs["plan"] = json.dumps(json.loads(file.attrs["plan"]) | {"device": "cuda:0"})
    assert spot_check("a.h5", {}, Stop(), locking=None, progress=False).report.passed


@pytest.mark.parametrize(("value", "verdict"), FILLS)
def test_results_in_memory(value, verdict):
    is_empty = write_inputs()
    statistics = cqsa.statistics(*INPUTS, **GAUSSIAN)
    out, lse = statistics.output(), statistics.lse()
    out[is_empty] = value
    assert cqsa.verify(out, *INPUTS, **GAUSSIAN).verdict == verdict
    assert cqsa.compare((out, lse), statistics).verdict == verdict
    out[4] = np.nan
    assert cqsa.verify(out, *INPUTS, **GAUSSIAN).verdict == "failed"
    assert cqsa.compare((out, lse), statistics).verdict == "failed"


def test_without_a_log_sum_exp_nan_is_wrong_for_dot_products_and_plain_arrays():
    is_empty = write_inputs()
    right = cqsa.attention(*INPUTS, mask="mask.npy")
    wrong = np.where(is_empty[:, None], np.nan, right)
    assert cqsa.verify(wrong, *INPUTS, mask="mask.npy").verdict == "failed"
    assert cqsa.compare(wrong, right).verdict == "failed"


@pytest.mark.parametrize("value", [0.0, np.nan])
def test_a_row_whose_weights_overflow_away_is_undetermined(value):
    k = np.array([[0.0], [1.0]], "f4")
    q = np.array([[0.5], [1e25]], "f4")
    out = np.array([[0.5], [value]], "f4")
    assert cqsa.verify(out, q, k, k, score=GAUSSIAN["score"]).verdict == "undetermined"


@pytest.mark.parametrize(("value", "verdict"), FILLS[:3])
def test_the_cells_of_a_lake(value, verdict):
    terrain = np.random.default_rng(0).random((12, 12), "f4") + 300
    is_land = np.ones((12, 12), bool)
    is_land[3:9, 3:9] = False
    cells = cqsa.patches(terrain, 1)
    mask = cqsa.grid_window((12, 12), 1) & is_land.reshape(1, -1)
    out = cqsa.attention(cells, cells, cells, score=GAUSSIAN["score"], mask=mask)
    out[4:8, 4:8] = value
    assert cqsa.verify(out, cells, cells, cells, score=GAUSSIAN["score"], mask=mask).verdict == verdict


@pytest.mark.parametrize(("value", "verdict"), FILLS[:3])
def test_the_finished_rows_of_a_stopped_job(value, verdict, monkeypatch):
    write_inputs(tokens=1200)
    options = cqsa.Options(durable=True, lanes=3, cover="rectangular")
    work_on(cqsa.attention.request(*INPUTS, out="a.h5", device="cpu", options=options, **GAUSSIAN), Share(2))
    finished_rows = LaneSampler.finished_rows

    def filled_rows(*place):
        out, lse = finished_rows(*place)
        out[lse.reshape(out.shape[:3]) == -np.inf] = value
        return out, lse

    monkeypatch.setattr(LaneSampler, "finished_rows", filled_rows)
    assert verify_partial("a.h5").verdict == verdict
