"""Store a stopped job of f8de3c24 (0.12.0) whose queries without any weight are 0, and a mask with padded queries.

PYTHONPATH=CHECKOUT:tests:tests/releases python -P tests/releases/store_empty_means.py COMMIT
"""

import os
import pickle
import sys
import tarfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

X = np.arange(420.0)[:, None] + 1
QUERIES = 400
IS_KEY = np.arange(len(X)) % 20 < 10


def padded_window():
    return cqsa.lengths(len(X), queries=QUERIES) & cqsa.window(2, 2)


def run_job(out, **options):
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0, **options)
    mask = padded_window() & "is_key.npy"
    return cqsa.attention("x.npy", "x.npy", "x.npy", score=cqsa.gaussian(2), mask=mask, out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with (
        tarfile.open(STORED / f"{sys.argv[1]}-empty-means.tar.xz", "w:xz") as archive,
        TemporaryDirectory() as folder,
        chdir(folder),
    ):
        np.save("x.npy", X)
        np.save("is_key.npy", IS_KEY)
        Path("mask.pickle").write_bytes(pickle.dumps(padded_window()))
        points = stopped_at(None, partial(run_job, "finished.h5"))
        stopped_at(points // 2, partial(run_job, "out.h5"))
        archive.add(".", "job")
