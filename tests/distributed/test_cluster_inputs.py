"""What a call asks of Ray, and how open arrays reach workers. A stand-in for Ray runs pickled tasks in this process."""

import os
from contextlib import nullcontext

import h5py
import ml_dtypes
import numpy as np
import pytest
import xarray
import zarr
from support.cases.part_files import join_virtually, save_parts
from support.ray_stand_in import Crashed, Ray
from support.systems import require_posix

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend, run

X = np.random.default_rng(0).standard_normal((2, 40, 4), "f4")
GIB, MIB = 1 << 30, 1 << 20


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)


def on_cluster(q, k="x.npy", v="x.npy", ray=None, **arguments):
    return attend(ray or Ray(), q, k, v, **{"out": "out.h5", "memory": "1GiB", "lanes": 1} | arguments)


@pytest.mark.parametrize(
    ("nodes", "arguments", "cpus", "memory"),
    [
        ([], {}, 1, GIB + 302 * MIB),
        ([{"CPU": 8, "memory": 9 * GIB}], {"options": cqsa.Options(threads=4)}, 4, GIB + 308 * MIB),
        ([{"memory": 9 * GIB}, {"CPU": 2, "memory": GIB}], {"options": cqsa.Options(threads=4)}, 2, GIB),
        ([], {"resources": {"CPU": 3, "memory": 5}}, 3, 5),
        ([], {"resources": {"GPU": 1}, "options": cqsa.Options(host_memory="2GiB")}, 1, 2 * GIB + 502 * MIB),
    ],
)
def test_tasks_reserve_their_threads_and_memory(nodes, arguments, cpus, memory):
    on_cluster("x.npy", ray=(ray := Ray(*nodes)), retries=5, **arguments)
    assert (ray.asked["num_cpus"], ray.asked["memory"], ray.asked["resources"]) == (cpus, memory, {})
    assert (ray.asked["max_retries"], ray.asked["retry_exceptions"]) == (5, True)


@pytest.mark.parametrize(("retries", "dies_in", "survives"), [(1, 2, True), (0, 2, False), (1, 1, False)])
def test_a_task_that_ray_gives_up_is_replaced_if_work_was_committed(retries, dies_in, survives):
    """The first task begins the job, and the second commits a lane."""
    tasks = []

    def count_and_die():
        tasks.append(None)
        if len(tasks) == dies_in:
            raise Crashed

    with nullcontext() if survives else pytest.raises(Crashed):
        on_cluster("x.npy", ray=Ray(after_task=count_and_die), retries=retries, lanes=2)
    assert os.path.exists("out.h5") == survives


def h5py_array(mode="r"):
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("a:b/x", data=X, compression="gzip")
    return h5py.File("x.h5", mode)["a:b/x"]


def zipped_zarr():
    with zarr.storage.ZipStore("x.zip", mode="w") as store:
        zarr.create_array(store, name="x", data=X)
    return zarr.open_array(zarr.storage.ZipStore("x.zip"), path="x", mode="r")


def written_map():
    mapped = np.memmap("x.bin", "f4", "w+", offset=16, shape=(2, *X.shape))
    mapped[1] = X
    return mapped[1]


def sliced_map():
    np.save("all.npy", np.stack([-X, X, 2 * X]))
    return np.load("all.npy", mmap_mode="r")[1]


def fortran_map():
    np.save("f.npy", np.asfortranarray(X))
    return np.load("f.npy", mmap_mode="r")


@pytest.mark.parametrize(
    "make",
    [
        h5py_array,
        zipped_zarr,
        written_map,
        sliced_map,
        fortran_map,
        lambda: zarr.create_array("x.zarr", name="a/x", data=X),
    ],
)
def test_open_arrays_are_read_where_they_are(make):
    np.testing.assert_allclose(on_cluster(make()), cqsa.attention(X, X, X), atol=1e-6)
    assert not os.path.exists("out.h5.inputs")


def replaced_map():
    require_posix("replacing a file that is mapped")
    np.save("m.npy", X)
    np.save("new.npy", -X)
    mapped = np.load("m.npy", mmap_mode="r")
    os.replace("new.npy", "m.npy")
    return mapped


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (lambda: h5py_array("r+"), "Close it, and pass"),
        (lambda: np.load("x.npy", mmap_mode="r")[:, ::-1], "np.save"),
        (lambda: np.load("x.npy", mmap_mode="c"), "np.save"),
        (replaced_map, "np.save"),
        (lambda: zarr.create_array({}, data=X), "name of its file"),
        (lambda: xarray.DataArray(X.astype("c8")), "astype"),
        (lambda: xarray.DataArray(X, attrs={"scale_factor": 2}), "scale_factor"),
    ],
)
def test_arrays_that_workers_would_read_differently_are_refused(make, advice):
    with pytest.raises(cqsa.ArgumentError, match=advice):
        on_cluster(make())


@pytest.mark.filterwarnings("ignore:.*not part in the Zarr format 3")  # zarr 3.0, of labels that are text
def test_xarray_keeps_its_selection_decoding_and_names():
    times = np.arange(40).astype("M8[D]").astype("M8[ns]")
    whole = xarray.DataArray(X, {"time": times, "head": ["a", "b"]}, ("head", "time", "feature"), "x")
    whole.to_netcdf("x.nc", encoding={"x": {"dtype": "i2", "scale_factor": 0.01, "_FillValue": -999}})
    with xarray.open_dataarray("x.nc") as k:
        q, v = k[:, 5:9], whole.transpose("time", "feature", "head").chunk(time=7)
        np.testing.assert_allclose(on_cluster(q, k, v), cqsa.attention(q, k, v), atol=1e-6)
        assert cqsa.verify("out.h5").passed
        for other in (whole[::-1], whole[:, ::-1]):  # without a cluster, these are reordered
            with pytest.raises(cqsa.ArgumentError, match="label"):
                on_cluster(q, k, other, out="other.h5")


def test_a_forward_pass_in_memory_is_refused_by_its_name():
    with pytest.raises(
        cqsa.ArgumentError, match=r"^forward: workers can only read arrays in files, but this is statistics in memory"
    ):
        run(Ray(), cqsa.attention_backward, *["x.npy"] * 4, forward=cqsa.statistics(X, X, X), out="o.h5", memory="1GiB")


def test_an_operation_that_writes_no_file_is_refused_by_its_name():
    with pytest.raises(
        cqsa.ArgumentError, match=r"^operation: statistics writes no file, so it cannot run on a cluster"
    ):
        run(Ray(), cqsa.statistics, *["x.npy"] * 3, out="o.h5", memory="1GiB")


def test_lazy_bfloat16_and_fill_values():
    q = xarray.DataArray(X.astype(ml_dtypes.bfloat16))
    np.testing.assert_array_equal(on_cluster(q, q, q), cqsa.attention(q, q, q), strict=True)
    marked = xarray.DataArray(X, attrs={"_FillValue": X[1, 3, 0]})
    assert np.argwhere(np.isnan(on_cluster(marked, out="marked.h5")[..., 0])).tolist() == [[1, 3]]


@pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
def test_copies_do_not_lose_units_or_the_names_of_levels():
    grid = xarray.DataArray(np.arange(9.0).reshape(3, 3), {"y": range(3), "x": range(3)}, attrs={"units": "km"})
    k = grid.stack(point=("y", "x"))
    with pytest.raises(cqsa.ArgumentError, match=r"levels \('x', 'y'\)"):
        on_cluster(k, k, grid.stack(point=("x", "y")))
    with pytest.raises(cqsa.ArgumentError, match="it has the unit 'm', but k has 'km'"):
        on_cluster(k.assign_attrs(units="m"), k, k, score=cqsa.gaussian(1.0))


def test_parts_and_transposed_arrays_reach_the_workers():
    x = X[0]
    pattern = save_parts(x, (15, 25))
    join_virtually("all.h5", x, (15, 25))
    with h5py.File("all.h5") as file:
        out = on_cluster(pattern, file["x"], save_parts(x.T, (1, 39), "npy", "last", 1) + ".T", lanes=2)
    assert np.allclose(out, cqsa.attention(x, x, x), atol=1e-5)
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("chunks", [None, {}], ids=["xarray", "dask"])
@pytest.mark.parametrize("argument", ["q", "bias", "mask"])
def test_the_file_behind_a_copied_array_is_kept(argument, chunks):
    arrays = {"q": X, "bias": X[0, :, 0], "mask": X[0, :, 0] > 0}
    dimensions = ("head", "time", "site") if argument == "q" else ("time",)
    xarray.Dataset(dict.fromkeys(("tas", "pr"), (dimensions, arrays[argument]))).to_netcdf("data.nc")
    with xarray.open_dataset("data.nc", chunks=chunks) as data:
        arguments = {"q": "x.npy", argument: data.tas, "out": "data.nc"}
        with pytest.raises(cqsa.ArgumentError, match=r"already exists, and an input is read from it\. Choose"):
            on_cluster(**arguments)
        with pytest.raises(cqsa.ArgumentError, match="It also holds /pr"):
            on_cluster(**arguments, options=cqsa.Options(overwrite=True))
    assert sorted(os.listdir()) == ["data.nc", "x.npy"]


def test_a_file_of_nothing_but_copied_arrays_is_replaced():
    require_posix("replacing an open file")
    xarray.Dataset(dict.fromkeys("qkv", (("head", "time", "site"), X))).to_netcdf("data.nc")
    with xarray.open_dataset("data.nc") as data:
        result = on_cluster(data.q, data.k, data.v, out="data.nc", options=cqsa.Options(overwrite=True))
    np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-5)
