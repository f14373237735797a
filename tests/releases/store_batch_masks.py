"""Store outputs and stopped jobs whose masks are tables of intervals, for releases from ccb3ea6 on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_batch_masks.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, stopped_at

import cqsa_arrays as cqsa

BATCH = 5
TOKENS = np.arange(400)
POSITIONS = np.cumsum(TOKENS * TOKENS % 7)
IDS = TOKENS // (30 + 17 * np.arange(BATCH))[:, None]
COUNTS = 400 - 61 * np.arange(BATCH)
_SAME_ID = IDS[:, None, :, None] == IDS[:, None, None, :]
_IS_REAL = np.less(TOKENS, COUNTS[:, None])
_CAUSAL = TOKENS[:, None] >= TOKENS


def near():
    position = cqsa.table(POSITIONS)
    return cqsa.visible(lambda query, key: abs(position[query] - position[key]) <= 150)


# The mask of each job, and its booleans.
JOBS = {
    "positions": (near(), abs(POSITIONS[:, None] - POSITIONS) <= 150),
    "segments": (cqsa.segments(IDS), _SAME_ID),
    "causal-segments": (cqsa.segments(IDS) & cqsa.causal(), _SAME_ID & _CAUSAL),
    "lengths": (cqsa.lengths(COUNTS, COUNTS), _IS_REAL[:, None, :, None] & _IS_REAL[:, None, None, :]),
    "padded-window": (
        cqsa.lengths(COUNTS) & cqsa.window(150, 20),
        _IS_REAL[:, None, None, :] & (TOKENS[:, None] - 150 <= TOKENS) & (TOKENS[:, None] + 20 >= TOKENS),
    ),
}
OPTIONS = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)


def attend(name, out):
    return cqsa.attention(*["x.npy"] * 3, mask=JOBS[name][0], device="cpu", out=out, options=OPTIONS)


def backward(name, out):
    return cqsa.attention_backward(*["x.npy"] * 4, mask=JOBS[name][0], device="cpu", out=out, options=OPTIONS)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-batch-masks.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                np.save("x.npy", np.random.default_rng(0).integers(-8, 8, (BATCH, 1, len(TOKENS), 2)).astype("f4") / 4)
                points = stopped_at(None, partial(attend, name, "finished.h5"))
                stopped_at(points // 2, partial(attend, name, "out.h5"))
                stopped_at(points + points // 2, partial(backward, name, "gradients.h5"))
                for out in ("out.h5", "gradients.h5"):
                    print(name, repr(cqsa.status(out)))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
