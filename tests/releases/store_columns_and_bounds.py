"""Store stopped jobs with columns from ufuncs on patches, and with cell bounds, for releases from d7eaeb2 on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_columns_and_bounds.py COMMIT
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

IMAGE = np.random.default_rng(0).integers(-8, 8, (8, 21)).astype("f4") / 4
COLUMN_JOBS = ["mask", "window", "bias", "boolean-bias", "plain-and-column", "passes"]
# Later releases refuse to begin most of these jobs.
RELEASES_WITH_COLUMNS = ["d7eaeb2", "389a88d", "299b0d4", "ccb3ea6", "ebf2623", "07c8cddf"]
SUFFIXES = [".h5", ".nc", ".zarr"]
FIELD = xr.Dataset(
    {
        "x": (("time", "rlat", "rlon"), IMAGE.reshape(4, 6, 7), {"grid_mapping": "pole"}),
        "time_bnds": (("time", "nv"), np.arange(4.0)[:, None] + [0, 1]),
        "pole": ((), 0, {"grid_mapping_name": "rotated_latitude_longitude", "grid_north_pole_latitude": 40.0}),
    },
    {
        "time": ("time", np.arange(4.0), {"units": "days since 2000-01-01", "bounds": "time_bnds"}),
        "rlat": ("rlat", np.arange(6.0), {"standard_name": "grid_latitude", "valid_min": -90.0}),
        "rlon": ("rlon", np.arange(7.0), {"standard_name": "grid_longitude"}),
        "height": 2.0,
    },
)
OPTIONS = cqsa.Options(durable=True, threads=1, chunks=7, lanes=2, checkpoint=0, check_inputs="full")


def column_call(name):
    """Return the function, the arrays and the keywords of a job whose mask or bias has an element for each query."""
    rows = cqsa.patches(IMAGE, 3)
    values = cqsa.patches(IMAGE, 1)
    inside = np.greater(values, 0).reshape(-1, 1)
    if name == "passes":
        x = np.asarray(rows)
        return cqsa.attention_backward, (x, x, x, x), {"mask": inside}
    keywords = {
        "mask": {"mask": inside},
        "window": {"mask": cqsa.grid_window(IMAGE.shape, 2) & inside},
        "bias": {"bias": np.abs(values).reshape(1, 1, -1, 1)},
        "boolean-bias": {"bias": inside.copy()},
        "plain-and-column": {"mask": cqsa.causal() & (IMAGE < 1).reshape(-1, 1) & inside},
    }
    return cqsa.attention, (rows, rows, values), keywords[name]


def run_with_column(name, out):
    function, arrays, keywords = column_call(name)
    return function(*arrays, **keywords, device="cpu", out=out, options=OPTIONS)


def smooth_field(out):
    rows = cqsa.patches("in.nc:/x", 3)
    return cqsa.attention(rows, rows, cqsa.patches("in.nc:/x", 1), device="cpu", out=out, options=OPTIONS)


def store_job(run, suffix):
    points = stopped_at(None, partial(run, f"finished{suffix}"))
    stopped_at(points * 3 // 4, partial(run, f"out{suffix}"))
    print(repr(cqsa.status(f"out{suffix}")))


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    column_jobs = COLUMN_JOBS if sys.argv[1] in RELEASES_WITH_COLUMNS else []
    with tarfile.open(STORED / f"{sys.argv[1]}-columns-and-bounds.tar.xz", "w:xz") as archive:
        for name in (*column_jobs, "bounds"):
            with TemporaryDirectory() as folder, chdir(folder):
                if name == "bounds":
                    FIELD.to_netcdf("in.nc")
                    for suffix in SUFFIXES:
                        store_job(smooth_field, suffix)
                else:
                    store_job(partial(run_with_column, name), ".h5")
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
