"""Store a stopped job of ``map_rows``, whose record has the hash of the numbers and text that its function holds.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_held_values.py COMMIT

It is for releases from 83d580b8 on.
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.resize(np.random.default_rng(0).integers(-8, 8, 97), (40_000, 4)).astype("f4") / 8
LIMITS = (-2, 1.5)


def function_with(label):
    """Return a function that holds a value in each place that the hash covers. Its results ignore ``label``."""

    def scaled(factor, rows, shift=0.25, *, sign=1, power):
        assert label
        return np.clip(sign * factor * rows**power + shift, *LIMITS)

    return partial(scaled, np.float32(3), power=2)


def map_rows(function):
    options = cqsa.Options(durable=True, threads=1, checkpoint=0)
    return cqsa.map_rows(
        function, "x.npy", block_rows=1000, memory="4.25MiB", device="cpu", out="out.h5", options=options
    )


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    archive_path = STORED / f"{sys.argv[1]}-held-values.tar.xz"
    with tarfile.open(archive_path, "w:xz") as archive, TemporaryDirectory() as folder, chdir(folder):
        np.save("x.npy", X)
        run = partial(map_rows, function_with("first"))
        points = stopped_at(None, run)
        os.remove("out.h5")
        stopped_at(points // 2, run)
        print(points, repr(cqsa.status("out.h5")))
        archive.add(".", "job")
