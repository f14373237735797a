"""Store outputs and jobs of points that 9495188 took without their meaning: other units, or a bare netCDF dimension.

PYTHONPATH=CHECKOUT python tests/releases/store_units.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import netCDF4
import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

# The variables that each job has as q and k.
JOBS = {"units": ("in_m", "in_km"), "dimension": ("time", "in_km")}


def write():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("time", 600)
        for unit in ("m", "km"):
            variable = file.createVariable(f"in_{unit}", "f4", "time")
            variable[:] = np.arange(600) % 17 / 4
            variable.units = unit


def attend(name, out):
    q, k = (f"x.nc:/{variable}" for variable in JOBS[name])
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    return cqsa.attention(q, k, k, score=cqsa.gaussian(2.0), device="cpu", out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-units.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                write()
                points = stopped_at(None, partial(attend, name, "finished.h5"))
                stopped_at(points // 2, partial(attend, name, "out.h5"))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
