"""Store a stopped job whose inputs and output have relative names, in three formats and folders.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_relative_names.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from tempfile import TemporaryDirectory

import h5py
import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.resize(np.random.default_rng(0).integers(-8, 8, 97), (2, 900, 4)).astype("f4") / 8
# The call is made in the folder "work".
INPUTS = "./q.npy", "../data/k.h5:/k", "../work/../data/v-*.npy"
OUT = "../results/out.h5"


def write():
    for folder in ("work", "data", "results"):
        os.mkdir(folder)
    np.save("work/q.npy", X)
    with h5py.File("data/k.h5", "w") as file:
        file["k"] = X
    for number, part in enumerate(np.split(X, 2, axis=1)):
        np.save(f"data/v-{number}.npy", part)


def attend():
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    return cqsa.attention(*INPUTS, causal=True, device="cpu", out=OUT, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    archive_path = STORED / f"{sys.argv[1]}-relative-names.tar.xz"
    with tarfile.open(archive_path, "w:xz") as archive, TemporaryDirectory() as folder, chdir(folder):
        write()
        with chdir("work"):
            points = stopped_at(None, attend)
            os.remove(OUT)
            stopped_at(points // 2, attend)
            print(points, repr(cqsa.status(OUT)))
        archive.add(".", "job")
