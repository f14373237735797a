"""Store stopped jobs in which 28958d4d (0.11.0) read numbers of xarray as NaN, and similar ones that are right.

PYTHONPATH=CHECKOUT:tests:tests/releases python -P tests/releases/store_guessed_gaps.py COMMIT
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

LENGTH = 420
X = np.random.default_rng(0).integers(-8, 8, (LENGTH, 2)) / 4
COUNTS = np.random.default_rng(1).integers(1, 9, (LENGTH, 2))


def variable(dtype, first, **attributes):
    """Return counts that begin with ``first``, as xarray reads them from a netCDF file."""
    values = COUNTS.astype(dtype)
    values[0, 0] = first
    array = xr.DataArray(values, dims=("time", "band"), attrs=attributes)
    array.encoding = {"dtype": np.dtype(dtype), "original_shape": values.shape}
    return array


# The arrays with a first number that the release has misread, and that number.
MARKS = {
    "nodata": (partial(variable, "i2", nodata=0), 0),
    "default": (partial(variable, "f4"), 15 * 2.0**119),
    "range": (partial(variable, "f8", valid_range=[1.0, 9.0]), -99),
}
# Each takes the array, and has the name of its output.
CALLS = {
    "queries.h5": lambda array: partial(cqsa.attention, array, X, X),
    "patches.zarr": lambda array: partial(cqsa.attention, X, X, cqsa.patches(array, 1, axes=0)),
    "passes.h5": lambda array: partial(cqsa.attention_backward, X, X, array, X),
}
JOBS = [("nodata", out) for out in CALLS] + [("default", "queries.h5"), ("range", "queries.h5")]


def run_job(array, out, folder=".", **options):
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0, **options)
    return CALLS[out](array)(device="cpu", out=os.path.join(folder, out), options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-guessed-gaps.tar.xz", "w:xz") as archive:
        for mark, out in JOBS:
            make, number = MARKS[mark]
            for kind, first in (("wrong", number), ("right", 1)):
                with TemporaryDirectory() as folder, TemporaryDirectory() as other, chdir(folder):
                    points = stopped_at(None, partial(run_job, make(first), out, other))
                    stopped_at(points // 2, partial(run_job, make(first), out))
                    archive.add(".", f"{kind}-{mark}-{out}")
                    archive.inodes.clear()  # or files of the next folder become links to these
