"""The coordinates in output files, against those of a result in memory. xarray and netCDF4 read them."""

import os
import shutil
import signal
from collections import Counter
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import cftime
import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray
import zarr
from support.cases.durable_cases import Killed, log, run
from support.command_line import run_command
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.calls.request import Request
from cqsa_arrays.cli import main
from cqsa_arrays.distributed.copies import Copies
from cqsa_arrays.durable import running
from cqsa_arrays.durable.records.record_file import link_once
from cqsa_arrays.storage import describe
from cqsa_arrays.storage.coordinates import reading
from cqsa_arrays.storage.metadata import coordinate_variable as variable
from cqsa_arrays.storage.writing import zarr_output

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
OUTS = ["out.h5", "out.nc", "out.zarr"]
DURABLE = cqsa.Options(durable=True)
WEIGHT = "weight.npy"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """Blocks and chunks are so small that every coordinate has several."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(variable, "BLOCK_NUMBERS", 3)
    monkeypatch.setattr(variable, "BLOCK_OBJECTS", 2)
    monkeypatch.setattr(reading, "MAX_KEPT_NUMBERS", 5)
    monkeypatch.setattr(zarr_output, "MAX_CHUNK_BYTES", 200)


def series(length=21, start="2021-03-01", seed=0):
    coordinates = {
        "time": pd.date_range(start, periods=length, freq="6h"),
        "station": ["Bern", "Zürich", "東京", ""],
        "depth": ("time", np.linspace(0, 1, length), {"units": "m", "note": "° below", "range": [0.0, 1.0]}),
        "height": ("station", np.int16([5, 6, 7, 8]), {"units": "m"}),
        "member": 3,
    }
    values = np.random.default_rng(seed).standard_normal((length, 4), dtype="float32")
    return xarray.DataArray(values, coordinates, ("time", "station"), name="x")


def load(out, **options):
    engine = "zarr" if out.endswith(".zarr") else "netcdf4"
    return xarray.load_dataset(out, **{"engine": engine, **options})


def assert_labelled_like(actual, expected):
    xarray.testing.assert_allclose(actual, expected, atol=1e-5)
    for name, labels in expected.coords.items():
        np.testing.assert_equal(actual[name].attrs, labels.attrs)


def smooth(x, out=None, **options):
    return cqsa.attention(x, x, x, out=out, **options)


def by_name(data, path, **options):
    if path.endswith(".zarr"):
        data.to_zarr(path, **options)
        return f"{path}/x"
    data.to_netcdf(path, **options)
    return f"{path}:/x"


def in_parts(data, extension):
    for number, start in enumerate(range(0, len(data), 8)):
        by_name(data[start : start + 8], f"part-{number}{extension}")
    return f"part-*{extension}:/x"


def opened_by(library, stack):
    return lambda data: stack.enter_context(library(by_name(data, "in.nc").removesuffix(":/x")))["x"]


SOURCES = {
    "memory": lambda data, stack: data,
    "dask": lambda data, stack: data.chunk(time=5),
    "netcdf": lambda data, stack: by_name(data, "in.nc"),
    "characters": lambda data, stack: by_name(data, "in.nc", encoding={"station": {"dtype": "S1"}}),
    "h5netcdf": lambda data, stack: by_name(data, "in.nc", engine="h5netcdf"),
    "group": lambda data, stack: by_name(data, "in.nc", group="a/b").replace(":/", ":/a/b/"),
    "transposed": lambda data, stack: by_name(data.T, "in.nc") + ".T",
    "zarr": lambda data, stack: by_name(data, "in.zarr"),
    "zarr 2": lambda data, stack: by_name(data, "in.zarr", zarr_format=2),
    "parts": lambda data, stack: in_parts(data, ".nc"),
    "zarr parts": lambda data, stack: in_parts(data, ".zarr"),
    "transposed parts": lambda data, stack: in_parts(data, ".nc") and cqsa.open("part-*.nc:/x").T.T,
    "open h5py": lambda data, stack: opened_by(h5py.File, stack)(data),
    "open netCDF4": lambda data, stack: opened_by(netCDF4.Dataset, stack)(data),
    "open xarray": lambda data, stack: opened_by(xarray.open_dataset, stack)(data),
    "open zarr": lambda data, stack: zarr.open_array(by_name(data, "in.zarr"), mode="r"),
}


@pytest.mark.parametrize("source", SOURCES)
def test_every_source_labels_every_format(source, caplog):
    expected = smooth(series())
    with ExitStack() as stack:
        x = SOURCES[source](series(), stack)
        for out in OUTS:
            smooth(x, out)
    for out in OUTS:
        assert_labelled_like(load(out).out, expected)
        assert not isinstance(x, str) or cqsa.verify(out).passed
    assert_labelled_like(load("out.nc", engine="h5netcdf").out, expected)
    assert not caplog.text


# For each operation, a call and the names of its results in the file.
OPERATIONS = {
    "attention": (lambda x, **out: cqsa.attention(x, x, x, **out), ["out"]),
    "log_sum_exp": (lambda x, **out: cqsa.log_sum_exp(x, x, **out), ["lse"]),
    "top_k": (lambda x, **out: cqsa.top_k(x, x, 3, **out), ["scores", "indices"]),
    "column_sums": (lambda x, **out: cqsa.column_sums(x, x, **out), ["sums"]),
    "attention_backward": (lambda x, **out: cqsa.attention_backward(x, x, x, x, **out), ["dq", "dk", "dv"]),
    "linear_attention": (lambda x, **out: cqsa.linear_attention(x, x, x, causal=True, **out), ["out"]),
    "linear": (lambda x, **out: cqsa.linear(x, WEIGHT, **out), ["out"]),
    "split_heads": (lambda x, **out: cqsa.linear(x, WEIGHT, split_heads=2, **out), ["out"]),
    "feed_forward": (lambda x, **out: cqsa.feed_forward(x, WEIGHT, WEIGHT, **out), ["out"]),
    "layer_norm": (cqsa.layer_norm, ["out"]),
    "rms_norm": (cqsa.rms_norm, ["out"]),
    "rotary": (cqsa.rotary, ["out"]),
    "map_rows": (lambda x, **out: cqsa.map_rows(np.negative, x, **out), ["out"]),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_xarray_opens_the_outputs_of_every_operation(operation, caplog):
    call, names = OPERATIONS[operation]
    x = by_name(series(), "in.nc")
    np.save(WEIGHT, np.eye(4, dtype="float32"))
    expected = call(series())
    if operation == "log_sum_exp":  # in memory, it is a plain array
        expected = series().isel(station=0, drop=True).copy(data=expected)
    for out in OUTS:
        call(x, out=out, options=cqsa.Options(durable=out != "out.h5"))
        result = load(out)
        for name, array in zip(names, expected if len(names) > 1 else [expected], strict=True):
            assert_labelled_like(result[name], array)
        assert operation == "map_rows" or cqsa.verify(out).passed
        call(series().values, out=f"plain-{out}")
        unlabelled = load(f"plain-{out}")
        assert not unlabelled.coords
        assert out == "out.h5" or "token" in unlabelled.dims
    assert not caplog.text


LABELS = {
    "bool": [True, False, True],
    "uint64": np.uint64([2**63 + 1, 1, 2]),
    "big-endian": np.array([1.5, np.nan, 3], ">f8"),
    "dates with a gap": np.array(["2021-01-01T00:00:00.000000001", "NaT", "1900-01-01"], "M8[ns]"),
    "distant dates": np.array(["1700-01-01", "2200-06-30", "2000-02-29"], "M8[s]"),
    "durations": np.array([90, "NaT", -30], "m8[m]").astype("m8[ns]"),
    "360 days": [cftime.Datetime360Day(1850, 2, day, 12) for day in (28, 29, 30)],
    "no leap": [cftime.DatetimeNoLeap(year, 3, 1) for year in (1, 2000, 9000)],
    "categories": pd.Categorical(["a", "b", "a"]),
    "strings of pandas": pd.array(["a", "b", "c"], "string"),
    "strings of NumPy": np.array(["a", "Zürich", ""], np.dtypes.StringDType()),
}


def kind_of_zarr_text():
    """Return the kind of type in which xarray loads any text from Zarr. Its oldest supported version takes objects."""
    zarr.create_array("text.zarr", name="label", shape=(1,), dtype=str, dimension_names=["time"])[:] = ["a"]
    return load("text.zarr", consolidated=False).label.dtype.kind


@pytest.mark.parametrize("kind", LABELS)
def test_types_of_labels(kind, caplog):
    text_kinds = "TU" + (kind_of_zarr_text() if kind == "strings of NumPy" else "")
    data = series(3).assign_coords(label=("time", LABELS[kind]))
    for out in OUTS:
        smooth(data, out)
        smooth(f"{out}:/out", f"again-{out}")
        for path in (out, f"again-{out}"):
            labels = load(path).label.values
            np.testing.assert_array_equal(labels, np.asarray(LABELS[kind]))
            assert labels.dtype.kind == np.asarray(LABELS[kind]).dtype.kind or labels.dtype.kind in text_kinds
    assert not caplog.text


def test_the_text_labels_of_an_opened_store_select_from_the_output():
    by_name(series().assign_coords(station=pd.Index(list("abcd"))), "in.zarr")
    x = xarray.open_zarr("in.zarr").x
    for out in OUTS:
        smooth(x, out)
        np.testing.assert_allclose(load(out).out.sel(station="c"), smooth(series())[:, 2], atol=1e-5)


def test_dates_of_a_time_zone_are_stored_in_utc_and_a_multi_index_as_its_levels():
    dates = pd.date_range("2021-03-27", periods=3, tz="Europe/Berlin")
    smooth(series(3).assign_coords(time=dates), "zone.nc")
    np.testing.assert_array_equal(load("zone.nc").time, dates.tz_convert(None))
    grid = xarray.DataArray(np.ones((2, 3, 4)), {"y": [1.0, 2.0], "x": ["a", "b", "c"]}, ("y", "x", "band"))
    points = grid.stack(point=("y", "x")).T
    smooth(points, "points.nc")
    xarray.testing.assert_allclose(load("points.nc").out.set_index(point=["y", "x"]), points)


@pytest.mark.parametrize(
    ("name", "labels"),
    [
        ("label", [1j, 2j, 3j]), ("label", ["a", "b", None]), ("label", ["a", "b", "c\0d"]),
        ("label", pd.interval_range(0, 3)), ("a/b", [1, 2, 3]), ("two words", [1, 2, 3]), ("lse", [1, 2, 3]),
        ("zarr.json", [1, 2, 3]), ("n" * 300, [1, 2, 3]), ("label", [b"a", b"b", "é".encode("latin-1")]),
        ("label", pd.array([True, False, None])), ("label", [cftime.DatetimeNoLeap(10**n, 1, 1) for n in (0, 3, 6)]),
        ("label", np.array(["a", "b", None], np.dtypes.StringDType(na_object=None))),
    ],
    ids=lambda value: str(value)[:12],
)  # fmt: skip
@pytest.mark.parametrize("options", [cqsa.Options(), DURABLE], ids=["plain", "durable"])
def test_a_coordinate_that_a_file_cannot_hold_is_left_out_with_a_warning(name, labels, options, caplog):
    for out in OUTS:
        caplog.clear()
        smooth(series(3).assign_coords({name: ("time", labels)}), out, options=options)
        assert_labelled_like(load(out).out, smooth(series(3)))
        [message] = caplog.messages
        assert f"the output lacks the coordinate {name!r}" in message


@pytest.mark.parametrize("labels", [pd.array([1, 2, 3, 4, None]), pd.Categorical([1, 2, 3, 4, None])], ids=type)
def test_missing_integers_of_pandas_are_nan(labels):
    smooth(series(5).assign_coords(label=("time", labels)), "out.nc")
    np.testing.assert_array_equal(load("out.nc").label, [1, 2, 3, 4, np.nan])


@pytest.mark.parametrize("out", OUTS)
def test_any_error_in_a_lazy_coordinate_spares_the_result(out, caplog):
    def fail_at_the_end(block):
        if block.max() == 1:
            raise ZeroDivisionError
        return block

    data = series().chunk(time=5)
    depth = data.depth.data.map_blocks(fail_at_the_end, dtype=float)
    smooth(data.assign_coords(depth=("time", depth)), out)
    assert_labelled_like(load(out).out, smooth(series().drop_vars("depth")))
    assert "lacks the coordinate 'depth'" in caplog.text


def test_undecoded_labels_are_not_stored_as_if_they_were_values(caplog):
    packed = ("time", np.int16([1, 2, 3]), {"scale_factor": 0.5})
    filled = ("time", [1.0, -999.0, 3.0], {"_FillValue": -999.0, "n" * 300: "too long a name for netCDF"})
    smooth(series(3).assign_coords(packed=packed, filled=filled), "out.nc")
    assert "packed" not in load("out.nc").coords
    assert "lacks the coordinate 'packed'" in caplog.text
    np.testing.assert_array_equal(load("out.nc").filled, [1, np.nan, 3])


def test_large_labels_that_differ_by_little_are_told_apart():
    """These Julian dates are six hours apart, which is less than the rounding to float32."""
    q = series(5).assign_coords(time=2460000.0 + np.arange(5), depth=("time", np.float32(np.arange(5) / 7)))
    k = q.assign_coords(time=q.time + 0.25, depth=("time", np.arange(5) / 7))
    cqsa.attention_backward(q, k, k, q, out="out.nc")
    np.testing.assert_array_equal(load("out.nc").time_k, k.time)
    assert "depth" in load("out.nc").coords


def write_times(path, numbers, units, calendar, dtype="f8"):
    with netCDF4.Dataset(path, "w") as file:
        dims = file.createDimension("time", len(numbers)), file.createDimension("station", 2)
        file.createVariable("x", "f4", dims)[:] = 1
        time = file.createVariable("time", dtype, dims[:1])
        time[:] = numbers
        time.setncattr_string("units", units)
        time.calendar = calendar


def test_random_parts_are_rebased_in_their_calendar(caplog):
    rng = np.random.default_rng(0)
    calendars = ["standard", "proleptic_gregorian", "julian", "noleap", "all_leap", "360_day"]
    reached = Counter()
    for case in range(18):
        calendar = calendars[case % 6]
        first_year = rng.choice([1579, 1899, 2019])
        expected = []
        for part in range(3):
            step = rng.choice(["days", "hours", "minutes", "seconds"])
            dtype = rng.choice(["i4", "f4", "f8"])
            units = f"{step} since {first_year + 2 * part}-{rng.integers(1, 4)}-28 {rng.choice(['00:00', '06:30:15'])}"
            numbers = np.sort(rng.choice(200, rng.integers(1, 9), replace=False)) / (1 if dtype == "i4" else 4)
            write_times(f"{case}-{part}.nc", numbers, units, calendar, dtype)
            expected += list(cftime.num2date(numbers, units, calendar))
            reached.update([step, dtype])
        out = f"out{case}{rng.choice(['.nc', '.zarr'])}"
        smooth(f"{case}-*.nc:/x", out)
        time = load(out, decode_times=False).time
        assert time.calendar == calendar
        assert list(cftime.num2date(time.values, time.units, calendar)) == expected
    assert min(reached.values()) >= 7
    assert not caplog.text


@pytest.mark.parametrize(
    "second", [("days since 2001-01-01", "360_day"), ("months since 2001-01-01", "noleap"), ("m", "noleap")], ids=str
)
def test_times_that_cannot_be_rebased_are_left_out_with_a_warning(second, caplog):
    write_times("part-0.nc", [0, 1], "days since 2000-01-01", "noleap")
    write_times("part-1.nc", [2, 3], *second)
    smooth("part-*.nc:/x", "out.nc")
    assert load("out.nc").out.dims == ("time", "station")
    assert "time" not in load("out.nc").coords
    assert "lacks the coordinate 'time': its parts have the units" in caplog.text


def test_labels_that_parts_lack_or_contradict_are_left_out_with_a_warning(caplog):
    by_name(series()[:9], "part-0.nc")
    by_name(series()[9:].drop_vars("depth").assign_coords(member=4), "part-1.nc")
    smooth("part-*.nc:/x", "out.nc")
    assert set(load("out.nc").coords) == {"time", "station", "height"}
    assert len(caplog.messages) == 2
    assert all("part-1.nc" in message for message in caplog.messages)


@pytest.mark.parametrize("out", OUTS)
def test_rows_are_labelled_by_q_and_columns_by_v(out):
    """The stations of q are not those of v, and coordinates of both axes are dropped, as in memory."""
    q = series(5).expand_dims(run=[7, 8]).assign_coords(age=(("run", "time"), np.arange(10).reshape(2, 5)))
    q = q.assign_coords(cell=(("time", "station"), np.ones((5, 4))))
    k = series(9, "2022-01-01").expand_dims(run=[7, 8])
    v = k.isel(station=[0, 1]).rename(station="place", height="altitude").assign_coords(member=9)
    cqsa.attention(by_name(q, "q.nc"), by_name(k, "k.nc"), by_name(v, "v.nc"), out=out)
    assert_labelled_like(load(out).out, cqsa.attention(q, k, v))


def test_a_coordinate_as_the_queries_labels_the_rows():
    data = series().swap_dims(time="depth").reset_coords(drop=True)
    x = by_name(data, "in.nc")
    cqsa.attention("in.nc:/depth", "in.nc:/depth", x, score=cqsa.gaussian(0.1), out="out.nc")
    assert_labelled_like(load("out.nc").out, cqsa.attention(data.depth, data.depth, data, score=cqsa.gaussian(0.1)))


@pytest.mark.parametrize("out", OUTS)
def test_queries_and_keys_keep_their_own_labels_in_one_file(out, caplog):
    q = series(5)
    k = series(9, "2022-01-01")
    cqsa.column_sums(q, k, out=f"sums-{out}")
    assert_labelled_like(load(f"sums-{out}").sums, cqsa.column_sums(q, k))
    cqsa.attention_backward(q, k, k, q, out=out)
    dq, dk, _ = cqsa.attention_backward(q, k, k, q)
    assert_labelled_like(load(out).dq, dq)
    assert_labelled_like(load(out).dk.rename(time_k="time", depth_k="depth"), dk)
    cqsa.attention_backward(q, k[:5], k[:5], q, out=f"same-length-{out}")
    both = load(f"same-length-{out}")
    assert "time" not in both.coords
    np.testing.assert_array_equal(both.dq.time_q, q.time)
    np.testing.assert_array_equal(both.dk.time_k, k.time[:5])
    assert not caplog.text


def test_netcdf4_reads_and_extends_the_file():
    smooth(in_parts(series(), ".nc"), "out.nc")
    with netCDF4.Dataset("out.nc", "r+") as file:
        assert file["out"].dimensions == ("time", "station")
        assert (file["time"].units, file["time"].calendar) == ("hours since 2021-03-01 00:00:00", "proleptic_gregorian")
        file["out"].units = "K"
        file.createVariable("mean", "f4", ("time",))[:] = file["out"][:].mean(axis=1)
    result = load("out.nc")
    xarray.testing.assert_allclose(result["mean"], result.out.mean("station"))
    assert cqsa.verify("out.nc").passed


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_netcdf_has_no_half_floats(dtype, capsys):
    x = series().values.astype(dtype)
    for call in (smooth, cqsa.rms_norm, lambda x, out: cqsa.attention_backward(x, x, x, x, out=out)):
        with pytest.raises(cqsa.ArgumentError, match=r"netCDF has no 16-bit floats.*dtype=.float32."):
            call(x, out="out.nc")
    assert not os.listdir()
    np.save("x.npy", x)
    assert "--dtype float32" in run_command(capsys, "convert", "x.npy", "-o", "out.nc").err
    smooth(x, "out.nc", dtype="float32")
    assert load("out.nc").out.dtype == np.float32


def test_a_store_with_coordinates_still_stands_for_its_only_result_and_is_replaced():
    data = series().rename(time="time of day")
    cqsa.rms_norm(data, out="out.zarr")
    np.testing.assert_array_equal(cqsa.rms_norm("out.zarr"), cqsa.rms_norm(cqsa.open("out.zarr").out))
    cqsa.rms_norm(data.values, out="out.zarr", options=cqsa.Options(overwrite=True))
    assert sorted(os.listdir("out.zarr")) == ["out", "zarr.json"]


def test_the_chunks_of_a_store_agree_and_are_listed_without_consolidation():
    smooth(series(), "out.zarr")
    assert xarray.open_zarr("out.zarr").chunks["time"] == (11, 10)
    assert_labelled_like(load("out.zarr", consolidated=False).out, smooth(series()))


@pytest.mark.parametrize("out", ["out.npy", "out.safetensors"])
def test_other_formats_neither_have_nor_miss_coordinates(out, caplog):
    smooth(series(3).assign_coords(label=("time", [1j, 2j, 3j])), out)
    assert {array.name for array in describe(out).datasets} == {"out", "lse"}
    assert not caplog.text


def test_the_copy_for_a_cluster_has_all_coordinates():
    data = series().assign_coords(time=xarray.date_range("2000-02-20", periods=21, calendar="360_day"))
    request = Request(out="out.nc")
    smooth(Copies().place_of(data, "q", request), "out.nc")
    assert_labelled_like(load("out.nc").out, smooth(data))


@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
def test_a_sorted_job_has_labels_in_the_callers_order(out, monkeypatch):
    monkeypatch.setattr(variable, "BLOCK_NUMBERS", 1 << 15)
    monkeypatch.setattr(zarr_output, "MAX_CHUNK_BYTES", 1 << 20)
    restored = []
    monkeypatch.setattr(running, "link_once", lambda *paths: restored.append(link_once(*paths)))
    points = np.random.default_rng(0).uniform(0, 1000, (30_000, 2)).astype("f4")
    data = xarray.DataArray(points, {"point": np.arange(30_000)[::-1]}, ("point", "axis"))
    smooth(data, out, score=cqsa.gaussian(0.01), options=DURABLE)
    assert restored
    xarray.testing.assert_allclose(load(out).out, data, atol=0.1)


def content(out):
    files = [Path(out), *Path(out).rglob("*")]
    return {path: path.read_bytes() for path in files if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
def test_a_job_that_is_killed_at_any_step_ends_with_the_same_bytes(out, monkeypatch):
    monkeypatch.setattr(Killed, "NAMES", ("mkdir", "rename", "replace", "link"))
    monkeypatch.setattr(variable, "BLOCK_OBJECTS", 9)
    x = in_parts(series(9).drop_vars(["depth", "member", "height"]), ".nc")
    attend = ["attend", "--q", x, "--k", x, "--v", x, "-o", out, "--device", "cpu"]
    assert main(attend) == 0
    assert "time" in load(out).coords
    expected = content(out)
    for step in count(1):
        (shutil.rmtree if out.endswith(".zarr") else os.remove)(out)
        code = run(attend, Killed(step, "after"))
        if code == 0:
            break
        assert code == -signal.SIGKILL, log()
        assert main(["resume", out] if os.path.exists(f"{out}.job/job") else attend) == 0
        assert content(out) == expected, step
        assert set(os.listdir()) == {"part-0.nc", "part-1.nc", "run.log", out}
    assert step > 8


def peak_of_copy(path, out):
    def normalize(name, out):
        cqsa.map_rows(np.negative, f"{name}:/x", out=out, memory="8MiB", device="cpu")

    normalize(f"{path}/short.nc", f"{path}/warm-{out}")
    return added_by(normalize, f"{path}/long.nc", f"{path}/{out}")


@pytest.mark.slow
@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
@pytest.mark.parametrize("kind", ["numbers", "texts"])
def test_long_coordinates_are_copied_within_the_budget(out, kind, tmp_path):
    """As a whole, either coordinate takes more than 25 MiB."""
    labels = np.arange(1 << 22) if kind == "numbers" else np.char.zfill(np.arange(1 << 18).astype(str), 50)
    data = xarray.DataArray(np.ones((len(labels), 1), "f4"), {"token": labels}, ("token", "value"), name="x")
    by_name(data[:10], "short.nc")
    by_name(data, "long.nc")
    assert in_fresh_process(peak_of_copy, str(tmp_path), out, steady_heap=False) <= 8 << 20
    np.testing.assert_array_equal(load(out).token, labels)
