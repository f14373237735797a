"""Store an output and stopped jobs of every operation, for releases from 68f75de on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_operations.py COMMIT
"""

import json
import os
import sys
import tarfile
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from store_release import PLAIN_AVX2, STORED, smallest_budget, stopped_at
from support.cases.operation_calls import CALLS, call, make_files

import cqsa_arrays as cqsa

# The call, the extension of the output, the lanes, and the share of the stopping points that the job has passed.
JOBS = {
    **{name: (name, ".h5", 3, 0.8 if CALLS[name][0] == "linear_attention" else 0.6) for name in CALLS},
    "backward-early": ("backward", ".h5", 1, 0.15),
    "backward-late": ("backward", ".safetensors", 1, 0.9),
    "decay-early": ("decay", ".h5", 1, 0.15),
    "top_k-zarr": ("top_k", ".zarr", 1, 0.6),
    "masks-npy": ("masks", ".npy", 1, 0.6),
}


def options_of(job, **others):
    name, _, lanes, _ = JOBS[job]
    chunks = 7 if "in.h5:/q" in CALLS[name][1] else None
    return cqsa.Options(durable=True, threads=1, lanes=lanes, chunks=chunks, checkpoint=0, **others)


def store_job(job):
    """Write the inputs, the output "finished", the stopped job of "out", and their budget, which is the smallest."""
    name, suffix, _, share = JOBS[job]
    make_files()
    settings = {"out": f"finished{suffix}", "options": options_of(job)}
    memory = smallest_budget(lambda memory: call(name, plan=True, memory=memory, **settings))
    Path("memory.json").write_text(json.dumps(memory))
    points = stopped_at(None, lambda: call(name, memory=memory, **settings))
    settings["out"] = f"out{suffix}"
    stopped_at(int(points * share), lambda: call(name, memory=memory, **settings))
    print(job, memory, points, repr(cqsa.status(settings["out"])))


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-operations.tar.xz", "w:xz") as archive:
        for job in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(job)
                archive.add(".", job)
                archive.inodes.clear()  # or files of the next folder become links to these
