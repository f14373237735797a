"""Store stopped jobs with a bias, a flag or an id for each token, for releases from 90071422 on.

    export PYTHONPATH=CHECKOUT:tests:tests/releases
    python -P tests/releases/store_token_vectors.py COMMIT cpu
    python -P -m support.mock_cuda --gpus=90 tests/releases/store_token_vectors.py COMMIT gpu

The tests write the inputs again, so the archives have none. tests/gpu/test_gpu_stored_jobs.py resumes the GPU's job.
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from store_release import PLAIN_AVX2, STORED, smallest_budget, stopped_at
from support.cases.token_vector_jobs import CPU_JOBS, GPU_JOBS, call, write_inputs

import cqsa_arrays as cqsa

# Room for the chunks of a long job. In its very smallest budget, it would have thousands of steps.
CHUNK_BYTES = {"key-bias": 2 << 20, "many-segments": 1 << 18}
HOST_MEMORY = 256 << 20


def store_job(name, device, host_memory):
    write_inputs(name)
    memory = smallest_budget(partial(call, cqsa.plan, name, device, host_memory=host_memory))
    memory += CHUNK_BYTES.get(name, 0)
    run = partial(call, cqsa.attention, name, device, memory, host_memory=host_memory)
    points = stopped_at(None, run)
    os.rename("out.h5", "finished.h5")
    stopped_at(points * 3 // 5, run)
    print(name, memory, points, repr(cqsa.status("out.h5")))
    for input_path in Path().glob("*.npy"):
        input_path.unlink()


def store_jobs(archive_name, names, device, host_memory=None):
    with tarfile.open(STORED / f"{archive_name}.tar.xz", "w:xz") as archive:
        for name in names:
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(name, device, host_memory)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these


if __name__ == "__main__":
    commit, kind = sys.argv[1:]
    os.environ.update(PLAIN_AVX2)
    if kind == "cpu":
        store_jobs(f"{commit}-token-vectors", CPU_JOBS, "cpu")
    else:
        store_jobs(f"{commit}-gpu-token-vectors", GPU_JOBS, "cuda:0", HOST_MEMORY)
