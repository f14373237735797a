"""Store outputs, stopped jobs and pickles of the inputs with fill values that 07f6aac has accepted.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_fill_values.py COMMIT
"""

import os
import pickle
import sys
import tarfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import netCDF4
import numpy as np
import xarray
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

INTEGERS = np.random.default_rng(0).integers(-4, 5, (600, 2))
GAPS = np.where(np.arange(600)[:, None] == 599, np.nan, INTEGERS / 4)


def netcdf(values, dtype, parts=1, **attributes):
    """Masked elements get the default fill value."""
    for number, part in enumerate(np.split(values, parts)):
        with netCDF4.Dataset(f"x-{number}.nc", "w") as file:
            dims = file.createDimension("time", len(part)), file.createDimension("station", 2)
            file.createVariable("time", "i4", ("time",))[:] = np.arange(len(part)) + number * len(part)
            file.createVariable("x", dtype, dims)[:] = np.ma.masked_invalid(part)
            file["x"].setncatts(attributes)
    return "x-0.nc:/x" if parts == 1 else "x-*.nc:/x"


def zarr(values, dtype, parts=1):
    for number, part in enumerate(np.split(values, parts)):
        data = xarray.Dataset({"x": (("time", "station"), part)})
        data.to_zarr(f"x-{number}.zarr", encoding={"x": {"dtype": dtype, "_FillValue": -99}}, consolidated=False)
    return "x-0.zarr/x" if parts == 1 else "x-*.zarr/x"


# For each job, its values, their stored type, and the function that writes them.
JOBS = {
    "default-fill": (GAPS, "f4", netcdf),
    "default-fill-parts": (GAPS, "f4", partial(netcdf, parts=2)),
    "neutral-packing": (INTEGERS, "i2", partial(netcdf, scale_factor=np.float32(1), add_offset=np.float32(0))),
    "zarr-floats": (GAPS, "f4", zarr),
    "zarr-integers": (INTEGERS, "i2", zarr),
    "zarr-integer-parts": (INTEGERS, "i2", partial(zarr, parts=2)),
}


def attend(x, out):
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    return cqsa.attention(x, x, x, score=cqsa.gaussian(2), causal=True, device="cpu", out=out, options=options)


def out_name(name):
    return "out.zarr" if name.endswith("parts") else "out.h5"


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-fill-values.tar.xz", "w:xz") as archive:
        for name, (values, dtype, write) in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                x = write(values, dtype)
                Path("name").write_text(x, encoding="utf-8")
                Path("array.pickle").write_bytes(pickle.dumps(cqsa.open(x)))
                points = stopped_at(None, partial(attend, x, "finished.h5"))
                stopped_at(points // 2, partial(attend, x, out_name(name)))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
