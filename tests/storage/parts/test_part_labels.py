"""The labels of all parts are checked where the parts are joined, and compared with those of other inputs."""

import pickle
from contextlib import nullcontext
from dataclasses import replace

import h5py
import numpy as np
import pandas as pd
import pytest
import xarray
from support.cases.part_files import join_virtually

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.storage.coordinates import labels, stored_labels
from cqsa_arrays.storage.parts import coordinates

VALUES = np.random.default_rng(0).standard_normal((24, 3))
X = xarray.DataArray(VALUES, {"time": 5 + np.arange(24), "channel": [10, 20, 30]}, ("time", "channel"), "x")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(parts, stem="part"):
    for number, part in enumerate(parts):
        part.to_netcdf(f"{stem}-{number}.nc", engine="h5netcdf")
    return f"{stem}-*.nc:/x"


def cut(array, *ends):
    return [array[start:stop] for start, stop in zip((0, *ends), (*ends, None), strict=True)]


def swapped(array, first):
    order = np.arange(len(array))
    order[[first, first + 1]] = first + 1, first
    return array[order]


@pytest.mark.parametrize("place", ["parts", "one file", "memory"])
def test_token_labels_are_compared_in_windows_over_all_parts(place, monkeypatch, caplog):
    def values(array):
        if place == "memory":
            return array
        return save(cut(array, 3, 20) if place == "parts" else [array], "v").replace(
            "*", "0" if place == "one file" else "*"
        )

    lengths = []
    read = stored_labels.VariableLabels.__getitem__
    monkeypatch.setattr(
        stored_labels.VariableLabels, "__getitem__", lambda *both: (lengths.append(len(read(*both))), read(*both))[1]
    )
    for module in (labels, coordinates):
        monkeypatch.setattr(module, "WINDOW", 4)
    parts = cut(X, 8, 15)
    parts[0] = parts[0].drop_vars("time")
    keys = save(parts)
    assert cqsa.attention(VALUES, keys, values(X)) == pytest.approx(cqsa.attention(VALUES, VALUES, VALUES))
    assert not caplog.text
    with pytest.raises(ArgumentError, match=r"v: its labels .*in the part .*part-2\.nc"):
        cqsa.attention(VALUES, keys, values(swapped(X, 16)))
    assert max(lengths) == 4


def test_opening_reads_no_labels_and_a_call_reads_each_part_once(monkeypatch):
    name = save(cut(X, 8, 15))
    opened = []
    in_file = coordinates.opened_variable
    monkeypatch.setattr(coordinates, "opened_variable", lambda *given: opened.append(given) or in_file(*given))
    array = cqsa.open(name)
    assert array.shape == X.shape
    assert not opened
    cqsa.attention_backward(array, array, array, array)
    assert len(opened) == 3


def test_parts_that_contradict_each_other_are_refused_whatever_comes_first():
    first, second, third = cut(X, 8, 15)
    with pytest.raises(ArgumentError, match=r"part .*part-2\.nc.*those of .*part-1\.nc"):
        cqsa.open(save([first.assign_coords(channel=[7, 9, 8]), second, third[:, ::-1]]))[0]
    square = [X[:3].rename(time="a", channel="b"), X[3:6], X[6:9].T]
    with pytest.raises(ArgumentError, match=r"part-2\.nc:/x has the dimensions \('channel', 'time'\)"):
        cqsa.open(save(square))[0]


def test_unrelated_labels_refuse_a_pattern_but_not_a_list(caplog):
    parts = [part.assign_coords(channel=[f"{name}{i}" for name in "abc"]) for i, part in enumerate(cut(X, 8, 15))]
    with pytest.raises(ArgumentError, match=r"part-1\.nc:/x has \[a1, b1, c1\] as 'channel'"):
        cqsa.open(save(parts))[0]
    assert np.array_equal(cqsa.open([f"part-{number}.nc:/x" for number in range(3)]), X)
    assert not caplog.text


@pytest.mark.parametrize(
    ("grid", "other", "agree"),
    [
        (np.arange(3) / 3 + 80, lambda grid: grid.astype("f4"), True),
        (np.arange(3) / 3 + 80, lambda grid: grid.round(3), True),
        (np.arange(3) / 3 + 80, lambda grid: grid + 0.05, False),
        (1.6e9 + np.arange(3.0), lambda grid: grid + 0.5, False),
        (np.array([1.0, 1000, 2000]), lambda grid: grid + np.array([4, 0, 0]), False),
    ],
)
def test_labels_agree_apart_from_rounding(grid, other, agree, caplog):
    first, second = cut(X.assign_coords(channel=grid), 8)
    with nullcontext() if agree else pytest.raises(ArgumentError, match="as 'channel'"):
        cqsa.open(save([first, second.assign_coords(channel=other(grid))]))[0]
    assert not caplog.text


def test_numbering_that_restarts_is_paired_by_position():
    name = save([part.assign_coords(time=range(len(part))) for part in cut(X, 8, 15)])
    for values in (X, X.assign_coords(time=range(24)), X[::-1], name):
        expected = cqsa.attention(VALUES, VALUES, VALUES if values is name else values.values)
        assert np.asarray(cqsa.attention(VALUES, name, values)) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("order", "times", "is_refused"),
    [
        ((1, 0, 2), X.time.values, True),
        ((2, 1, 0), X.time.values, True),
        ((0, 1, 2), X.time.values[::-1], False),
        ((0, 2, 1), X.time.values[::-1], True),
        ((1, 0, 2), np.random.default_rng(0).permutation(24), False),
        ((0, 1, 2), np.arange(24) // 5, False),
    ],
)
def test_labels_that_jump_back_are_refused(order, times, is_refused, caplog):
    parts = cut(X.assign_coords(time=times), 8, 15)
    with pytest.raises(ArgumentError, match="jump back") if is_refused else nullcontext():
        cqsa.open(save([parts[number] for number in order]))[0]
    assert not caplog.text


@pytest.mark.parametrize("calendar", ["standard", "noleap", "all_leap", "360_day", "julian"])
@pytest.mark.parametrize("year", [2000, 2001])
def test_each_part_counts_time_from_its_own_origin(calendar, year, caplog):
    x = X.assign_coords(time=xarray.date_range(f"{year}-02-20", periods=24, calendar=calendar, use_cftime=True))
    keys = save(cut(x, 9, 10, 11))
    for values in (x, save([x], "v")):
        cqsa.attention(VALUES, keys, values)
    assert not caplog.text
    with pytest.raises(ArgumentError, match=r"its labels .* do not match"):
        cqsa.attention(VALUES, keys, swapped(x, 9))


@pytest.mark.parametrize("ends", [(4,), (1, 2, 3, 4, 5, 6, 7), (3,)], ids=str)
@pytest.mark.parametrize(
    ("dims", "advice"),
    [
        (("time", "lat", "lon"), "pass layout='nhd'"),
        (("lat", "time"), "part-*.nc:/x.T"),
        (("lat", "lon", "time"), "with layout='nhd'"),
        (("time", "level", "lat", "lon"), "xarray.open_mfdataset"),
    ],
)
def test_the_layout_is_named_along_which_the_parts_continue(dims, advice, ends):
    axes = {"time": pd.date_range("2021-01-01", periods=8), "level": [1, 2], "lat": [0.5, 1.5], "lon": [3, 4, 5]}
    field = xarray.DataArray(np.zeros([len(axes[name]) for name in dims]), {n: axes[n] for n in dims}, dims, "x")
    name = save([part.transpose(*dims) for part in cut(field.transpose("time", ...), *ends)])
    with pytest.raises(ArgumentError) as refusal:
        cqsa.open(name)[0]
    assert advice in str(refusal.value)


def test_the_sources_of_a_virtual_data_set_have_labels_too():
    for number, part in enumerate(cut(X, 8)):
        part.to_netcdf(f"part-{number}.h5", engine="h5netcdf")
    name = join_virtually("all.h5", VALUES, (8, 16))
    assert cqsa.attention(VALUES, name, X) == pytest.approx(cqsa.attention(VALUES, VALUES, VALUES))
    with pytest.raises(ArgumentError, match=r"in the part .*part-1\.h5"):
        cqsa.attention(VALUES, name, swapped(X, 10))


def test_an_unpickled_array_does_not_read_the_labels_again(monkeypatch):
    sent = pickle.dumps(cqsa.open(save(cut(X, 8, 16))))
    monkeypatch.setattr(coordinates, "opened_variable", pytest.fail)
    assert np.array_equal(pickle.loads(sent)[:2], VALUES[:2])


def test_an_unpickled_array_is_refused_like_its_original():
    sent = pickle.dumps(cqsa.open(save([X[:8], X[8:, [1, 0, 2]]])))
    with pytest.raises(ArgumentError, match=r"part-1\.nc"):
        pickle.loads(sent)[:2]


def test_labels_that_need_a_missing_filter_are_refused_only_beside_others():
    pattern = save(cut(X, 8, 16))
    with h5py.File("part-1.nc", "w") as file:
        values = file.create_dataset("x", data=VALUES[8:16])
        time = file.create_dataset("time", (8,), "f8", chunks=(8,), compression=40000, allow_unknown_filter=True)
        time.id.write_direct_chunk((0,), b"x" * 20)
        channel = file.create_dataset("channel", data=X.channel.values)
        for axis, scale in zip(values.dims, (time, channel), strict=True):
            scale.make_scale(scale.name[1:])
            axis.attach_scale(scale)
    assert np.array_equal(cqsa.open(pattern)[...], VALUES)
    with pytest.raises(ArgumentError, match=r"part-1\.nc:/time cannot be read.*\.values"):
        cqsa.compare(cqsa.open("part-1.nc:/x"), X[8:16])
    assert cqsa.compare(cqsa.open("part-1.nc:/x"), X[8:16].values).passed


@pytest.mark.parametrize("function", [cqsa.log_sum_exp, cqsa.column_sums], ids=["one pass", "two passes"])
def test_a_repeated_call_continues_its_job_if_the_first_part_has_no_names(function):
    values = np.random.default_rng(0).standard_normal((4500, 2, 4))
    whole = xarray.DataArray(values, dims=("time", "head", "channel"), name="x")
    pattern = save(cut(whole, 8, 16))
    with h5py.File("part-0.nc", "w") as file:
        file["x"] = whole.values[:8]
    options = cqsa.Options(durable=True, cover="cqs", chunks=7)
    with pytest.raises(cqsa.JobStopped):
        function(pattern, pattern, out="out.h5", options=replace(options, max_time=1e-9))
    result = function(pattern, pattern, out="out.h5", options=options)
    np.testing.assert_allclose(result[...], function(whole.values, whole.values, layout="nhd"), rtol=1e-12)


def stations(names, attributes, order):
    """Two parts of a time series as CF lays it out: the dimension of the stations has no coordinate of its own."""
    auxiliary = {"height": ("channel", [1.0, 2.0, 3.0]), "name": ("channel", names, attributes)}
    first, second = cut(X.drop_vars("channel").assign_coords(auxiliary), 8)
    return save([first, second[:, order]])


@pytest.mark.parametrize(
    ("names", "attributes"),
    [(["a", "bb", "c"], {}), (np.array(["a", "bb", "c"], "S2"), {}), ([7, 3, 5], {"cf_role": "timeseries_id"})],
    ids=["strings", "characters", "numbers"],
)
def test_an_auxiliary_coordinate_may_identify_the_columns_of_parts(names, attributes, caplog):
    name = stations(names, attributes, [0, 1, 2])
    assert cqsa.attention(X, name, name).values == pytest.approx(cqsa.attention(VALUES, VALUES, VALUES))
    assert not caplog.text
    name = stations(names, attributes, [2, 1, 0])
    with pytest.raises(ArgumentError, match=r"part-1\.nc.*one order of 'name'"):
        cqsa.attention(name, name, name)


@pytest.mark.parametrize("names", [["good", "good", "bad"], [7, 3, 5]], ids=["flags", "numbers"])
def test_other_auxiliary_coordinates_may_vary_between_parts(names, caplog):
    name = stations(names, {}, [2, 1, 0])
    assert cqsa.attention(name, name, name).shape == X.shape
    assert not caplog.text
