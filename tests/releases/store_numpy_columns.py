"""Store outputs and stopped jobs whose mask or bias is a NumPy column. Releases up to 90071422 broadcast it.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_numpy_columns.py COMMIT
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

QUERIES = 200
KEYS = 30
# The axes of the inputs before their tokens, and those of the column.
AXES = {
    "mask": ((), ()),
    "bias": ((), ()),
    "boolean-bias": ((), ()),
    "combined": ((), ()),
    "heads": ((2,), (2,)),
    "batch": ((2, 1), (2, 1)),
    "batch-axes": ((2, 1, 1), (2, 1, 1)),
}
SAMPLED_CHECK = cqsa.Options()
FULL_CHECK = cqsa.Options(check_inputs="full")
JOB = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)


def inputs(name):
    """Return q, k, v and the gradient of the output. Those of ``RandomState`` are the same in every NumPy."""
    random = np.random.RandomState(0)
    axes, _ = AXES[name]
    return [random.standard_normal((*axes, tokens, 1)) for tokens in (QUERIES, KEYS, KEYS, QUERIES)]


def column(name):
    _, axes = AXES[name]
    numbers = np.random.RandomState(1).standard_normal((*axes, QUERIES, 1))
    return numbers if name in ("bias", "heads") else numbers < 0.5


def keywords(name, array):
    """Return the keywords of the call ``name``, with ``array`` as its column."""
    if name in ("bias", "boolean-bias", "heads"):
        return {"device": "cpu", "bias": array}
    if name == "combined":  # the column is the second array of the mask
        return {"device": "cpu", "mask": (cqsa.causal() & (np.arange(KEYS) % 3 > 0)) | array}
    return {"device": "cpu", "mask": array}


def attend(name, out, options):
    q, k, v, _ = inputs(name)
    return cqsa.attention(q, k, v, out=out, options=options, **keywords(name, column(name)))


def store_outputs(name):
    attend(name, "sampled.h5", SAMPLED_CHECK)
    attend(name, "full.h5", FULL_CHECK)
    stopped_at(0, partial(attend, name, "stopped.h5", JOB))
    print(name, repr(cqsa.status("stopped.h5")))


if __name__ == "__main__":
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{sys.argv[1]}-numpy-columns.tar.xz", "w:xz") as archive:
        for name in AXES:
            with TemporaryDirectory() as folder, chdir(folder):
                store_outputs(name)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these
