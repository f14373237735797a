"""Store stopped jobs with a mask and a bias along the queries, heads or batch, for releases from 90071422 on.

PYTHONPATH=CHECKOUT:tests:tests/releases python -P tests/releases/store_named_pair_arrays.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

from store_release import PLAIN_AVX2, STORED, stopped_at
from support.cases.named_pair_arrays import CUBE, INPUTS, write_call

import cqsa_arrays as cqsa

JOBS = ("attention", "column_sums")


def write_inputs():
    return write_call(CUBE, masks=[("time",), ("batch",)], bias=("head",))


def run(operation, call):
    arrays = INPUTS if operation == "attention" else INPUTS[:2]
    options = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)
    return getattr(cqsa, operation)(*arrays, **call.keywords, device="cpu", out="out.h5", options=options)


def store_job(operation):
    job = partial(run, operation, write_inputs())
    points = stopped_at(None, job)
    os.rename("out.h5", "finished.h5")
    stopped_at(points - 2, job)
    print(operation, points, repr(cqsa.status("out.h5")))


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-named-pair-arrays.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(name)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
