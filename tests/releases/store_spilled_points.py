"""Store stopped jobs that have sorted their points through files and compute in strips, with the checkout of 0.12.0.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_spilled_points.py COMMIT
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

KEYS = 2000
RASTER = (4, 400)
BANDWIDTH = 1 / 256
STRIP_ROWS = 192


class StoredJob(NamedTuple):
    function: str
    datasets: tuple[str, ...]
    keywords: dict[str, str]  # the datasets of the bias and of the mask
    lanes: int


JOBS = {
    "plain": StoredJob("attention", ("k", "k", "v"), {}, lanes=1),
    "weights": StoredJob("attention", ("k", "k", "v"), {"bias": "weights", "mask": "is_valid"}, lanes=3),
    "series": StoredJob("log_sum_exp", ("times", "times"), {}, lanes=1),
    "raster": StoredJob("attention", ("raster", "k", "v"), {"mask": "is_land"}, lanes=3),
}


def arrays():
    """Return all inputs by name. Their numbers have few bits, which keeps the archive small."""
    random = np.random.default_rng(0)

    def numbers(*shape):
        return (random.integers(1, 256, shape) / 256).astype("float32")

    return {
        "k": numbers(KEYS, 2),
        "v": numbers(KEYS, 1),
        "weights": 4 * numbers(KEYS),
        "is_valid": random.random(KEYS) < 0.8,
        "times": np.cumsum(numbers(KEYS, 1), axis=0) / 256,
        "raster": numbers(*RASTER, 2),
        "is_land": random.random((*RASTER, 1)) < 0.7,
    }


def run(job, out):
    inputs = [f"x.h5:/{name}" for name in job.datasets]
    keywords = {keyword: f"x.h5:/{name}" for keyword, name in job.keywords.items()}
    options = cqsa.Options(durable=True, threads=1, lanes=job.lanes, checkpoint=0)
    function = getattr(cqsa, job.function)
    return function(*inputs, **keywords, score=cqsa.gaussian(BANDWIDTH), device="cpu", out=out, options=options)


def store_job(job):
    """Write the inputs, and the job of "out.h5", which is stopped halfway."""
    with h5py.File("x.h5", "w") as file:
        for name, array in arrays().items():
            if name in (*job.datasets, *job.keywords.values()):
                file[name] = array
    stopping_points = stopped_at(None, lambda: run(job, "finished.h5"))
    os.remove("finished.h5")
    stopped_at(stopping_points // 2, lambda: run(job, "out.h5"))


def spill_at_any_size():
    """Let a small job of 0.12.0 work as a large one does in a small budget."""
    from cqsa_arrays.skipping import first_pass, points, search_room, sorting

    first_pass.MIN_TOKEN_PAIRS = dict.fromkeys(first_pass.MIN_TOKEN_PAIRS, 0)
    first_pass.MIN_SAVED_FLOPS = 0
    first_pass.MAX_LIVE_SHARE = 1
    points.MIN_FAR_SHARE = 0
    points.RUN_FLOPS = 0
    sorting.Sorting._spills = True
    sorting.Sorting.spills_points = property(lambda self: self.may_spill)
    sorting.Sorting.spare_bytes = 16 << 10
    search_room.SearchRoom._pages_tree = property(lambda self: self.may_spill)
    search_room.SearchRoom.max_runs = 20
    search_room.strip_rows = lambda *_: STRIP_ROWS


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    spill_at_any_size()
    with tarfile.open(STORED / f"{sys.argv[1]}-spilled-points.tar.xz", "w:xz") as archive:
        for name, job in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(job)
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
