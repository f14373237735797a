"""Store a stopped job of a mock GPU whose thread blocks divide the uploaded keys, for releases from ad568036 on.

    export PYTHONPATH=CHECKOUT:tests:tests/releases
    python -P -m support.mock_cuda --gpus=90 tests/releases/store_gpu_divided_keys.py COMMIT

tests/gpu/test_gpu_stored_jobs.py resumes it. It writes the inputs again, so the archive has none.
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

from store_release import STORED, stopped_at
from support.cases.paged_jobs import JOBS, call, write_inputs

import cqsa_arrays as cqsa

NAME = "few-queries"
MEMORY = 1 << 20
HOST_MEMORY = 256 << 20


def store_job():
    write_inputs(NAME)
    assert call(cqsa.plan, NAME, MEMORY, HOST_MEMORY).chosen.divides_copied_keys
    run = partial(call, cqsa.attention, NAME, MEMORY, HOST_MEMORY)
    points = stopped_at(None, run)
    os.rename("out.h5", "finished.h5")
    stopped_at(points * 3 // 5, run)
    print(repr(cqsa.status("out.h5")))
    for input_path in JOBS[NAME][0]:
        os.remove(input_path)


if __name__ == "__main__":
    path = STORED / f"{sys.argv[1]}-gpu-divided-keys.tar.xz"
    with tarfile.open(path, "w:xz") as archive, TemporaryDirectory() as folder, chdir(folder):
        store_job()
        archive.add(".", NAME)
