"""Store outputs and stopped jobs that 07c8cddf (0.10.9) began with wrong readings, and similar ones that are right.

PYTHONPATH=CHECKOUT:tests:tests/releases python -P tests/releases/store_wrong_readings.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import anndata
import h5py
import ml_dtypes
import netCDF4
import numpy as np
import pandas as pd
import xarray as xr
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

LENGTH = 420
X = np.random.default_rng(0).integers(-8, 8, (LENGTH, 2)) / 4
STEPS = np.arange(LENGTH)
IS_EVEN = STEPS % 2 == 0


def saved(name, values, **attributes):
    with h5py.File("x.h5", "a") as file:
        file[name] = values
        file[name].attrs.update(attributes)
    return f"x.h5:/{name}"


def in_parts(names, parts):
    for name, part in zip(names, parts, strict=True):
        part.to_netcdf(f"part-{name}.nc")


def series(first, stations=("Oslo", "Rome")):
    rows = STEPS[first : first + LENGTH // 2]
    return xr.DataArray(X[rows], {"time": rows, "station": list(stations)}, name="x")


def write():
    saved("x", X)
    saved("gaps", np.where(STEPS[:, None] == 5, -99, X), nodata=-99)
    saved("no_gaps", X, nodata=-99)
    saved("bits", X.astype(ml_dtypes.bfloat16).view("u2"), dtype="torch.bfloat16")
    saved("column", IS_EVEN[:, None])
    saved("single", X.astype("float32"))
    saved("vector", X[:, 0], units="km")
    saved("nanoseconds", 1_700_000_000_000_000_000 + 50 * STEPS[:, None])
    saved("january", STEPS // 10, units="days since 2020-01-01")
    saved("february", STEPS // 10, units="days since 2020-02-01")
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("time", LENGTH)
        file.createVariable("short", "f4", "time")[:-1] = X[:-1, 0]
        file.createVariable("whole", "f4", "time")[:] = X[:, 0]
        flags = file.createEnumType("i1", "bool", {"FALSE": 0, "TRUE": 1})
        file.createVariable("flags", flags, "time")[10:] = IS_EVEN[10:].astype("i1")
        file.createVariable("signed", "u1", "time")[:] = 200 * IS_EVEN
        file["signed"]._Unsigned = "false"
    field = xr.DataArray(np.resize(X, (4, LENGTH // 2, 2)), dims=("time", "lat", "lon"), name="x")
    field = field.assign_coords(time=np.arange(4.0), lat=STEPS[: LENGTH // 2])
    in_parts(["field-0", "field-1"], [field[:2], field[2:]])
    in_parts(["month-jan", "month-feb"], [series(0), series(LENGTH // 2)])
    in_parts(["day-1", "day-2"], [series(0), series(LENGTH // 2)])
    in_parts(["year-1", "year-2"], [series(0), series(LENGTH // 2, ("Oslo", "Cairo"))])
    for day in (1, 2):
        hours = STEPS[: LENGTH // 2] / 10
        time = xr.Variable("time", hours, {"units": f"hours since 2020-01-0{day}", "bounds": "edges"})
        xr.Dataset({"edges": (("time", "side"), hours[:, None] + [0, 0.1])}, {"time": time}).to_netcdf(f"at-{day}.nc")
    for name, types in (("query", ["B", "T"]), ("atlas", ["B", "NK", "T"])):
        cells = pd.DataFrame({"type": pd.Categorical(np.resize(types, LENGTH))}, STEPS.astype(str))
        anndata.AnnData(obs=cells).write_h5ad(f"{name}.h5ad")


def thrice(name, **keywords):
    return partial(cqsa.attention, name, name, name, **keywords)


def with_values(v, **keywords):
    return partial(cqsa.attention, "x.h5:/x", "x.h5:/x", v, **keywords)


def with_segments(query_ids, key_ids):
    return with_values("x.h5:/x", mask=cqsa.segments(query_ids, key_ids))


def in_xarray(name):
    return with_values(xr.load_dataset("x.nc")[name].variable)


# Each function returns a call that lacks only its output and its options.
WRONG = {
    "nodata": lambda: with_values("x.h5:/gaps"),
    "bfloat16": lambda: with_values("x.h5:/bits"),
    "sign": lambda: with_values("x.nc:/signed"),
    "flags": lambda: thrice("x.h5:/x", mask="x.nc:/flags"),
    "nanoseconds": lambda: thrice("x.h5:/nanoseconds", score=cqsa.gaussian(100)),
    "origins": lambda: with_segments("x.h5:/january", "x.h5:/february"),
    "categories": lambda: with_segments("query.h5ad:/obs/type/codes", "atlas.h5ad:/obs/type/codes"),
    "axis": lambda: thrice("part-field-*.nc:/x"),
    "order": lambda: thrice("part-month-*.nc:/x", causal=True),
    "stations": lambda: thrice("part-year-*.nc:/x"),
    "bounds": lambda: with_values("at-*.nc:/edges"),
    "xarray": lambda: in_xarray("short"),
}
RIGHT = {
    "unused-nodata": lambda: with_values("x.h5:/no_gaps"),
    "unused-default": lambda: in_xarray("whole"),
    "vectors": lambda: thrice("x.h5:/vector", score=cqsa.gaussian(2)),
    "column": lambda: thrice("x.h5:/x", mask="x.h5:/column"),
    "one-origin": lambda: with_segments("x.h5:/january", "x.h5:/january"),
    "pattern": lambda: thrice("part-day-*.nc:/x", causal=True),
    "chosen-axis": lambda: thrice("part-field-*.nc:/x", layout="nhd"),
    "list": lambda: thrice(cqsa.open(["part-month-feb.nc:/x", "part-month-jan.nc:/x"])),
    "widened": lambda: thrice("x.h5:/single", dtype="float64"),
}


def run_job(name, out, **options):
    call = (WRONG | RIGHT)[name]()
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0, **options)
    return call(device="cpu", out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-wrong-readings.tar.xz", "w:xz") as archive:
        for name in WRONG | RIGHT:
            with TemporaryDirectory() as folder, chdir(folder):
                write()
                points = stopped_at(None, partial(run_job, name, "finished.h5"))
                stopped_at(points // 2, partial(run_job, name, "out.h5"))
                print(name, cqsa.__version__, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
