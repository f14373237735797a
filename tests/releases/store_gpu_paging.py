"""Store stopped jobs of a mock GPU that page their inputs within the smallest budgets, for releases from 739947ea on.

    export PYTHONPATH=CHECKOUT:tests:tests/releases
    python -P -m support.mock_cuda --gpus=90 tests/releases/store_gpu_paging.py COMMIT

tests/gpu/test_gpu_stored_jobs.py resumes them. It writes their inputs again, so the archive has none.
"""

import os
import sys
import tarfile
from bisect import bisect_left
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

from store_release import STORED, stopped_at
from support.cases.paged_jobs import JOBS, call, write_inputs

import cqsa_arrays as cqsa


def fits(name, memory, host_memory):
    try:
        call(cqsa.plan, name, memory, host_memory)
    except cqsa.BudgetError:
        return False
    return True


def smallest_budgets(name):
    """Return the smallest budget of the GPU, and the smallest of the host that goes with it."""
    ample = 1 << 30
    memory = bisect_left(range(ample), True, lo=1, key=lambda size: fits(name, size, ample))
    host_memory = bisect_left(range(ample), True, lo=1, key=lambda size: fits(name, memory, size))
    return memory, host_memory


def store_job(name):
    write_inputs(name)
    budgets = smallest_budgets(name)
    run = partial(call, cqsa.attention, name, *budgets)
    points = stopped_at(None, run)
    os.remove("out.h5")
    stopped_at(points * 4 // 5, run)  # late, because the mock is slow at the many small steps that remain
    print(name, budgets, repr(cqsa.status("out.h5")))
    for path in set(JOBS[name][0]):
        os.remove(path)


if __name__ == "__main__":
    with tarfile.open(STORED / f"{sys.argv[1]}-gpu-paging.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(name)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
