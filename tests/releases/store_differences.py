"""Store stopped jobs under windows over sorted positions, which releases up to 299b0d4 record as conditions.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_differences.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

TOKENS = np.arange(600)
POSITIONS = np.cumsum(TOKENS * TOKENS % 7)
NEAR = abs(POSITIONS[:, None] - POSITIONS) <= 90
KEPT = TOKENS % 5 > 0


def near(reach=90):
    position = cqsa.table(POSITIONS)
    return cqsa.visible(lambda query, key: abs(position[query] - position[key]) <= reach)


# The keywords of each job, and its booleans.
JOBS = {
    "window": ({"mask": near()}, NEAR),
    "array": ({"mask": near() & Path("kept.npy"), "causal": True}, NEAR & KEPT & (TOKENS[:, None] >= TOKENS)),
    "inexact": (
        {"mask": cqsa.visible(lambda query, key: (abs(query // 50 - key // 50) < 2) & (query * key % 3 == 0))},
        (abs(TOKENS[:, None] // 50 - TOKENS // 50) < 2) & (TOKENS[:, None] * TOKENS % 3 == 0),
    ),
}
OPTIONS = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)


def attend(keywords, out):
    return cqsa.attention(*["x.npy"] * 3, **keywords, device="cpu", out=out, options=OPTIONS)


def backward(keywords, out):
    return cqsa.attention_backward(*["x.npy"] * 4, **keywords, device="cpu", out=out, options=OPTIONS)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-differences.tar.xz", "w:xz") as archive:
        for name, (keywords, _) in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                np.save("x.npy", np.random.default_rng(0).integers(-8, 8, (len(TOKENS), 2)).astype("f4") / 4)
                np.save("kept.npy", KEPT)
                points = stopped_at(None, partial(attend, keywords, "finished.h5"))
                stopped_at(points // 2, partial(attend, keywords, "out.h5"))
                stopped_at(points // 2, partial(backward, keywords, "first_pass.h5"))
                stopped_at(points + points // 2, partial(backward, keywords, "second_pass.h5"))
                for out in ("out.h5", "first_pass.h5", "second_pass.h5"):
                    print(name, repr(cqsa.status(out)))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
