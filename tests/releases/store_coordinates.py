"""Store outputs with coordinates and their stopped jobs, in every format that has them, for releases from 52b292f on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_coordinates.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
import xarray as xr
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

PACKED = {"dtype": "int16", "scale_factor": 1 / 256, "_FillValue": -32768}
# Each job's input, and the extension of its output.
JOBS = {
    "hdf5": ("whole.nc:/x", ".h5"),
    "netcdf": ("whole.nc:/x", ".nc"),
    "zarr": ("whole.nc:/x", ".zarr"),
    "netcdf-parts": ("part-*.nc:/x", ".nc"),
}


def draw_series():
    """Return a series of (time, site) whose values are exact when they are packed."""
    values = np.random.default_rng(0).integers(-512, 512, (900, 3)) / 256
    coordinates = {
        "time": np.datetime64("2001-01-01", "ns") + np.arange(900) * np.timedelta64(1, "D"),
        "site": ["north", "east", "south"],
        "height": ("site", [5.0, 12.5, 40.0], {"units": "m"}),
    }
    return xr.DataArray(values, coordinates, ("time", "site"), name="x")


def write():
    series = draw_series()
    series.to_netcdf("whole.nc")
    for number in range(3):
        series[300 * number : 300 * (number + 1)].to_netcdf(f"part-{number}.nc", encoding={"x": PACKED})


def attend(name, stem):
    x, suffix = JOBS[name]
    options = cqsa.Options(durable=True, threads=1, lanes=2, chunks=7, checkpoint=0)
    return cqsa.attention(x, x, x, causal=True, device="cpu", out=stem + suffix, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-coordinates.tar.xz", "w:xz") as archive:
        for name, (_, suffix) in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                write()
                points = stopped_at(None, partial(attend, name, "finished"))
                stopped_at(points * 3 // 5, partial(attend, name, "out"))
                print(name, repr(cqsa.status(f"out{suffix}")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
