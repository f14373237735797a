"""Store a stopped job whose inputs were open Zarr arrays with the attribute ``layout``, which releases ignored.

PYTHONPATH=CHECKOUT:tests:tests/releases python -P tests/releases/store_open_zarr.py COMMIT
"""

import os
import shutil
import sys
import tarfile
from contextlib import chdir
from tempfile import TemporaryDirectory

import numpy as np
import zarr
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((3, 40, 4))
BIAS = np.random.default_rng(1).standard_normal((3, 40, 40))


def attend():
    x = zarr.create_array("x.zarr", data=X, attributes={"layout": "nhd"}, overwrite=True)
    bias = zarr.create_array("bias.zarr", data=BIAS, attributes={"layout": "nhd"}, overwrite=True)
    options = cqsa.Options(durable=True, threads=1, lanes=3)
    return cqsa.attention(x, x, x, bias=bias, out="out.h5", device="cpu", memory="64MiB", options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with (
        tarfile.open(STORED / f"{sys.argv[1]}-open-zarr.tar.xz", "w:xz") as archive,
        TemporaryDirectory() as folder,
        chdir(folder),
    ):
        stopped_at(1, attend)
        print(repr(cqsa.status("out.h5")))
        shutil.rmtree("x.zarr")
        shutil.rmtree("bias.zarr")
        archive.add(".", "job")
