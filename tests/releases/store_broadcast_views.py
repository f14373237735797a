"""Store outputs and stopped jobs that have hashed a broadcast view. Release f8de3c24 hashed all its elements.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_broadcast_views.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from dataclasses import replace
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

N = 1500
X = np.resize(np.random.default_rng(0).integers(-8, 8, 101), (2, N, 2)).astype("f4") / 8
OPTIONS = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)
JOBS = "of-queries", "of-keys", "full-check", "gradients"


def run(name, out, x=X, form=np.asarray):
    """Compute with views of ``x``. ``form`` may copy them."""
    shared = form(np.broadcast_to(x[0], X.shape))
    bias = form(np.broadcast_to(x[1, :, :1] if name == "of-queries" else x[1, :, 0], (N, N)))
    options = replace(OPTIONS, check_inputs="full") if name == "full-check" else OPTIONS
    keywords = {"bias": bias, "mask": cqsa.window(600, 0), "device": "cpu", "out": out, "options": options}
    if name == "gradients":
        return cqsa.attention_backward(X, X, shared, X, **keywords)
    return cqsa.attention(X, X, shared, **keywords)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-broadcast-views.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                points = stopped_at(None, partial(run, name, "finished.h5"))
                stopped_at(points * 3 // 5, partial(run, name, "out.h5"))
                print(cqsa.__version__, name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
