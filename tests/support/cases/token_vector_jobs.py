"""The jobs of store_token_vectors.py. A change here would invalidate its archives."""

import os

import numpy as np

import cqsa_arrays as cqsa

from .dense import dense, distances

# A plan would read a bias of this many keys in chunks if it could: it is far larger than all else in the budget.
LONG_KEYS = 1 << 21
FEW_QUERIES = 4
TOKENS = 1500
# From 0.10.8 on, a job packs the table of this many segments.
MANY_SEGMENTS = 17_000
LONGEST_SEGMENT = 3
CPU_JOBS = ("key-bias", "column", "segments", "many-segments")
GPU_JOBS = ("window-bias",)  # the mock would take minutes for all keys
WINDOW = 64


def write_inputs(name):
    """The values of ``RandomState`` are the same in every version of NumPy."""
    random = np.random.RandomState(0)
    arrays = _many_segments(random) if name == "many-segments" else _token_vectors(name, random)
    for path, array in arrays.items():
        np.save(path, array)
        os.utime(path, (0, 0))


def _token_vectors(name, random):
    queries = FEW_QUERIES if name == "key-bias" else TOKENS
    keys = LONG_KEYS if name.endswith("bias") else TOKENS
    return {
        "q.npy": random.standard_normal((queries, 2)).astype("float32"),
        "x.npy": random.standard_normal((keys, 2)).astype("float32"),
        "bias.npy": 3 * random.standard_normal(keys).astype("float32"),
        "ids.npy": np.sort(random.randint(0, 12, TOKENS)).astype("int32") % 9,  # three segments have two runs
    }


def _many_segments(random):
    """The inputs have only two values, so that the outputs take little room in the archive."""
    lengths = random.randint(1, LONGEST_SEGMENT + 1, MANY_SEGMENTS)
    ids = np.repeat(np.arange(MANY_SEGMENTS, dtype="int32"), lengths)
    q, x = random.choice(np.float32([-1, 0.5]), (2, len(ids), 1))
    return {"q.npy": q, "x.npy": x, "ids.npy": ids}


def column():
    """Return the mask (TOKENS, 1) of the job "column"."""
    return np.random.RandomState(1).random_sample((TOKENS, 1)) < 0.7


def call(function, name, device, memory, out="out.h5", host_memory=None):
    if name == "key-bias":
        arguments = {"bias": "bias.npy"}
    elif name == "window-bias":
        arguments = {"bias": "bias.npy", "mask": cqsa.window(WINDOW, WINDOW)}
    elif name == "column":
        arguments = {"mask": column()}
    else:
        arguments = {"mask": cqsa.segments("ids.npy")}
    options = cqsa.Options(durable=True, checkpoint=0, threads=1, host_memory=host_memory)
    return function("q.npy", "x.npy", "x.npy", device=device, out=out, memory=memory, options=options, **arguments)


def exact_output(name):
    q = np.load("q.npy")
    x = np.load("x.npy")
    if name == "key-bias":
        return dense(q, x, x, bias=np.load("bias.npy"))
    if name == "window-bias":
        near = x[: TOKENS + WINDOW]
        return dense(q, near, near, abs(distances(q, near)) <= WINDOW, np.load("bias.npy")[: len(near)])
    if name == "column":
        return dense(q, x, x, column())
    ids = np.load("ids.npy")
    if name == "many-segments":
        return _output_of_short_segments(q, x, ids)
    return dense(q, x, x, ids[:, None] == ids)


def _output_of_short_segments(q, x, ids):
    """Compute a hundred segments at a time, because a matrix of all pairs would take gigabytes."""
    starts = np.searchsorted(ids, range(100, MANY_SEGMENTS, 100))
    blocks = []
    for tokens in np.split(np.arange(len(ids)), starts):
        seen = ids[tokens, None] == ids[tokens]
        blocks.append(dense(q[tokens], x[tokens], x[tokens], seen))
    return np.concatenate(blocks)
