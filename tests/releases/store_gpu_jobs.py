"""Store stopped jobs of a mock GPU, for releases from 07f6aac on. tests/gpu/test_gpu_stored_jobs.py resumes them.

export PYTHONPATH=CHECKOUT:tests:tests/releases
python -P -m support.mock_cuda --gpus=90 tests/releases/store_gpu_jobs.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
from store_release import STORED, stopped_at

import cqsa_arrays as cqsa

INPUTS = "q.npy", "k.npy", "v.npy"
# The queries, keys, head dimension and value dimension of each job, and its score or mask.
JOBS = {
    "long-keys": ((384, 384, 260, 130), {}),
    "long-values": ((384, 384, 260, 260), {}),
    "distances": ((25_000, 384, 9, 1), {"score": cqsa.gaussian(2.0)}),
    "blocks": ((768, 768, 8, 8), {"mask": cqsa.block_sparse(np.indices((24, 24)).sum(0) % 3 == 0, 32)}),
    "labels": ((768, 768, 8, 8), {"mask": cqsa.segments(np.arange(768) % 3)}),
}
ARCHIVES = {"gpu-jobs": ("long-keys", "long-values", "distances"), "gpu-masks": ("blocks", "labels")}


def write(name):
    """Vectors repeat, so that the archive is small."""
    queries, keys, dim, value_dim = JOBS[name][0]
    random = np.random.default_rng(0)
    shapes = (queries, dim), (keys, dim), (keys, value_dim)
    for path, shape, period in zip(INPUTS, shapes, (3, 11, 13), strict=True):
        np.save(path, np.resize(random.standard_normal((period, shape[1]), "float32"), shape))


def attend(name):
    """Run the job with a budget that has no byte to spare."""
    options = cqsa.Options(durable=True, cover="cqs", chunks=3, checkpoint=0)
    arguments = {**JOBS[name][1], "device": "cuda", "out": "out.h5", "options": options}
    cqsa.attention(*INPUTS, memory=cqsa.plan(*INPUTS, **arguments).memory_bytes, **arguments)


def store(commit, kind):
    with tarfile.open(STORED / f"{commit}-{kind}.tar.xz", "w:xz") as archive:
        for name in ARCHIVES[kind]:
            with TemporaryDirectory() as folder, chdir(folder):
                write(name)
                points = stopped_at(None, partial(attend, name))
                os.remove("out.h5")
                stopped_at(points // 2, partial(attend, name))
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these


if __name__ == "__main__":
    for kind in ARCHIVES:
        store(sys.argv[1], kind)
