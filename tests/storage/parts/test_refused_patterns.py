"""A pattern is refused if its labels show another axis, order or set of columns. Its advice gives the right value."""

import os
import re

import h5py
import numpy as np
import pandas as pd
import pytest
import xarray
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError

FIELD = xarray.DataArray(
    np.random.default_rng(0).standard_normal((12, 4, 3)),
    {"time": pd.date_range("2024-01-01", periods=12), "lat": [10.0, 20, 30, 40], "lon": [1, 2, 3]},
    name="x",
)
SERIES = FIELD.isel(lat=0, drop=True)
PATTERN = "part-*.nc:/x"
MONTHS = ("jan", "feb", "mar")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def thirds(array):
    return [array[start : start + 4] for start in (0, 4, 8)]


def save(parts, stems=range(9)):
    """Return the names of the parts."""
    paths = [f"part-{stem}.nc" for stem in stems][: len(parts)]
    for part, path in zip(parts, paths, strict=True):
        part.to_netcdf(path, engine="h5netcdf")
    return [f"{path}:/x" for path in paths]


def attend(x, **arguments):
    return np.asarray(cqsa.attention(x, x, x, causal=True, **arguments))


@pytest.mark.parametrize("how", ["call", "open", "call of an open array", "attribute"])
def test_a_layout_settles_the_axis(how, caplog):
    for layout, values in (("nhd", FIELD.values), ("hnd", np.concatenate(thirds(FIELD.values), axis=1))):
        save(thirds(FIELD))
        opened = cqsa.open(PATTERN)
        if how == "attribute":
            save(thirds(FIELD.assign_attrs(layout=layout)))
            result = attend(PATTERN)
        elif how == "open":
            result = attend(cqsa.open(PATTERN, layout=layout))
        else:
            result = attend(PATTERN if how == "call" else opened, layout=layout)
        assert result == pytest.approx(attend(values, layout=layout))
        if how != "attribute":
            with pytest.raises(ArgumentError, match=f"continue along 'time'.* pass layout='{layout}'"):
                attend(opened)
    assert not caplog.text


@pytest.mark.parametrize("layout", [None, "nd"])
@pytest.mark.parametrize("calendar", ["standard", "360_day"])
def test_the_advised_list_has_the_order_of_the_labels(layout, calendar, caplog):
    times = xarray.date_range("2024-02-24", periods=12, calendar=calendar, use_cftime=True)
    save(thirds(SERIES.assign_coords(time=times)), MONTHS)
    with pytest.raises(ArgumentError, match="jump back") as refusal:
        attend(PATTERN, layout=layout, out="out.h5", options=cqsa.Options(durable=True))
    assert not any(name.startswith("out") for name in os.listdir())
    advised = eval(re.search(r"cqsa\.open\(.*\)", str(refusal.value))[0])
    assert attend(advised) == pytest.approx(attend(SERIES.values))
    assert not caplog.text


@pytest.mark.parametrize("layout", [None, "nd"])
@pytest.mark.parametrize("labels", [([1, 2, 3], [1, 2, 7]), ([1, 2, 3], [4, 5, 6]), (list("abc"), list("abd"))])
def test_other_columns_are_refused_whatever_the_layout(labels, layout, caplog):
    names = save([part.assign_coords(lon=lon) for part, lon in zip((SERIES[:5], SERIES[5:]), labels, strict=True)])
    with pytest.raises(ArgumentError, match=r"part-1\.nc:/x has .* as 'lon'.* pass a list"):
        attend(PATTERN, layout=layout)
    assert attend(cqsa.open(names)) == pytest.approx(attend(SERIES.values))
    assert not caplog.text


def test_xarray_keeps_the_columns_that_all_parts_have():
    save([SERIES[:5], SERIES[5:].assign_coords(lon=[1, 2, 7])])
    with pytest.raises(ArgumentError, match=r"xarray\.open_mfdataset\(pattern, join='inner'\)"):
        attend(PATTERN)
    with xarray.open_mfdataset("part-*.nc", join="inner", combine="nested", concat_dim="time") as joined:
        assert attend(joined["x"]) == pytest.approx(attend(SERIES.values[:, :2]))


@pytest.mark.parametrize("overlap", [1, 2])
def test_a_step_in_two_parts_is_refused(overlap):
    names = save([SERIES[: 5 + overlap], SERIES[5:]])
    with pytest.raises(ArgumentError, match=r"part-0\.nc.*part-1\.nc.* The parts overlap"):
        attend(PATTERN)
    assert len(attend(cqsa.open(names))) == len(SERIES) + overlap
    save([SERIES[:5], SERIES[5:]])
    assert attend(PATTERN) == pytest.approx(attend(SERIES.values))


@pytest.mark.parametrize(
    "times",
    [
        pytest.param(np.tile(np.arange(4), 3), id="steps that restart"),
        pytest.param(np.tile(SERIES.time.values[:4], 3), id="dates that restart"),
        pytest.param([2, 3, 4, 5, 0, 1, 2, 3, 0, 1, 2, 3], id="a first part that begins later"),
        pytest.param([9, 6, 3, 0, 9, 7, 5, 3, 9, 8, 7, 6], id="falling steps that restart"),
        pytest.param([0.02, 1, 2, 3, 0.05, 1, 2, 4, 0.01, 1, 3, 5], id="measured times that restart"),
        pytest.param(np.arange(12) // 3, id="several rows for a time"),
        pytest.param(-np.arange(12), id="falling"),
        pytest.param(None, id="no labels"),
    ],
)
def test_labels_that_show_no_other_order_are_accepted(times, caplog):
    save(thirds(SERIES.drop_vars("time") if times is None else SERIES.assign_coords(time=times)))
    assert attend(PATTERN) == pytest.approx(attend(SERIES.values))
    assert not caplog.text


def test_labels_confirm_the_order_of_dates_with_the_year_last():
    dates = ["01-02-2024", "30-01-2024", "31-01-2024"]
    save(thirds(SERIES), dates)
    assert attend(PATTERN) == pytest.approx(attend(SERIES.values))
    save(thirds(SERIES.drop_vars("time")), dates)
    with pytest.raises(ArgumentError, match="dates with the day first"):
        attend(PATTERN)


def test_a_list_orders_its_items_but_not_the_matches_of_each():
    first, second, third = thirds(SERIES)
    save([first, second, third], ["a1", "a2", "b1"])
    assert np.array_equal(cqsa.open(["part-b*.nc:/x", "part-a*.nc:/x"]), np.concatenate([third, first, second]))
    save([second, first], ["a1", "a2"])
    with pytest.raises(ArgumentError, match="jump back"):
        cqsa.open(["part-b*.nc:/x", "part-a*.nc:/x"])[0]


@pytest.mark.parametrize("axis", [0, 2], ids=["heads", "features"])
def test_only_the_sources_of_heads_may_order_their_tokens_differently(axis, caplog):
    field = FIELD[:, :2, :2].transpose("lat", "time", "lon")
    dimension = field.dims[axis]
    parts = [field.isel({dimension: [0]}), field.isel({dimension: [1], "time": slice(None, None, -1)})]
    save(parts)
    layout = h5py.VirtualLayout(field.shape, field.dtype)
    for number, part in enumerate(parts):
        layout[(slice(None),) * axis + (slice(number, number + 1),)] = h5py.VirtualSource(
            f"part-{number}.nc", "x", part.shape
        )
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    if axis == 0:
        assert np.array_equal(cqsa.open("all.h5:/x"), np.concatenate(parts))
        assert not caplog.text
    else:
        with pytest.raises(ArgumentError, match=r"part-1\.nc.*one order of 'time'"):
            cqsa.open("all.h5:/x")[0]


def test_commands_have_advice_of_their_own(capsys):
    def run(*options):
        inputs = ["--q", PATTERN, "--k", PATTERN, "--v", PATTERN]
        return run_without_trial(capsys, "attend", *inputs, "--causal", "--dtype", "float64", "-o", "out.npy", *options)

    save(thirds(FIELD), MONTHS)
    assert "pass --layout nhd" in run().err
    for outcome in (
        run("--layout", "nhd"),
        run_without_trial(capsys, "convert", PATTERN, "--layout", "nhd", "-o", "x.h5"),
    ):
        assert "rename the files" in outcome.err
        assert "cqsa.open" not in outcome.err
    for number, path in enumerate(re.findall(r"'([^']*\.nc):/x'", outcome.err)):
        os.rename(path, f"part-{number}.nc")
    assert run("--layout", "nhd").code == 0
    assert np.load("out.npy") == pytest.approx(attend(FIELD.values, layout="nhd"))


@pytest.mark.parametrize(
    ("times", "is_confirmed"),
    [
        pytest.param([[0, 1], [2, 3]], True, id="rising"),
        pytest.param([[3, 2], [1, 0]], True, id="falling"),
        pytest.param([[0], [1]], True, id="one label in each"),
        pytest.param([[1], [0]], False, id="one label in each, which falls"),
        pytest.param([[0, 1], [0, 1]], False, id="restarting"),
        pytest.param([[0, 1], [2, 3], None], False, id="a part without labels"),
    ],
)
def test_labels_may_confirm_a_doubtful_order(times, is_confirmed):
    parts = [
        part[:2].drop_vars("time") if labels is None else part[: len(labels)].assign_coords(time=labels)
        for part, labels in zip(thirds(SERIES), times, strict=False)
    ]
    save(parts, ["1.2", "1.10", "1.11"])
    if is_confirmed:
        assert np.array_equal(cqsa.open(PATTERN), np.concatenate(parts))
    else:
        with pytest.raises(ArgumentError, match="the order of the files is unclear"):
            attend(PATTERN)


@pytest.mark.parametrize("second", [SERIES[2:], SERIES[6:].assign_coords(lon=[1, 2, 7])], ids=["ensemble", "columns"])
def test_a_command_joins_parts_against_their_labels_on_request(second, capsys):
    save([SERIES[:6], second])
    command = ["attend", "--q", PATTERN, "--k", PATTERN, "--v", PATTERN, "--causal", "-o", "out.h5"]
    refused = run_without_trial(capsys, *command).err
    assert "pass --as-matched" in refused
    assert "cut" not in refused.lower().replace(os.getcwd().lower(), "")
    assert run_without_trial(capsys, *command, "--as-matched", "--prepare").code == 0
    assert cqsa.resume("out.h5")[...] == pytest.approx(attend(np.concatenate([SERIES[:6], second])))
    assert cqsa.verify("out.h5").passed


def test_a_job_over_a_list_resumes_and_verifies():
    values = np.random.default_rng(0).standard_normal((4500, 3))
    series = xarray.DataArray(values, {"time": np.arange(4500)}, ("time", "lon"), "x")
    x = cqsa.open(save([series[:500], series[500:]])[::-1])
    with pytest.raises(cqsa.JobStopped):
        attend(x, out="out.h5", options=cqsa.Options(durable=True, cover="cqs", chunks=7, max_time=1e-9))
    assert cqsa.resume("out.h5")[...] == pytest.approx(attend(np.roll(values, -500, axis=0)))
    assert cqsa.verify("out.h5").passed
