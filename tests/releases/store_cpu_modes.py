"""Store outputs and stopped jobs that skip pairs, are symmetric or use the Numba kernel, for releases from e334379 on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_cpu_modes.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from tempfile import TemporaryDirectory
from typing import NamedTuple

import h5py
import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

Q, K, V = "x.h5:/q", "x.h5:/k", "x.h5:/v"
NARROW = {"score": cqsa.gaussian(0.004)}
ALIBI = {"bias": cqsa.alibi([1.0]), "causal": True}


class StoredJob(NamedTuple):
    mode: str  # "sorted", "window", "symmetric" or "numba"
    cloud: str
    function: str
    arguments: tuple
    keywords: dict
    options: dict

    @property
    def is_one_pass(self):
        return self.function not in ("column_sums", "attention_backward")


JOBS = {
    "sorted": StoredJob("sorted", "uniform", "attention", (Q, K, V), NARROW, {}),
    "sorted-cqs": StoredJob("sorted", "uniform", "attention", (Q, K, V), NARROW, {"chunks": 3}),
    "sorted-skewed": StoredJob("sorted", "skewed", "log_sum_exp", (Q, K), NARROW, {}),
    "sorted-repeated": StoredJob("sorted", "repeated", "attention", (Q, K, V), NARROW, {}),
    "sorted-itself": StoredJob("sorted", "skewed", "log_sum_exp", (Q, Q), NARROW, {}),
    "sorted-top_k": StoredJob("sorted", "repeated", "top_k", (Q, K, 3), NARROW, {}),
    "sorted-column_sums": StoredJob("sorted", "uniform", "column_sums", (Q, K), NARROW, {}),
    "sorted-backward": StoredJob("sorted", "skewed", "attention_backward", (Q, K, V, V), NARROW, {}),
    "alibi": StoredJob("window", "uniform", "attention", (Q, K, V), ALIBI, {"chunks": 3}),
    "alibi-column_sums": StoredJob("window", "uniform", "column_sums", (Q, K), ALIBI, {}),
    "symmetric": StoredJob("symmetric", "uniform", "log_sum_exp", (Q, Q), {"score": cqsa.gaussian(0.3)}, {"chunks": 3}),
    "numba": StoredJob("numba", "uniform", "attention", (Q, K, V), {"causal": True}, {"chunks": 7, "kernel": "numba"}),
}


def points(cloud, count, seed):
    random = np.random.default_rng(seed)
    uniform = random.random((count, 2), "float32")
    if cloud == "skewed":
        return uniform**3
    if cloud == "repeated":
        return uniform[random.integers(count // 20, size=count)]
    return uniform


def run(job, out):
    skip = job.mode in ("sorted", "window")
    options = cqsa.Options(durable=True, threads=1, lanes=3, checkpoint=0, skip=skip, **job.options)
    return getattr(cqsa, job.function)(*job.arguments, **job.keywords, device="cpu", out=out, options=options)


def store_job(job):
    """Write the inputs, the output "finished.h5", and the job of "out.h5", stopped in its last pass."""
    count = 6200 if job.mode == "symmetric" else 2500
    with h5py.File("x.h5", "w") as file:
        for seed, name in enumerate("qkv"):
            file[name] = points(job.cloud, count, seed)
    stopping_points = stopped_at(None, lambda: run(job, "finished.h5"))
    share = 0.5 if job.is_one_pass else 0.8
    stopped_at(int(stopping_points * share), lambda: run(job, "out.h5"))


def skip_at_any_size():
    from cqsa_arrays.skipping import first_pass, forecast, point_search, window_pass

    first_pass.MIN_TOKEN_PAIRS = dict.fromkeys(first_pass.MIN_TOKEN_PAIRS, 0)
    first_pass.MIN_SAVED_FLOPS = 0
    first_pass.MAX_LIVE_SHARE = 1
    window_pass.MAX_LIVE_SHARE = 1
    forecast.MIN_FAR_SHARE = 0
    point_search.RUN_FLOPS = 0


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    skip_at_any_size()
    with tarfile.open(STORED / f"{sys.argv[1]}-cpu-modes.tar.xz", "w:xz") as archive:
        for name, job in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(job)
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
