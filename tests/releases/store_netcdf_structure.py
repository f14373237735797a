"""Store outputs and stopped jobs over netCDF files that 52b292f read in another way than a new call does.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_netcdf_structure.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import ExitStack, chdir
from functools import partial
from tempfile import TemporaryDirectory

import h5netcdf
import h5py
import netCDF4
import numpy as np
import xarray
import zarr
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.random.default_rng(0).integers(-4, 5, (600, 2)) / 4
# Every query but the first few sees this gap, so a job that changed its meaning midway would mix NaN with numbers.
GAP = np.ma.masked_where(np.arange(X.size).reshape(X.shape) == 10, X)


def netcdf(path, values, first=0, unwritten=0, stations=("ab", "cd"), **settings):
    with netCDF4.Dataset(path, "w") as file:
        file.createDimension("time", None)
        file.createDimension("station", 2)
        file.createDimension("character", 2)
        length = len(values) + unwritten
        file.createVariable("time", "i4", ("time",))[:] = first + np.arange(length)
        characters = np.array(stations, "S2").view("S1").reshape(2, 2)
        file.createVariable("station", "S1", ("station", "character"))[:] = characters
        file.createVariable("x", "f8", ("time", "station"), chunksizes=(100, 2), **settings)[: len(values)] = values


def short():
    netcdf("x.nc", X, unwritten=7)


def short_pairs():
    short()
    with netCDF4.Dataset("x.nc", "a") as file:
        file.createDimension("key", 1)
        file.createVariable("bias", "f8", ("time", "key"))[: len(X)] = X[:, :1]
        file.createVariable("mask", "i1", ("time", "key"))[: len(X)] = X[:, 1:] < 1


def short_parts():
    netcdf("x-0.nc", X[:300], unwritten=7)
    netcdf("x-1.nc", X[300:], first=307)


def not_prefilled():
    netcdf("x.nc", GAP, fill_value=False)
    netcdf("points.nc", X)


def other_stations():
    netcdf("x-0.nc", X[:300])
    netcdf("x-1.nc", X[300:], first=300, stations=("cd", "ab"))


def missing_time():
    times = np.where(GAP.mask, np.timedelta64("NaT"), (4 * X).astype("m8[D]")) + np.datetime64("2020-01-01", "ns")
    xarray.Dataset({"x": (("time", "station"), times)}).to_zarr("x.zarr", consolidated=False)
    netcdf("points.nc", X)


def in_netcdf(library):
    def open_variable(name, stack):
        path, _, variable = name.partition(":/")
        return stack.enter_context(library(path, "r"))[variable]

    return open_variable


def in_zarr(name, stack):
    return zarr.open_array(name, mode="r") if ".zarr" in name else name


def by_name(name, stack):
    return name


# For each job: what writes its files, the names of its inputs, and how the call gets them. Four inputs are gradients.
JOBS = {
    "short": (short, ["x.nc:/x"] * 3, by_name),
    "short-pairs": (short_pairs, ["x.nc:/x"] * 3, by_name),
    "short-parts": (short_parts, ["x-*.nc:/x"] * 3, by_name),
    "short-in-passes": (short, ["x.nc:/x"] * 4, by_name),
    "short-h5py": (short, ["x.nc:/x"] * 3, in_netcdf(h5py.File)),
    "not-prefilled": (not_prefilled, ["points.nc:/x", "points.nc:/x", "x.nc:/x"], by_name),
    "not-prefilled-in-passes": (not_prefilled, ["points.nc:/x"] * 3 + ["x.nc:/x"], by_name),
    "not-prefilled-h5netcdf": (not_prefilled, ["points.nc:/x", "points.nc:/x", "x.nc:/x"], in_netcdf(h5netcdf.File)),
    "missing-time": (missing_time, ["points.nc:/x", "points.nc:/x", "x.zarr/x"], by_name),
    "missing-time-zarr": (missing_time, ["points.nc:/x", "points.nc:/x", "x.zarr/x"], in_zarr),
    "stations": (other_stations, ["x-0.nc:/x", "x-1.nc:/x", "x-1.nc:/x"], by_name),
    "stations-parts": (other_stations, ["x-*.nc:/x"] * 3, by_name),
    "stations-netCDF4": (other_stations, ["x-0.nc:/x", "x-1.nc:/x", "x-1.nc:/x"], in_netcdf(netCDF4.Dataset)),
}


def run_job(name, out):
    _, names, get = JOBS[name]
    operation = cqsa.attention if len(names) == 3 else cqsa.attention_backward
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    pairs = {"mask": "x.nc:/mask", "bias": "x.nc:/bias"} if name == "short-pairs" else {}
    with ExitStack() as stack:
        arrays = {text: get(text, stack) for text in dict.fromkeys(names)}
        return operation(*map(arrays.get, names), causal=True, device="cpu", out=out, options=options, **pairs)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-netcdf-structure.tar.xz", "w:xz") as archive:
        for name, (write, _, _) in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                write()
                points = stopped_at(None, partial(run_job, name, "finished.h5"))
                stopped_at(points // 4 if "passes" in name else points // 2, partial(run_job, name, "out.h5"))
                print(name, cqsa.__version__, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
