"""Store a stopped job whose input was an open dataset behind a soft link to an external link.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_linked_input.py COMMIT

It is for releases from d855171 on, which record the dataset that the link leads to.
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


def write():
    with h5py.File("data.h5", "w") as file:
        file["scan/frames"] = X
        file["frames"] = -X  # has the path of the soft link
    with h5py.File("master.h5", "w") as file:
        file["detector/frames"] = h5py.ExternalLink("data.h5", "/scan/frames")
        file["frames"] = h5py.SoftLink("/detector/frames")


def attend():
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0)
    with h5py.File("master.h5") as file:
        x = file["frames"]
        return cqsa.attention(x, x, x, causal=True, device="cpu", out="out.h5", options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    archive_path = STORED / f"{sys.argv[1]}-linked-input.tar.xz"
    with tarfile.open(archive_path, "w:xz") as archive, TemporaryDirectory() as folder, chdir(folder):
        write()
        points = stopped_at(None, attend)
        os.remove("out.h5")
        stopped_at(points // 2, attend)
        print(points, repr(cqsa.status("out.h5")))
        archive.add(".", "job")
