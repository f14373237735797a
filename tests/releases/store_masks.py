"""Store jobs of release 2f2028e with the masks and scores whose records have changed since.

PYTHONPATH=CHECKOUT python tests/releases/store_masks.py
"""

import os
import tarfile
from contextlib import chdir, suppress
from tempfile import TemporaryDirectory

import numpy as np
from store_release import STORED

import cqsa_arrays as cqsa

ARCHIVE, TOKENS = "2f2028e-masks", 400
NEAR = cqsa.table([0.5, 2, -1])
CALLS = {
    "array": {"mask": "mask.npy", "causal": True, "bias": cqsa.alibi(0.01)},
    "boolean-bias": {"bias": "mask.npy"},
    "computed": {"mask": cqsa.visible(lambda query, key: (query + 2 * key) % 5 < 2) & cqsa.window(99, 9)},
    "layers": {"mask": cqsa.visible(lambda query, key: ((query - key) % 4 == 0) & (abs(query - key) < 30))},
    "formula": {"score": lambda squared_distance, query, key: NEAR[key - query] - squared_distance + 1e-300},
}


def attend(out, call, **options):
    options = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0, **options)
    return cqsa.attention(*["x.npy"] * 3, **call, device="cpu", out=out, options=options)


if __name__ == "__main__":
    os.environ.update(NUMBA_CPU_NAME="haswell", NUMBA_CPU_FEATURES="+avx,+avx2,+fma")  # as in conftest.py
    with tarfile.open(STORED / f"{ARCHIVE}.tar.xz", "w:xz") as archive:
        for name, call in CALLS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                np.save("x.npy", np.random.default_rng(0).standard_normal((TOKENS, 2), "float32"))
                np.save("mask.npy", np.add.outer(range(TOKENS), range(TOKENS)) % 3 != 1)
                attend("finished.h5", call)
                for _ in range(2):
                    with suppress(cqsa.JobStopped):
                        attend("out.h5", call, max_time=1e-9)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
