"""Store outputs and stopped jobs on grids of a mock GPU, for releases from d7eaeb2 on.

    export PYTHONPATH=CHECKOUT:tests:tests/releases
    python -P -m support.mock_cuda --gpus=90 tests/releases/store_gpu_grids.py COMMIT

tests/gpu/test_gpu_stored_jobs.py resumes them.
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

from store_grids import JOBS, plan_of
from store_release import STORED, smallest_budget, stopped_at

import cqsa_arrays as cqsa
from cqsa_arrays.planner import streaming

CQS = {"cover": "cqs", "chunks": 3}
# The job in ``JOBS`` that has the inputs and the call, its options, and whether its budget is the smallest.
GPU_JOBS = {
    "volume": ("volume", CQS, False),
    "small-budget": ("volume", {}, True),
    "small-budget-cqs": ("wrapped", {"cover": "cqs", "lanes": 2}, True),
    "packed": ("packed", CQS, False),
    "no-centre": ("no-centre", CQS, False),
    "top_k": ("top_k", CQS, False),
    "rows": ("rows", CQS, False),
    "fill": ("fill", CQS, False),
    "five-axes": ("five-axes-h5", CQS, False),
    "sliding": ("volume", {"cover": "rectangular"}, False),
}


def store_job(name):
    """No budget has a byte to spare."""
    cpu_name, options, is_smallest = GPU_JOBS[name]
    JOBS[cpu_name].write()
    call = JOBS[cpu_name].call()
    settings = {"device": "cuda", "out": "out.h5", "options": cqsa.Options(durable=True, checkpoint=0, **options)}
    if is_smallest:
        memory = smallest_budget(lambda memory: plan_of(call, memory=memory, **settings))
    else:
        memory = plan_of(call, **settings).memory_bytes
    run = partial(call, memory=memory, **settings)
    points = stopped_at(None, run)
    os.rename("out.h5", "finished.h5")
    stopped_at(points // 2, run)
    print(name, memory, plan_of(call, memory=memory, **settings).chosen.keys_stay, points, repr(cqsa.status("out.h5")))


if __name__ == "__main__":
    # So that the planes of so small a grid slide.
    streaming.DEVICE_SLIDING_TOKENS = (128,)
    streaming.MIN_DEVICE_SLIDING_TILES = 3
    with tarfile.open(STORED / f"{sys.argv[1]}-gpu-grids.tar.xz", "w:xz") as archive:
        for name in GPU_JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(name)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
