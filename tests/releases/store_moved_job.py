"""Store an output and a stopped job that have moved from the CPU to a mock GPU, for releases from 299b0d4 on.

    export PYTHONPATH=CHECKOUT:tests:tests/releases
    python -P -m support.mock_cuda --gpus=90 tests/releases/store_moved_job.py COMMIT

The outputs are wider than the weights of the GPU, so only their attribute ``moved_to`` lets them verify.
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import h5py
import numpy as np
from store_release import INPUTS, PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

OPTIONS = cqsa.Options(durable=True, threads=1, chunks=3, lanes=3, checkpoint=0)


def begin_on_cpu(out):
    stopped_at(1, partial(cqsa.attention, *INPUTS, dtype="float32", device="cpu", out=out, options=OPTIONS))


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    path = STORED / f"{sys.argv[1]}-moved.tar.xz"
    with tarfile.open(path, "w:xz") as archive, TemporaryDirectory() as folder, chdir(folder):
        with h5py.File("qkv.h5", "w") as file:
            file["q"], file["k"], file["v"] = np.random.default_rng(0).standard_normal((3, 768, 16)).astype("float16")
        begin_on_cpu("finished.h5")
        points = stopped_at(None, partial(cqsa.resume, "finished.h5", device="cuda"))
        begin_on_cpu("out.h5")
        stopped_at(points * 3 // 4, partial(cqsa.resume, "out.h5", device="cuda"))
        print(points, repr(cqsa.status("out.h5")))
        archive.add(".", "moved")
