"""Store stopped jobs whose files or columns have names that are now refused, and similar ones.

PYTHONPATH=CHECKOUT:tests:tests/releases python -P tests/releases/store_doubtful_names.py COMMIT JOB...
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

X = np.sin(np.arange(840.0)).reshape(420, 2)
DATES = ["31-01-2024.npy", "01-02-2024.npy", "02-02-2024.npy"]
MONTHS = ["12-2023.npy", "01-2024.npy", "02-2024.npy"]
SHARDS = ["1-of-4.npy", "2-of-4.npy", "4-of-4.npy"]
# The files of each job, and its keys.
PARTS = {
    "dates": (DATES, "[0-9]*.npy"),
    "listed-dates": (DATES, DATES),
    "months": (MONTHS, "[0-9]*.npy"),
    "listed-months": (MONTHS, MONTHS),
    "chosen-shards": (SHARDS, "[124]-of-4.npy"),
    "shards": (SHARDS, "*-of-4.npy"),
    "first-shards": (["1-of-4.npy", "2-of-4.npy", "3-of-4.npy"], "[1-3]-of-4.npy"),
}
KEY_COLUMNS = {"columns": ["latitude", "longitude"], "capitals": ["Lon", "Lat"]}


def save_inputs(name):
    if name in PARTS:
        for file, rows in zip(PARTS[name][0], np.split(X, 3), strict=True):
            np.save(file, rows)
        return
    for file, columns in (("q.nc", ["lon", "lat"]), ("k.nc", KEY_COLUMNS[name])):
        xr.DataArray(X, dims=("point", "axis"), coords={"axis": columns}, name="x").to_netcdf(file)


def run_job(name, out, **options):
    q, k = [cqsa.open(PARTS[name][1])] * 2 if name in PARTS else ["q.nc:/x", "k.nc:/x"]
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0, **options)
    return cqsa.attention(q, k, k, causal=True, out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    # One folder holds all jobs: the archive would take a reused inode for a link.
    with (
        tarfile.open(STORED / f"{sys.argv[1]}-doubtful-names.tar.xz", "w:xz") as archive,
        TemporaryDirectory() as folder,
        chdir(folder),
    ):
        for name in sys.argv[2:]:
            os.mkdir(name)
            with chdir(name):
                save_inputs(name)
                points = stopped_at(None, partial(run_job, name, "finished.h5"))
                stopped_at(points // 2, partial(run_job, name, "out.h5"))
            archive.add(name)
