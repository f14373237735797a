"""Store outputs and stopped jobs of d7eaeb2 (0.7.0) whose inputs, or their coordinates, are read differently today.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_misread_inputs.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import netCDF4
import numpy as np
import pandas as pd
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

LENGTH = 450
X = np.random.default_rng(0).integers(-8, 8, (2 * LENGTH, 3)) / 4
MARKED = pd.Series(np.where(np.arange(2 * LENGTH) % 50 == 7, -9.0, X[:, 0]))
MARKED.attrs["_FillValue"] = -9.0
# Each job's q, k and v, and the extension of its output.
JOBS = {
    "parts": (["day-*.nc:/x"] * 3, ".nc"),
    "parts-zarr": (["day-*.nc:/x"] * 3, ".zarr"),
    "labels": (["day-1.nc:/x", "day-1.nc:/x", "day-2.nc:/x"], ".nc"),
    "units": (["day-1.nc:/time", "day-2.nc:/time", "day-2.nc:/x"], ".nc"),
    "series": ([X, X, MARKED], ".h5"),
}


def write():
    """Write two files whose times overlap, with a longitude outside its valid range, cell bounds and a grid mapping."""
    for day, x in enumerate(np.split(X, 2), 1):
        with netCDF4.Dataset(f"day-{day}.nc", "w") as file:
            for name, length in (("time", LENGTH), ("site", 3), ("vertex", 2)):
                file.createDimension(name, length)
            time = file.createVariable("time", "f8", ("time",))
            time.setncatts({"units": f"hours after 2024-05-0{day}", "bounds": "hours"})
            time[:] = np.arange(LENGTH)
            file.createVariable("hours", "f8", ("time", "vertex"))[:] = np.arange(LENGTH)[:, None] + [0, 1]
            lon = file.createVariable("lon", "f4", ("site",))
            lon[:] = [10, 200, 350]
            lon.valid_range = np.float32([-180, 180])
            file.createVariable("crs", "i4").grid_mapping_name = "latitude_longitude"
            file.createVariable("x", "f8", ("time", "site"))[:] = x
            file["x"].setncatts({"coordinates": "lon", "grid_mapping": "crs"})


def attend(name, stem):
    inputs, suffix = JOBS[name]
    options = cqsa.Options(durable=True, threads=1, lanes=2, chunks=7, checkpoint=0, check_inputs="full")
    return cqsa.attention(*inputs, score=cqsa.gaussian(200), device="cpu", out=stem + suffix, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-misread-inputs.tar.xz", "w:xz") as archive:
        for name, (_, suffix) in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                write()
                points = stopped_at(None, partial(attend, name, "finished"))
                stopped_at(points * 3 // 5, partial(attend, name, "out"))
                print(name, repr(cqsa.status(f"out{suffix}")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
