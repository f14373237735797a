"""Store stopped jobs in which a window in a grid is joined with other masks, for releases from d7eaeb2 on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_grid_masks.py COMMIT
"""

import os
import sys
import tarfile
from contextlib import chdir
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
from store_release import PLAIN_AVX2, STORED, smallest_budget, stopped_at
from support.cases.grid_windows import Grid

import cqsa_arrays as cqsa

GRID = Grid((12, 50), [(1, 1), (2, 2)], ["clip", "wrap"])
TOKENS = np.arange(GRID.cells)
INSIDE = (TOKENS % 7 > 1)[:, None]
REGIONS = TOKENS % 50 // 30
SCATTERED = TOKENS * TOKENS % 11 % 3
# The mask that each job has beside the window, and its booleans.
JOBS = {
    "queries": (INSIDE, INSIDE),
    "lengths": (cqsa.lengths(500), TOKENS < 500),
    "regions": (cqsa.segments(REGIONS), REGIONS[:, None] == REGIONS),
    "scattered": (cqsa.segments(SCATTERED), SCATTERED[:, None] == SCATTERED),
    "both": (cqsa.segments(REGIONS) & INSIDE, (REGIONS[:, None] == REGIONS) & INSIDE),
}


def attend(name, out, memory, function=cqsa.attention):
    options = cqsa.Options(durable=True, threads=1, checkpoint=0)
    mask = GRID.mask & JOBS[name][0]
    return function("x.npy", "x.npy", "x.npy", mask=mask, device="cpu", out=out, memory=memory, options=options)


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-grid-masks.tar.xz", "w:xz") as archive:
        for name in JOBS:
            with TemporaryDirectory() as folder, chdir(folder):
                np.save("x.npy", np.random.default_rng(0).integers(-8, 8, (GRID.cells, 2)).astype("f4") / 4)
                memory = smallest_budget(partial(attend, name, "out.h5", function=cqsa.plan))
                np.save("memory.npy", memory)
                points = stopped_at(None, partial(attend, name, "finished.h5", memory))
                stopped_at(points // 2, partial(attend, name, "out.h5", memory))
                print(name, repr(cqsa.status("out.h5")))
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
