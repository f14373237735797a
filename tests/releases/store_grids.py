"""Store outputs, stopped jobs and pickles of patches and grid windows, for releases from d7eaeb2 on.

    PYTHONPATH=CHECKOUT:tests python tests/releases/store_grids.py COMMIT

``stored/COMMIT-grids.tar.xz`` gets a folder for each of ``JOBS``: the inputs, the output "finished" of a whole run, the
stopped job of "out", and their budget. ``stored/COMMIT-grids.pickle`` gets ``pickled_values``.
"""

import json
import os
import pickle
import sys
import tarfile
from collections.abc import Callable
from contextlib import chdir
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import h5py
import numpy as np
import xarray as xr
import zarr
from store_pickles import X, file_and_array
from store_release import PLAIN_AVX2, STORED, smallest_budget, stopped_at

import cqsa_arrays as cqsa

SHAPE = (8, 10, 19)
FIVE_AXES = (2, 2, 4, 5, 19)
PACKED = {"dtype": "int16", "scale_factor": 1 / 4, "add_offset": 10.0, "_FillValue": -32768}
GLOBE = ("clip", "clip", "wrap")


def cells(shape=SHAPE, dtype="float32"):
    """Return whole numbers below 16. They repeat, so that the archive is small."""
    return np.resize(np.random.default_rng(0).integers(0, 16, 1009), shape).astype(dtype)


def sea():
    return np.random.default_rng(1).random(SHAPE) < 0.8


def field():
    coordinates = {
        "time": np.datetime64("2001-01-01", "ns") + np.arange(SHAPE[0]) * np.timedelta64(1, "D"),
        "lat": ("lat", np.linspace(-45, 45, SHAPE[1]), {"units": "degrees_north"}),
        "lon": ("lon", np.linspace(0, 342, SHAPE[2]), {"units": "degrees_east"}),
    }
    return xr.DataArray(cells(), coordinates, ("time", "lat", "lon"), name="x")


def write_h5(shape=SHAPE, dtype="float32", path="x.h5", **storage):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=cells(shape, dtype), **storage)


def write_long():
    """Only in so large a grid do tiles slide, with several blocks of keys in memory."""
    with h5py.File("x.h5", "w") as file:
        file["x"] = np.tile(cells((5, 10, 19), "uint8"), (60, 1, 1))


def write_with_layout():
    write_h5(dtype=">i2")
    with h5py.File("x.h5", "r+") as file:
        file["x"].attrs["layout"] = "nhd"  # patches ignore it


def write_with_masks():
    write_h5()
    with h5py.File("x.h5", "r+") as file:
        file["sea"] = sea()
        file["flags"] = sea().astype("u1")
        file["bias"] = cells()[::-1] / 8


def write_rows():
    with h5py.File("x.h5", "w") as file:
        file["x"] = cells((np.prod(SHAPE), 3)) / 8


def write_field():
    field().to_netcdf("x.nc")


def write_packed():
    coast = field().where(sea())
    encoding = {"x": {**PACKED, "zlib": True, "chunksizes": (3, 4, 19)}, "coast": PACKED}
    xr.Dataset({"x": field(), "coast": coast, "sea": coast.notnull()}).to_netcdf("x.nc", encoding=encoding)


def write_packed_parts():
    for number, times in enumerate([slice(3), slice(3, 4), slice(4, None)]):
        encoding = {**PACKED, "add_offset": float(number)}
        field()[times].to_netcdf(f"part-{number}.nc", encoding={"x": encoding})


def write_parts():
    write_h5((8, 4, 19), path="part-0.h5")
    write_h5((8, 6, 19), path="part-1.h5", compression="gzip")


def write_zarr():
    zarr.create_array("x.zarr", data=cells(), chunks=(3, 4, 7))


def write_npy():
    np.save("x.npy", cells(dtype="float16"))


def write_gaps(shape=SHAPE, **storage):
    """A fifth of the elements are missing. If there are channels, the last is missing everywhere."""
    values = np.where(np.random.default_rng(1).random(shape) < 0.8, cells(shape), np.nan)
    if len(shape) > len(SHAPE):
        values[..., -1] = np.nan
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=values, **storage)


def write_coast_parts():
    coast = field().where(sea())
    for number, times in enumerate([slice(3), slice(3, None)]):
        coast[times].to_netcdf(f"part-{number}.nc", encoding={"x": {**PACKED, "add_offset": float(number)}})


def write_five_axes_zarr():
    zarr.create_array("x.zarr", data=cells(FIVE_AXES, "uint16"), chunks=(1, 1, 3, 4, 7))


def write_rotated():
    """A field with a grid mapping and cell bounds, which outputs keep."""
    x = field().assign_attrs(grid_mapping="pole")
    x["lat"].attrs["bounds"] = "lat_bnds"
    pole = xr.DataArray(0, attrs={"grid_mapping_name": "rotated_latitude_longitude", "grid_north_pole_latitude": 40.0})
    bounds = ("lat", "bnds"), x["lat"].values[:, None] + [-5, 5]
    xr.Dataset({"x": x, "pole": pole, "lat_bnds": bounds}).to_netcdf("x.nc")


def write_nothing():
    """The inputs are in memory."""


def means(
    array, size=3, *, radius=2, edges="clip", axes=None, dtype="float32", fill=None, values=None, shown=None, **others
):
    """Return the call of non-local means. ``shown`` makes the mask from the window and the grid."""
    patch_edges = np.where(np.equal(edges, "wrap"), "wrap", "reflect").tolist()
    rows = cqsa.patches(array, size, axes=axes, edges=patch_edges, dtype=dtype, fill=fill)
    v = cqsa.patches(array if values is None else values, 1, axes=axes, dtype=dtype, fill=fill)
    mask = cqsa.grid_window(rows.grid, radius, edges=edges)
    if shown is not None:
        mask = shown(mask, rows.grid)
    bandwidth = 4.0 * rows.shape[1] ** 0.5
    return partial(cqsa.attention, rows, rows, v, score=cqsa.gaussian(bandwidth), mask=mask, **others)


def with_keys(name):
    return lambda window, grid: window & cqsa.patches(name, 1)


def without_centre(window, grid):
    return window & ~cqsa.grid_window(grid, 0)


def with_line(window, grid):
    return window | cqsa.grid_window(grid, (0, 0, 9))


def of_pairs(operation, name, *others, fill=None):
    rows = cqsa.patches(name, 3, edges=("reflect", "reflect", "wrap"), fill=fill)
    mask = cqsa.grid_window(SHAPE, 2, edges=GLOBE)
    return partial(operation, rows, rows, *others, score=cqsa.gaussian(20.0), mask=mask)


def of_five_axes():
    rows = cqsa.patches(cells((2, 2, 19, 15, 2)) / 8, (3, 1, 1, 3), axes=(0, 1, 2, 3))
    return partial(cqsa.log_sum_exp, rows, rows, mask=cqsa.grid_window(rows.grid, 1))


def of_rows(operation, count):
    return partial(operation, *["x.h5:/x"] * count, mask=cqsa.grid_window(SHAPE, [(2, 0), 1, 3], edges=GLOBE))


class Job(NamedTuple):
    """How to ``write`` the inputs, how to make the ``call``, the extension of the output, and other options."""

    write: Callable
    call: Callable
    suffix: str = ".h5"
    options: dict = {"chunks": 7, "lanes": 2}  # noqa: RUF012
    has_files: bool = True
    memory: int | None = None  # None: the smallest
    has_gaps: bool = False  # if so, some results are NaN


RECTANGULAR = {"cover": "rectangular"}
JOBS_OF_0_7 = {
    "volume": Job(partial(write_h5, dtype="uint8"), lambda: means("x.h5:/x")),
    "sliding": Job(write_long, lambda: means("x.h5:/x", 7, radius=1), options=RECTANGULAR, memory=56 << 20),
    "rectangular": Job(write_h5, lambda: means("x.h5:/x"), options={**RECTANGULAR, "lanes": 3}),
    "float64": Job(write_with_layout, lambda: means("x.h5:/x", dtype=None, radius=[(3, 0), 1, 2])),
    "chunked": Job(partial(write_h5, chunks=(3, 4, 7), compression="gzip"), lambda: means("x.h5:/x"), ".zarr"),
    "wrapped": Job(write_field, lambda: means("x.nc:/x", edges=GLOBE), ".nc"),
    "packed": Job(write_packed, lambda: means("x.nc:/x", values="x.nc:/coast", shown=with_keys("x.nc:/sea")), ".nc"),
    "packed-parts": Job(write_packed_parts, lambda: means("part-*.nc:/x", edges=GLOBE), ".zarr"),
    "parts-of-axis-1": Job(write_parts, lambda: means(cqsa.open("part-*.h5:/x"))),
    "zarr": Job(write_zarr, lambda: means("x.zarr"), ".npy"),
    "npy": Job(write_npy, lambda: means("x.npy", dtype=None), ".safetensors"),
    "transposed": Job(partial(write_h5, SHAPE[::-1]), lambda: means("x.h5:/x.T")),
    "colours": Job(partial(write_h5, (40, 38, 3), "uint8"), lambda: means("x.h5:/x", axes=(0, 1))),
    "maps": Job(write_field, lambda: means("x.nc:/x", (1, 3), axes=("lat", "lon")), ".nc"),
    "key-mask": Job(write_with_masks, lambda: means("x.h5:/x", shown=with_keys("x.h5:/flags"), causal=True)),
    "key-bias": Job(write_with_masks, lambda: means("x.h5:/x", bias=cqsa.patches("x.h5:/bias", 1))),
    "no-centre": Job(write_h5, lambda: means("x.h5:/x", shown=without_centre)),
    "union": Job(write_h5, lambda: means("x.h5:/x", shown=with_line)),
    "log_sum_exp": Job(write_field, lambda: of_pairs(cqsa.log_sum_exp, "x.nc:/x"), ".nc"),
    "top_k": Job(write_field, lambda: of_pairs(cqsa.top_k, "x.nc:/x", 2)),
    "rows": Job(write_rows, lambda: of_rows(cqsa.attention, 3)),
    "gradients": Job(write_rows, lambda: of_rows(cqsa.attention_backward, 4)),
    # The records of these arrays have hashes of samples, whose places depend on the axes with which they are read.
    "line": Job(partial(write_h5, (1520,)), lambda: means("x.h5:/x", 27, radius=9)),
    "long-lines": Job(partial(write_h5, (2, 16_720)), lambda: means("x.h5:/x", (1, 3), radius=1)),
    "four-axes": Job(partial(write_h5, (2, 38, 15, 2)), lambda: means("x.h5:/x", (1, 3, 3), axes=(0, 1, 2))),
    "full-hash": Job(write_with_layout, lambda: means("x.h5:/x"), options={"chunks": 7, "check_inputs": "full"}),
    "numpy": Job(write_nothing, lambda: means(cells((40, 38, 3)), axes=(0, 1)), has_files=False),
    "five-axes": Job(write_nothing, of_five_axes, has_files=False),
    "xarray": Job(write_nothing, lambda: means(field(), edges=GLOBE), ".nc", has_files=False),
}
JOBS_OF_0_8 = {
    "fill": Job(write_gaps, lambda: means("x.h5:/x", fill=8), has_gaps=True),
    "fill-packed": Job(write_packed, lambda: means("x.nc:/coast", fill=8, edges=GLOBE), ".nc", has_gaps=True),
    "fill-parts": Job(write_coast_parts, lambda: means("part-*.nc:/x", fill=0), ".zarr", has_gaps=True),
    "fill-channels": Job(
        partial(write_gaps, (*SHAPE, 2)), lambda: means("x.h5:/x", axes=(0, 1, 2), fill=8), has_gaps=True
    ),
    "fill-top_k": Job(write_gaps, lambda: of_pairs(cqsa.top_k, "x.h5:/x", 2, fill=8), has_gaps=True),
    "fill-xarray": Job(
        write_nothing, lambda: means(field().where(sea()), fill=8), ".nc", has_files=False, has_gaps=True
    ),
    "five-axes-h5": Job(partial(write_h5, FIVE_AXES), lambda: means("x.h5:/x", (1, 1, 3, 3, 3), radius=1)),
    "five-axes-zarr": Job(write_five_axes_zarr, lambda: means("x.zarr", (1, 3, 3, 3), axes=(0, 2, 3, 4)), ".zarr"),
    "rotated": Job(write_rotated, lambda: means("x.nc:/x"), ".nc"),
    "rotated-zarr": Job(write_rotated, lambda: means("x.nc:/x"), ".zarr"),
}
JOBS = JOBS_OF_0_7 | JOBS_OF_0_8


def settings_of(name, stem):
    job = JOBS[name]
    options = cqsa.Options(durable=True, threads=1, checkpoint=0, **job.options)
    return {"device": "cpu", "out": stem + job.suffix, "options": options}


def plan_of(call, **settings):
    """Return the plan of the pass that takes the most memory."""
    return max(call.func.plan(*call.args, **call.keywords, **settings), key=lambda plan: plan.memory_bytes)


def store_job(name):
    JOBS[name].write()
    call = JOBS[name].call()
    memory = JOBS[name].memory
    if memory is None:
        memory = smallest_budget(lambda memory: plan_of(call, memory=memory, **settings_of(name, "finished")))
    Path("memory.json").write_text(json.dumps(memory))
    points = stopped_at(None, partial(call, memory=memory, **settings_of(name, "finished")))
    stopped_at(points * 3 // 5, partial(call, memory=memory, **settings_of(name, "out")))
    print(name, memory, points, repr(cqsa.status("out" + JOBS[name].suffix)))


def small_grid():
    return cells((3, 4, 5), "float64")


def pickled_values():
    """Return patches and masks of ``small_grid``, and plans of calls with them."""
    grid = small_grid()
    window = cqsa.grid_window(grid.shape, [(1, 0), 1, 2], edges=GLOBE)
    patches = {
        "reflect": cqsa.patches(grid, 3),
        "wrap": cqsa.patches(grid.astype("u1"), (1, 3, 5), edges=("reflect", "wrap", "wrap"), dtype="float32"),
        "channels": cqsa.patches(grid, 3, axes=(0, 2)),
        "xarray": cqsa.patches(xr.DataArray(grid, dims=("t", "y", "x")), 3, axes=("y", "x")),
        "fill": cqsa.patches(np.where(grid > 3, grid, np.nan), 3, fill=-1),
        "five axes": cqsa.patches(grid.reshape(3, 2, 2, 1, 5), (1, 1, 3, 1, 3)),
    }
    masks = {
        "window": window,
        "causal": window & cqsa.causal(),
        "no centre": without_centre(window, grid.shape),
        "union": window | cqsa.grid_window(grid.shape, (2, 0, 0)),
        "keys": cqsa.patches(grid > 3, 1),
        "window and keys": window & cqsa.patches(grid > 3, 1),
        "window and other keys": window & ~cqsa.patches(grid > 3, 1),
    }
    plans = {name: plan_of(means(grid, shown=lambda *_, mask=mask: mask), device="cpu") for name, mask in masks.items()}
    plans["gradients"] = cqsa.attention_backward.plan(*[grid.reshape(-1, 1)] * 4, mask=window, device="cpu")[-1]
    return {"patches": patches, "masks": masks, "plans": plans}


def attend_small_grid(mask):
    rows = small_grid().reshape(-1, 1) / 8
    return cqsa.attention(rows, rows, rows, mask=mask, device="cpu")


def patches_of_file():
    """Return the bytes of "x.h5", which holds ``X``, and patches that refer to it as ``file_and_array`` does."""
    content, array = file_and_array()
    return content, replace(cqsa.patches(X, 3, axes=(1, 2)), array=array)


def store_pickles(commit):
    values = pickled_values()
    values["results"] = {name: attend_small_grid(mask) for name, mask in values["masks"].items()}
    values["file"] = patches_of_file()
    (STORED / f"{commit}-grids.pickle").write_bytes(pickle.dumps(values))


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    store_pickles(sys.argv[1])
    with tarfile.open(STORED / f"{sys.argv[1]}-grids.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(name)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
