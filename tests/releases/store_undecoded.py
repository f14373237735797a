"""Store outputs and jobs of inputs with scales and fill values, which dc534db and 2f2028e have read as plain numbers.

PYTHONPATH=CHECKOUT python tests/releases/store_undecoded.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import h5py
import netCDF4
import numpy as np
import zarr
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = (np.random.default_rng(0).standard_normal((600, 2)) * 8).round().astype("float32") / 8


def hdf5(attributes, **storage):
    with h5py.File("v.h5", "w") as file:
        file.create_dataset("v", data=X, **storage).attrs.update(attributes)
    return "v.h5:/v"


def netcdf():
    with netCDF4.Dataset("v.nc", "w") as file:
        variable = file.createVariable(
            "v", "f4", [file.createDimension(*one) for one in zip("td", X.shape, strict=True)]
        )
        variable[:-1] = X[:-1]  # the last row keeps the default fill value
    return "v.nc:/v"


def zarr_array(attributes, **storage):
    zarr.create_array("v.zarr", data=X, attributes=attributes, **storage)
    return "v.zarr"


# For each release and job, the attribute that was ignored and the function that writes the values.
JOBS = {
    "dc534db": {
        "scaled": ("scale_factor = 0.5", partial(hdf5, {"scale_factor": 0.5})),
        "filled": ("_FillValue = 0.125", partial(hdf5, {"_FillValue": 0.125}, compression="gzip")),
    },
    "2f2028e": {
        "scaled": ("add_offset = 3", partial(zarr_array, {"add_offset": 3})),
        "range": ("valid_max = 1", partial(zarr_array, {"valid_max": 1})),
        "filled": (
            "_FillValue = 0.125",
            partial(zarr_array, {"_ARRAY_DIMENSIONS": ["t", "d"]}, zarr_format=2, fill_value=0.125),
        ),
        "unwritten": ("_FillValue = 9.9692", netcdf),
    },
}


def attend(values, out):
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    return cqsa.attention("x.h5:/x", "x.h5:/x", values, causal=True, device="cpu", out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-undecoded.tar.xz", "w:xz") as archive:
        for name, (_, write) in JOBS[sys.argv[1]].items():
            with TemporaryDirectory() as folder, chdir(folder):
                with h5py.File("x.h5", "w") as file:
                    file["x"] = X
                values = write()
                points = stopped_at(None, partial(attend, values, "finished.h5"))
                stopped_at(points // 2, partial(attend, values, "out.h5"))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
