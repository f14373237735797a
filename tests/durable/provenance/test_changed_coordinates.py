"""``check_inputs="full"`` also covers the coordinates that a job copies."""

import os
import shutil

import netCDF4
import numpy as np
import pytest
import xarray

import cqsa_arrays as cqsa
from cqsa_arrays.durable import running

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
FULL = cqsa.Options(durable=True, check_inputs="full")


@pytest.fixture(autouse=True)
def parts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(2):
        time = "time", np.arange(6.0) + 6 * number, {"units": "days since 2000-01-01"}
        coordinates = {"time": time, "site": ["a", "b"], "cell": (("time", "site"), np.ones((6, 2))), "height": 2}
        values = np.random.default_rng(number).standard_normal((6, 2))
        xarray.DataArray(values, coordinates, ("time", "site"), "x").to_netcdf(f"in-{number}.nc")


def edit(name, change):
    """Change a coordinate of the last part. A number keeps the size of the file."""
    with netCDF4.Dataset("in-1.nc", "a") as file:
        if change == "units":
            file[name].units = "days since 2001-01-01"
        else:
            file[name][...] += change


def attend(x, out, options=FULL):
    return cqsa.attention(x, x, x, out=out, options=options)


def gradients(x, out, options=FULL):
    return cqsa.attention_backward(x, x, x, x, out=out, options=options)


CASES = [
    (attend, "in-1.nc:/x", "out.nc", "time"),
    (attend, "in-1.nc:/x", "out.h5", "height"),
    (attend, "in-*.nc:/x", "out.zarr", "cell"),
    (gradients, "in-1.nc:/x", "out.nc", "time"),
]


@pytest.mark.parametrize(("call", "x", "out", "name"), CASES)
def test_a_finished_output_with_other_coordinates_is_not_the_result(call, x, out, name):
    call(x, out)
    os.utime("in-1.nc")
    call(x, out)
    edit(name, 100)
    with pytest.raises(cqsa.ArgumentError, match="already exists"):
        call(x, out)
    edit(name, -100)
    call(x, out)


def test_the_output_of_a_call_that_was_not_durable_and_a_change_of_units():
    attend("in-1.nc:/x", "out.nc", cqsa.Options(check_inputs="full"))
    attend("in-1.nc:/x", "out.nc")
    edit("time", "units")
    with pytest.raises(cqsa.ArgumentError, match="already exists"):
        attend("in-1.nc:/x", "out.nc")


def begin(call, x, out, options, monkeypatch):
    """Leave the job of ``out`` just before its end."""
    finish = running._finish

    def stop_at_the_output(opened):
        if opened.setup.out == out:
            raise ZeroDivisionError
        finish(opened)

    with monkeypatch.context() as patch:
        patch.setattr(running, "_finish", stop_at_the_output)
        with pytest.raises(ZeroDivisionError):
            call(x, out, options)


@pytest.mark.parametrize(("call", "x", "out", "name"), CASES)
def test_an_unfinished_job_resumes_only_with_its_coordinates(call, x, out, name, monkeypatch):
    begin(call, x, out, FULL, monkeypatch)
    edit(name, 100)
    for again in (lambda: call(x, out), lambda: cqsa.resume(out), lambda: cqsa.resume(out, check_inputs="full")):
        with pytest.raises(cqsa.StorageError, match="the inputs have other coordinates"):
            again()
    edit(name, -100)
    cqsa.resume(out)
    call(x, out)


def test_the_default_check_leaves_a_job_the_coordinates_that_it_began_with(monkeypatch):
    begin(attend, "in-1.nc:/x", "out.nc", cqsa.Options(durable=True), monkeypatch)
    edit("time", 100)
    cqsa.resume("out.nc")
    assert xarray.load_dataset("out.nc", decode_times=False).time[0] == 6


def test_arrays_in_memory(monkeypatch):
    x = xarray.load_dataarray("in-1.nc")
    begin(attend, x, "out.nc", FULL, monkeypatch)
    with pytest.raises(cqsa.StorageError, match="the inputs have other coordinates"):
        attend(x.assign_coords(site=["a", "c"]), "out.nc")
    assert list(xarray.load_dataset(attend(x, "out.nc").stored.path).site) == ["a", "b"]


@pytest.mark.parametrize(("call", "x", "out", "name"), CASES)
def test_verify_checks_the_coordinates_in_full(call, x, out, name):
    call(x, out)
    assert cqsa.verify(out, check_inputs="full").passed
    edit(name, 100)
    assert cqsa.verify(out).passed
    with pytest.raises(cqsa.StorageError, match=f"another coordinate '{name}'"):
        cqsa.verify(out, check_inputs="full")


def test_verify_compares_each_coordinate_with_the_input_that_it_came_from():
    shutil.copy("in-1.nc", "same.nc")
    cqsa.attention("in-0.nc:/x", "in-1.nc:/x", "in-1.nc:/x", out="other.nc", options=FULL)
    cqsa.attention("in-1.nc:/x", "same.nc:/x", "same.nc:/x", out="out.nc", options=FULL)
    edit("time", 100)
    assert cqsa.verify("other.nc", check_inputs="full").passed  # the times of the keys were not copied
    with pytest.raises(cqsa.StorageError, match="another coordinate 'time'"):
        cqsa.verify("out.nc", check_inputs="full")


def test_verify_takes_all_labels_of_a_grid_from_the_queries():
    xarray.load_dataarray("in-0.nc").assign_coords(site=["c", "d"]).to_netcdf("keys.nc")
    keys = cqsa.patches("keys.nc:/x", 1)
    cqsa.attention(cqsa.patches("in-1.nc:/x", 1), keys, keys, out="out.nc", options=FULL)
    assert cqsa.verify("out.nc", check_inputs="full").passed
    edit("time", 100)
    with pytest.raises(cqsa.StorageError, match="another coordinate 'time'"):
        cqsa.verify("out.nc", check_inputs="full")
