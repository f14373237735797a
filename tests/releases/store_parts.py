"""Store outputs and stopped jobs whose input lies in many files or is transposed, for releases from 07f6aac on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_parts.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import h5py
import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

PART_TOKENS = (300, 0, 250, 350)
# Each job's input, and the tokens that it must yield, as a function of the list of parts.
JOBS = {
    "pattern": (lambda: "part-*.h5:/x", np.concatenate),
    "list": (lambda: cqsa.open(["part-3.h5:/x", "first.npy"]), lambda parts: np.concatenate([parts[3], parts[0]])),
    "virtual": (lambda: "all.h5:/x", np.concatenate),
    "transposed": (lambda: "part-3.h5:/channels.T", lambda parts: parts[3]),
    "transposed-parts": (lambda: "part-*.h5:/channels.T", np.concatenate),
    # These parts are too large to be hashed whole.
    "sampled": (lambda: "wide-*.h5:/x", lambda parts: np.concatenate([widened(parts[0]), widened(parts[3])])),
}


def draw_parts():
    random = np.random.default_rng(0)
    return [random.standard_normal((tokens, 4), "float32") for tokens in PART_TOKENS]


def widened(part):
    return np.tile(part / 8, 63)


def write(name):
    parts = draw_parts()
    if name == "sampled":
        for number in (0, 3):
            with h5py.File(f"wide-{number}.h5", "w") as file:
                file["x"] = widened(parts[number])
        return
    layout = h5py.VirtualLayout((sum(PART_TOKENS), 4), "float32")
    start = 0
    for number, part in enumerate(parts):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.create_dataset("x", data=part, compression="gzip" if number == 2 else None)
            file["channels"] = part.T
        if len(part):
            layout[start : start + len(part)] = h5py.VirtualSource(f"part-{number}.h5", "x", part.shape)
        start += len(part)
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    np.save("first.npy", parts[0])


def attend(name, out):
    x = JOBS[name][0]()
    options = cqsa.Options(durable=True, threads=1, lanes=2, chunks=7, checkpoint=0)
    return cqsa.log_sum_exp(x, x, causal=True, device="cpu", out=out, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-parts.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                write(name)
                points = stopped_at(None, partial(attend, name, "finished.h5"))
                stopped_at(points * 3 // 5, partial(attend, name, "out.h5"))
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
