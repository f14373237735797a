"""A fill value of NaN, which is xarray's default, explains NaN in a result as any other fill value does."""

from contextlib import ExitStack

import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import xarray
import zarr
from support.cases.dense import stop_job
from support.command_line import run_command
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.calls.advice import missing_values
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.distributed import attend
from cqsa_arrays.durable import Share
from cqsa_arrays.storage.base.dtypes import BFLOAT16

X = np.random.default_rng(0).standard_normal((40, 3))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("WARNING", "cqsa_arrays")  # an earlier command may have enabled notices of compiling


def with_gap(values, index):
    values = values.copy()
    values[index] = np.nan
    return values


def write(path, values, encoding=None, **storage):
    """Write ``values`` with xarray, and return their name."""
    dataset = xarray.Dataset({"x": ([f"axis{axis}" for axis in range(values.ndim)], values)})
    if path.endswith(".zarr"):
        dataset.to_zarr(path, consolidated=False, **storage)
        return f"{path}/x"
    dataset.to_netcdf(path, encoding={"x": encoding or {}})
    return f"{path}:/x"


def write_hdf5(path, values, attributes):
    with h5py.File(path, "w") as file:
        file["x"] = values
        file["x"].attrs.update(attributes)
    return f"{path}:/x"


def assert_warned(caplog, text):
    [warning] = caplog.messages
    assert warning.startswith("the result has NaN, and missing values were read as NaN")
    assert text in warning


def unmasked_variable(values, files):
    write("x.nc", values)
    file = files.enter_context(netCDF4.Dataset("x.nc"))
    file.set_auto_mask(False)
    return file["x"]


def opened_by(open_file, encoding=None):
    def form(values, files):
        write("x.nc", values, encoding)
        return files.enter_context(open_file("x.nc"))["x"]

    return form


def virtual_dataset(values, files):
    write("x.nc", values)
    layout = h5py.VirtualLayout(values.shape, values.dtype)
    layout[...] = h5py.VirtualSource("x.nc", "x", values.shape)
    with h5py.File("virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return "virtual.h5:/x"


FORMS = {
    "name": lambda values, files: write("x.nc", values),
    "compressed": lambda values, files: write("x.nc", values, {"zlib": True}),
    "cqsa.open": lambda values, files: cqsa.open(write("x.nc", values)),
    "virtual": virtual_dataset,
    "Zarr 2": lambda values, files: write("x.zarr", values, zarr_format=2),
    "Zarr 3": lambda values, files: write("x.zarr", values, zarr_format=3),
    "transposed Zarr": lambda values, files: cqsa.open(write("x.zarr", values.T)).T,
    "open Zarr": lambda values, files: zarr.open_array(write("x.zarr", values), mode="r"),
    "h5py": opened_by(h5py.File),
    "compressed h5py": opened_by(h5py.File, {"zlib": True}),
    "h5netcdf": opened_by(h5netcdf.File),
    "netCDF4 without masks": unmasked_variable,
}


def test_one_gap_among_many_points_is_named(caplog):
    rng = np.random.default_rng(0)
    points = rng.random(2000)
    values = write("x.nc", with_gap(rng.normal(size=2000), 700))
    assert np.isnan(cqsa.attention(points, points, values, score=cqsa.gaussian(0.05))).all()
    assert_warned(caplog, "(v: x.nc:/x has _FillValue = NaN in token 700)")


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", ["q", "k", "v", "bias"])
def test_drawn_gaps_in_each_input_and_form(name, form, caplog):
    rng = np.random.default_rng(list((name + form).encode()))
    token = rng.integers(40)
    column = rng.integers(3)
    arrays = {"q": X, "k": X, "v": X, "bias": rng.standard_normal((40, 40))}
    values = with_gap(arrays[name].astype(rng.choice(["f4", "f8"])), (token, column))
    with ExitStack() as files:
        cqsa.attention(**arrays | {name: FORMS[form](values, files)})
    place = f"for query {token} and key {column}" if name == "bias" else f"in token {token}"
    assert_warned(caplog, f" has _FillValue = NaN {place})")
    assert f"({name}: " in caplog.text


@pytest.mark.parametrize(
    ("attributes", "mark"),
    [
        ({"missing_value": np.nan}, "missing_value"),
        ({"missing_value": [-999, np.nan]}, "missing_value"),
        ({"_FillValue": np.nan, "missing_value": -999.0}, "_FillValue"),
        ({"_FillValue": np.nan, "scale_factor": 0.5}, "_FillValue"),
    ],
)
def test_beside_other_attributes(attributes, mark, caplog):
    cqsa.attention(X, X, write_hdf5("x.h5", with_gap(X, 17), attributes))
    assert_warned(caplog, f"(v: x.h5:/x has {mark} = NaN in token 17)")


@pytest.mark.parametrize("dtype", ["f2", ">f4", BFLOAT16])
def test_other_types(dtype, caplog):
    cqsa.attention(X, X, write_hdf5("x.h5", with_gap(X, 17).astype(dtype), {"_FillValue": np.nan}))
    assert_warned(caplog, "has _FillValue = NaN in token 17")


def test_the_part_with_the_gap_is_named_once(caplog):
    write_hdf5("part-0.h5", X[:10], {})
    write_hdf5("part-1.h5", X[10:20], {"_FillValue": np.nan})
    write_hdf5("part-2.h5", with_gap(X[20:], 7), {"_FillValue": np.nan})
    cqsa.attention(X, "part-*.h5:/x", cqsa.open("part-*.h5:/x"))
    assert_warned(caplog, "(k, v: part-2.h5:/x has _FillValue = NaN in token 7)")


def resumed(x, v):
    stop_job(x, x, v)
    cqsa.resume("out.h5")


ROUTES = {
    "file": lambda x, v: cqsa.attention(x, x, v, out="out.h5"),
    "job": lambda x, v: cqsa.attention(x, x, v, out="out.h5", options=cqsa.Options(durable=True)),
    "resumed": resumed,
    "gradients": lambda x, v: cqsa.attention_backward(x, x, v, x),
    "linear": lambda x, v: cqsa.linear_attention(x, x, v),
    "causal linear": lambda x, v: cqsa.linear_attention(x, x, v, causal=True),
    "cluster": lambda x, v: attend(Ray(), x, x, v, out="out.h5", memory="1GiB", lanes=2),
}


@pytest.mark.parametrize("route", ROUTES)
def test_routes(route, caplog):
    ROUTES[route](write("x.nc", X), write("v.nc", with_gap(X, 17)))
    assert_warned(caplog, "(v: v.nc:/x has _FillValue = NaN in token 17)")


def test_the_command(caplog, capsys):
    name = write("x.nc", with_gap(X, 17))
    done = run_command(capsys, "attend", "--q", name, "--k", name, "--v", name, "-o", "out.h5")
    assert "(q, k, v: x.nc:/x has _FillValue = NaN in token 17)" in done.err + caplog.text


def test_a_kernel_matrix(caplog):
    cqsa.kernel_matrix(X, write("x.nc", with_gap(X, 17)), score=cqsa.gaussian(1))
    [warning] = caplog.messages
    assert "(y: x.nc:/x has _FillValue = NaN in token 17)" in warning


def test_no_warning_for_a_hidden_gap_or_for_other_nan(caplog):
    assert np.isfinite(cqsa.attention(X, X, write("gap.nc", with_gap(X, 17)), mask=np.arange(40) != 17)).all()
    cqsa.attention(with_gap(X, 3), X, write("whole.nc", X))
    cqsa.attention(X, X, write_hdf5("undeclared.h5", with_gap(X, 17), {}))
    assert not caplog.messages


def test_the_attribute_changes_neither_the_plan_nor_the_bits(monkeypatch):
    def outcome(attributes):
        name = write_hdf5("x.h5", X, attributes)
        return str(cqsa.plan(name, name, name, memory="64MiB")), cqsa.attention(name, name, name).tobytes()

    monkeypatch.setattr(missing_values, "_distinct_arrays", None)  # without NaN, no input is opened again
    assert outcome({"_FillValue": np.nan}) == outcome({})


def test_the_result_of_a_layer_is_not_searched(monkeypatch):
    monkeypatch.setattr(missing_values, "_has_nan", None)
    out = cqsa.rms_norm(write("x.nc", with_gap(X, 17)))
    assert np.flatnonzero(np.isnan(out).any(axis=1)).tolist() == [17]


@pytest.mark.parametrize(
    ("out", "durable"),
    [("out.h5", False), ("out.zarr", False), ("target", False), ("out.h5", True), ("out.zarr", True)],
)
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_a_result_on_disk_is_read_again_only_if_nan_was_written(out, durable, dtype, monkeypatch, caplog):
    def attend_to(values):
        target = zarr.create_array({}, shape=X.shape, dtype=dtype) if out == "target" else out
        options = cqsa.Options(overwrite=out != "target", durable=durable, chunks=3)
        cqsa.attention(X, X, write("x.nc", values), mask=cqsa.window(0, 0), dtype=dtype, out=target, options=options)

    attend_to(with_gap(X, (39, 2)))
    assert "NaN in token 39" in caplog.text
    monkeypatch.setattr(missing_values, "_has_nan", None)
    attend_to(X)


@pytest.mark.parametrize("token", [0, 39])
def test_nan_that_an_earlier_run_has_written_is_explained(token, caplog):
    inputs = X, X, write("x.nc", with_gap(X, token))
    options = cqsa.Options(durable=True, lanes=2, cover="rectangular")
    keywords = {"mask": cqsa.window(0, 0), "out": "out.h5", "options": options}
    work_on(cqsa.attention.request(*inputs, **keywords), Share(most_lanes=1, finishes=False))
    assert not caplog.text
    cqsa.attention(*inputs, **keywords)
    assert f"NaN in token {token}" in caplog.text
