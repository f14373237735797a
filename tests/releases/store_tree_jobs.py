"""Store stopped jobs of ``top_k`` with the checkout of 0.13.0: with its tree, and of calls that got one later.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_tree_jobs.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from tempfile import TemporaryDirectory
from typing import NamedTuple

import h5py
import numpy as np
import pytest
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

KEYS = 2400
COUNT = 3
SCANS = np.arange(KEYS) // 800
FOLDS = np.arange(KEYS) % 3


class StoredJob(NamedTuple):
    queries: str
    keys: str
    mask: object
    method: str | None  # of its verdict
    spills: bool = False


JOBS = {
    "tree": StoredJob("x", "x", ~cqsa.window(0, 0), "tree"),
    "spilled tree": StoredJob("y", "x", ~cqsa.window(5, 2), "tree", spills=True),
    "tree of a raster": StoredJob("raster", "x", None, "tree"),
    "raster": StoredJob("raster", "x", None, None),
    "scans": StoredJob("x", "x", cqsa.segments(SCANS) & ~cqsa.window(0, 0), "sorted"),
    "folds": StoredJob("x", "x", ~cqsa.segments(FOLDS), "sorted"),
    "all pairs of folds": StoredJob("x", "x", ~cqsa.segments(FOLDS), None),
    "12 dimensions": StoredJob("wide", "wide", None, "sorted"),
    "all pairs in 12 dimensions": StoredJob("wide", "wide", None, None),
}


def arrays():
    """Return all inputs by name. Their numbers have few bits, which keeps the archive small."""
    random = np.random.default_rng(0)

    def numbers(*shape):
        return (random.integers(1, 256, shape) / 256).astype("float32")

    return {
        "x": numbers(KEYS, 2),
        "y": numbers(KEYS, 2),
        "raster": numbers(6, 400, 2),
        "wide": numbers(KEYS, 2).repeat(6, 1),
    }


def run(job, out):
    options = cqsa.Options(durable=True, threads=1, lanes=3, checkpoint=0)
    inputs = f"x.h5:/{job.queries}", f"x.h5:/{job.keys}"
    return cqsa.top_k(*inputs, COUNT, score=cqsa.laplacian(1), mask=job.mask, device="cpu", out=out, options=options)


def store_job(job):
    """Write the inputs, and the job of "out.h5", which is stopped halfway."""
    with h5py.File("x.h5", "w") as file:
        for name in {job.queries, job.keys}:
            file[name] = arrays()[name]
    stopping_points = stopped_at(None, lambda: run(job, "finished.h5"))
    os.remove("finished.h5")
    stopped_at(stopping_points // 2, lambda: run(job, "out.h5"))


def skip_at_any_size(patch, job):
    """Let a small job of 0.13.0 work as a large one does."""
    from cqsa_arrays.skipping import accounting, first_pass, forecast, point_search, tree_pass
    from cqsa_arrays.skipping.segments import token_segments

    patch.setattr(tree_pass, "PLACE_PAIRS", 10**9)
    patch.setattr(first_pass, "MIN_TOKEN_PAIRS", dict.fromkeys(first_pass.MIN_TOKEN_PAIRS, 0))
    patch.setattr(first_pass, "MIN_SAVED_FLOPS", 0)
    patch.setattr(first_pass, "MAX_LIVE_SHARE", 1)
    patch.setattr(forecast, "MIN_FAR_SHARE", 0)
    patch.setattr(point_search, "RUN_FLOPS", 0)
    patch.setattr(token_segments, "MIN_SEARCHED_PAIRS", 2500)
    if job.spills:
        patch.setattr(accounting.Account, "spill", accounting.Spill.POINTS, raising=False)
        patch.setattr(accounting.Account, "_spare_bytes", 16 << 10, raising=False)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-tree-jobs.tar.xz", "w:xz") as archive:
        for name, job in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder), pytest.MonkeyPatch.context() as patch:
                if job.method is not None:
                    skip_at_any_size(patch, job)
                store_job(job)
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
