"""Store outputs and stopped jobs over parts that 07f6aac accepted, and that later releases refuse in a new call.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_refused_parts.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import h5py
import numpy as np
import xarray
from h5py import h5d, h5p, h5s, h5t
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((600, 4)).round(1).astype("float32")
THIRDS = np.split(np.arange(len(X)), 3)


def labelled(rows):
    return xarray.DataArray(X[rows], {"time": rows, "channel": list("abcd")}, ("time", "channel"), "x")


# Each of these writes the parts, and returns the array that the release read from them.


def other_channels():
    parts = [labelled(THIRDS[0]).drop_vars("channel"), labelled(THIRDS[1]), labelled(THIRDS[2])[:, ::-1]]
    for number, part in enumerate(parts):
        part.to_netcdf(f"part-{number}.nc", engine="h5netcdf")
    return np.concatenate(parts)


def other_tokens():
    for number, rows in enumerate(THIRDS[::-1]):
        labelled(rows).to_netcdf(f"part-{number}.nc", engine="h5netcdf")
    return X[np.concatenate(THIRDS[::-1])]


def own_result():
    for number, rows in enumerate((X[:100], X[100:300])):
        np.save(f"part-{number}.npy", rows)
    result = cqsa.layer_norm("part-*.npy", out="part-normed.npy")
    return np.concatenate([X[:300], result])


def short_source():
    layout = h5py.VirtualLayout(X.shape, X.dtype, maxshape=(None, 4))
    for number, written in enumerate((250, 300)):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.create_dataset("x", data=X[number::2][:written], maxshape=(None, 4))
        source = h5py.VirtualSource(f"part-{number}.h5", "x", (300, 4), maxshape=(None, 4))
        layout[number : h5s.UNLIMITED : 2] = source[: h5s.UNLIMITED]
    with h5py.File("all.h5", "w") as file:
        return file.create_virtual_dataset("x", layout)[...]


def lost_source():
    for number, rows in ((0, X[:300]), (1, X[300:]), (3, X[:300])):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file["x"] = rows
    space = h5s.create_simple((1200, 4), (h5s.UNLIMITED, 4))
    space.select_hyperslab((0, 0), (h5s.UNLIMITED, 1), (300, 1), (300, 4))
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_virtual(space, b"part-%b.h5", b"x", h5s.create_simple((300, 4)))
    with h5py.File("all.h5", "w") as file:
        h5d.create(file.id, b"x", h5t.NATIVE_FLOAT, space, properties)
    return X


# For each job: what writes its parts, their name, and the operation.
JOBS = {
    "channels": (other_channels, "part-*.nc:/x", "attention"),
    "tokens": (other_tokens, "part-*.nc:/x", "attention"),
    "result": (own_result, "part-*.npy", "attention"),
    "result-in-passes": (own_result, "part-*.npy", "attention_backward"),
    "short": (short_source, "all.h5:/x", "attention"),
    "lost": (lost_source, "all.h5:/x", "attention"),
}


def compute(name, x, **arguments):
    """The values are in one file, with the labels in their true order."""
    operation = JOBS[name][2]
    arrays = (x, x, "values.nc:/x") if operation == "attention" else (x, x, x, x)
    return getattr(cqsa, operation)(*arrays, causal=True, device="cpu", **arguments)


def run_job(name, out):
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    return compute(name, JOBS[name][1], out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-refused-parts.tar.xz", "w:xz") as archive:
        for name, (write, _, _) in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                with h5py.File("as-read.h5", "w") as file:
                    file["x"] = write()
                labelled(np.arange(len(X))).to_netcdf("values.nc", engine="h5netcdf")
                points = stopped_at(None, partial(run_job, name, "finished.h5"))
                stopped_at(points * 3 // 5, partial(run_job, name, "out.h5"))
                print(name, cqsa.__version__, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
