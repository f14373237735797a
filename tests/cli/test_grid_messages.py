"""Reports, descriptions and warnings about a grid name its cells and axes, and not tokens, heads or layouts."""

import json
import re
from itertools import count

import h5py
import netCDF4
import numpy as np
import pytest
import xarray as xr
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.calls import skipping
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint

DIMENSIONS = ("time", "lat", "lon")
FIELD = xr.DataArray(np.random.default_rng(0).normal(size=(4, 6, 8)).astype("f4"), dims=DIMENSIONS, name="t")
GRID = ["--patch", "3", "--grid-window", "1", "--gaussian", "4", "--device", "cpu"]
CELL = "(time=2, lat=3, lon=5)"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    FIELD.to_netcdf("in.nc")


@pytest.fixture
def printed(capsys):
    def run(*arguments, code=0):
        outcome = run_command(capsys, *arguments)
        assert outcome.code == code, outcome.err
        return outcome.out

    return run


def assert_has_no_tokens(text):
    assert not re.search(r"\b(tokens?|heads?|batch|b?hnd|nhd|worst row|\d+ rows)\b", text), text


def spoil(path, name):
    with h5py.File(path, "r+") as file:
        file[name][2, 3, 5] += 1


def stop_at(monkeypatch, point):
    reached = LaneCheckpoint.reached
    points = count()

    def stop_at_point(checkpoint, *position):
        if next(points) == point:
            checkpoint._stop.ask("test")
        reached(checkpoint, *position)

    monkeypatch.setattr(LaneCheckpoint, "reached", stop_at_point)


@pytest.mark.parametrize(("command", "name"), [(["attend"], "out"), (["top-k", "--count", "2"], "scores")])
def test_verify_and_compare_name_the_wrong_cell(printed, command, name):
    for out in ("right.nc", "wrong.nc"):
        printed(*command, "in.nc:/t", *GRID, "-o", out)
    spoil("wrong.nc", name)
    report = cqsa.verify("wrong.nc", rows=None)
    for text in (
        str(report),
        printed("compare", "wrong.nc", "right.nc", code=1),
        printed("compare", "wrong.nc", "--against", "cpu", code=1),
    ):
        assert CELL in text or "cells (time=0, lat=0, lon=0) to (time=3, lat=5, lon=7)" in text
        assert_has_no_tokens(text)
    errors = report if name == "out" else report.outputs[0]
    assert (errors.grid, errors.dimensions) == (FIELD.shape, DIMENSIONS)
    assert (report.worst_row.index if name == "out" else errors.worst) == (0, 0, 2 * 48 + 3 * 8 + 5)


@pytest.mark.parametrize(("image", "cell"), [(FIELD, "(time=2, lon=5)"), (FIELD.values, "(2, 5)")])
def test_verify_of_a_result_in_memory_names_the_cell_and_the_channel(image, cell):
    rows = cqsa.patches(image, 1, axes=(0, 2))
    result = cqsa.attention(rows, rows, rows, device="cpu")
    result[2, 5, 3] += 1
    text = str(cqsa.verify(result, rows, rows, rows, rows=None))
    assert f"worst cell {cell}:" in text
    assert f"worst element {cell}[3]:" in text


@pytest.mark.parametrize("out", ["out.nc", "out.zarr", "out.npy"])
def test_info_names_the_grid_and_its_axes(printed, out):
    printed("attend", "in.nc:/t", *GRID, "-o", out)
    text = printed("info", out)
    assert "a grid of 4 x 6 x 8 cells" in text
    assert ("out has the axes time, lat, lon" in text) == (out != "out.npy")
    assert_has_no_tokens("\n".join(line for line in text.splitlines() if " = " not in line))  # apart from attributes
    assert json.loads(printed("info", out, "--json"))["datasets"][0]["layout"] == "hnd"  # as a call would read it
    assert "attention over" not in text


@pytest.mark.parametrize(
    ("shape", "out"),
    [((6, 8), "out.npy"), ((4, 6, 8), "out.zarr"), ((50,), "out.h5"), ((2, 40_000), "out.h5"), ((2,) * 5, "out.nc")],
)
def test_info_as_json_has_the_cost_of_reading_a_grid(printed, shape, out):
    cells = cqsa.patches(np.ones(shape, "f4"), 1)
    cqsa.attention(cells, cells, cells, mask=cqsa.grid_window(shape, 1), out=out, device="cpu")
    reading = json.loads(printed("info", out, "--json"))["reading"]
    assert out in reading["name"]
    assert min(reading[name] for name in ("bytes_per_s", "read_s", "attend_s")) > 0


def test_info_gives_no_advice_for_a_grid_mapping(printed):
    with netCDF4.Dataset("in.nc", "a") as file:
        file.createVariable("crs", "i4").grid_mapping_name = "latitude_longitude"
        file["t"].grid_mapping = "crs"
    printed("attend", "in.nc:/t", *GRID, "-o", "out.nc")
    lines = printed("info", "out.nc").splitlines()
    assert any(line.startswith("/crs") and line.endswith("no: a single value") for line in lines)
    assert_has_no_tokens("\n".join(line for line in lines if " = " not in line))


@pytest.mark.parametrize(
    ("mask", "expected"),
    [(GRID[:4], None), (["--window", "3,3"], "computed every pair that the mask shows"), ([], "computed all pairs")],
)
def test_only_a_job_without_a_mask_has_computed_all_pairs(printed, monkeypatch, mask, expected):
    monkeypatch.setattr(skipping, "is_large", lambda job: True)
    np.save("x.npy", np.random.default_rng(0).random((900, 8)))
    arrays = [word for name in "qkv" for word in (f"--{name}", "x.npy")]
    call = [*arrays, *mask, "--gaussian", "4", "--no-skip", "--device", "cpu", "--chunks", "7"]
    texts = [printed("attend", *call, "-o", "whole.h5")]
    with monkeypatch.context() as patch:
        stop_at(patch, 1)
        printed("attend", *call, "--checkpoint", "0s", "-o", "out.h5", code=3)
    texts.append(printed("resume", "out.h5"))
    for text in texts:
        assert "GFLOP/s" in text
        assert re.findall(r"computed [^:]*", text) == ([expected] if expected else [])
    assert ("all pairs" in printed("plan", *call)) == (not mask)


def test_verify_of_an_unfinished_job_names_cells(printed, monkeypatch):
    stop_at(monkeypatch, 1)
    printed("attend", "in.nc:/t", *GRID, "--chunks", "7", "--checkpoint", "0s", "-o", "out.nc", code=3)
    text = printed("verify", "out.nc", "--partial")
    assert "cells (time=" in text
    assert_has_no_tokens(text)


def test_the_warning_of_a_missing_value_names_its_cell(caplog):
    field = FIELD.copy()
    field[2, 3, 5] = np.nan
    rows = cqsa.patches(field, 3)
    cqsa.attention(rows, rows, rows, device="cpu")
    assert f"a missing value in the cell {CELL}" in caplog.text


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({"time": [0, 1, 2, 3]}, "the labels of 'time' jump back"),
        ({"time": [8, 9, 10, 11]}, "the labels of 'time' have 8 both"),
        ({"lat": range(6, 12)}, "continue along 'lat'"),
    ],
)
def test_refusals_of_parts_name_axes(second, expected):
    first = FIELD.assign_coords(time=[5, 6, 7, 8], lat=range(6))
    first.to_netcdf("part-0.nc")
    first.assign_coords(second).to_netcdf("part-1.nc")
    with pytest.raises(cqsa.ArgumentError, match=expected) as caught:
        np.asarray(cqsa.patches("part-*.nc:/t", 1))
    assert_has_no_tokens(str(caught.value))


@pytest.mark.parametrize("second", [FIELD[:, 1:], FIELD[:, 1:, 1:]], ids=["one axis", "two axes"])
def test_parts_that_do_not_fit_are_refused_by_their_axes(second):
    FIELD.to_netcdf("part-0.nc")
    second.to_netcdf("part-1.nc")
    with pytest.raises(cqsa.ArgumentError, match="may differ only along 'time'") as caught:
        cqsa.patches("part-*.nc:/t", 1)
    assert_has_no_tokens(str(caught.value))
    assert "layout" not in str(caught.value)
