"""Store stopped jobs and outputs with long tables, which releases up to 07c8cddf record as text.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_tables.py COMMIT [--binary]

From 28958d4d on, ``--binary`` stores them as that release stores far longer tables.
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from importlib import import_module
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

QUERIES = 96
KEYS = np.arange(5000)
WIDTHS = 1 + KEYS * KEYS % 7 / 4
RESIDUES = KEYS * KEYS % 11


def score(widths=WIDTHS):
    width = cqsa.table(widths)
    return lambda squared_distance, key: -squared_distance / width[key]


def mask(residues=RESIDUES):
    residue = cqsa.table(residues)
    return cqsa.visible(lambda query, key: (residue[key] + query) % 3 > 0)


JOBS = {"score": {"score": score()}, "mask": {"mask": mask()}}
OPTIONS = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)


def attend(keywords, out):
    return cqsa.attention("q.npy", "k.npy", "k.npy", **keywords, device="cpu", out=out, options=OPTIONS)


def backward(keywords, out):
    arrays = "q.npy", "k.npy", "k.npy", "q.npy"
    return cqsa.attention_backward(*arrays, **keywords, device="cpu", out=out, options=OPTIONS)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    kind = "tables"
    if "--binary" in sys.argv:
        import_module("cqsa_arrays.system.binary_tables").MAX_TEXT_BYTES = 0
        kind = "binary-tables"
    with tarfile.open(STORED / f"{sys.argv[1]}-{kind}.tar.xz", "w:xz") as archive:
        for name, keywords in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                points = np.random.default_rng(0).integers(-8, 8, (QUERIES, 2)).astype("f4") / 4
                np.save("q.npy", points)
                np.save("k.npy", points[KEYS % QUERIES])
                count = stopped_at(None, partial(attend, keywords, "finished.h5"))
                stopped_at(count // 2, partial(attend, keywords, "out.h5"))
                stopped_at(count // 2, partial(backward, keywords, "passes.h5"))
                for out in ("out.h5", "passes.h5"):
                    print(name, repr(cqsa.status(out)))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
