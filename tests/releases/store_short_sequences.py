"""Store outputs and stopped jobs that read many short sequences at a time, or an open variable of netCDF4.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_short_sequences.py COMMIT

It is for releases from ebf2623 on. The blocks of a job depend on the memory that these reads take.
"""

import os
import sys
import tarfile
from contextlib import ExitStack, chdir
from functools import partial
from tempfile import TemporaryDirectory
from typing import NamedTuple

import h5py
import netCDF4
import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa


class Job(NamedTuple):
    shape: tuple[int, ...]
    stored_chunks: tuple[int, ...]
    memory: str
    chunks: int | None = None


JOBS = {
    "short-hdf5": Job((3000, 4, 12, 4), (10, 2, 12, 4), "4MiB"),
    "short-netcdf4": Job((3000, 4, 12, 4), (10, 2, 12, 4), "4MiB"),
    "long-netcdf4": Job((1, 2, 1500, 8), (1, 1, 250, 4), "6MiB", chunks=3),
}


def values_of(name):
    return np.resize(np.random.default_rng(0).integers(-8, 8, 97), JOBS[name].shape).astype("f4") / 8


def write(name):
    shape, chunks, *_ = JOBS[name]
    if name.endswith("hdf5"):
        with h5py.File("x.h5", "w") as file:
            file.create_dataset("x", data=values_of(name), chunks=chunks, compression="gzip")
        return
    with netCDF4.Dataset("x.nc", "w") as file:
        dimensions = ("batch", "head", "token", "feature")
        for dimension, length in zip(dimensions, shape, strict=True):
            file.createDimension(dimension, length)
        file.createVariable("x", "f4", dimensions, zlib=True, chunksizes=chunks)[:] = values_of(name)


def open_input(name, files):
    return "x.h5:/x" if name.endswith("hdf5") else files.enter_context(netCDF4.Dataset("x.nc"))["x"]


def attend(name, out):
    options = cqsa.Options(durable=True, threads=1, chunks=JOBS[name].chunks, checkpoint=0)
    with ExitStack() as files:
        x = open_input(name, files)
        return cqsa.attention(x, x, x, causal=True, device="cpu", memory=JOBS[name].memory, out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-short-sequences.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                write(name)
                points = stopped_at(None, partial(attend, name, "finished.h5"))
                stopped_at(points // 2, partial(attend, name, "out.h5"))
                print(name, points, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
