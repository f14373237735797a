"""Store outputs and stopped jobs that have hashed their inputs by default, for releases from 299b0d4 on.

    PYTHONPATH=CHECKOUT:tests python tests/releases/store_hashes.py COMMIT

Each input goes through another reader, and all must keep giving the stored hashes.
"""

import os
import sys
import tarfile
from contextlib import ExitStack, chdir
from functools import partial
from tempfile import TemporaryDirectory

import h5py
import numpy as np
import zarr
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.resize(np.random.default_rng(0).integers(-8, 8, 1009), (2, 3000, 8)).astype("f4") / 8
OPTIONS = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)
# The name of each input that a job finds by itself.
NAMED = {
    "contiguous": "x.h5:/x",
    "default-chunks": "x.h5:/x",
    "gzip": "x.h5:/x",
    "parts": "part-*.h5:/x",
    "zarr": "x.zarr",
}
JOBS = [*NAMED, "numpy", "h5py", "h5py-writable"]


def write(name, x):
    if name == "zarr":
        zarr.create_array("x.zarr", data=x, chunks=(1, 1000, 8), overwrite=True)
    elif name == "parts":
        for number, part in enumerate(np.split(x, 2, axis=1)):
            with h5py.File(f"part-{number}.h5", "w") as file:
                file.create_dataset("x", data=part, chunks=True)
    elif name == "numpy":
        np.save("x.npy", x)
    else:
        with h5py.File("x.h5", "w") as file:
            chunks = None if name == "contiguous" else True
            file.create_dataset("x", data=x, chunks=chunks, compression="gzip" if name == "gzip" else None)


def attend(name, out):
    with ExitStack() as files:
        if name in NAMED:
            x = NAMED[name]
        elif name == "numpy":
            x = np.load("x.npy")
        else:
            x = files.enter_context(h5py.File("x.h5", "r+" if name == "h5py-writable" else "r"))["x"]
        return cqsa.attention(x, x, x, mask=cqsa.window(2000, 0), device="cpu", out=out, options=OPTIONS)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-hashes.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                write(name, X)
                points = stopped_at(None, partial(attend, name, "finished.h5"))
                stopped_at(points * 3 // 5, partial(attend, name, "out.h5"))
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
