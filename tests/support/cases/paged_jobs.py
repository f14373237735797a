"""The GPU jobs of store_gpu_paging.py and store_gpu_divided_keys.py. A change here would invalidate their archives."""

import os

import numpy as np

import cqsa_arrays as cqsa

THREADS = 16
WINDOW = 64
TOKENS = {"few.npy": 16, "keys.npy": 200_000, "values.npy": 200_000, "x.npy": 12_000}
# The files of q, k and v of each job, and its mask.
JOBS = {
    "few-queries": (("few.npy", "keys.npy", "values.npy"), None),
    "window": (("x.npy",) * 3, cqsa.window(WINDOW, WINDOW)),
}


def write_inputs(name):
    """The values of ``RandomState`` are the same in every version of NumPy."""
    random = np.random.RandomState(0)
    for path in dict.fromkeys(JOBS[name][0]):
        np.save(path, random.standard_normal((TOKENS[path], 8)).astype("float16"))
        os.utime(path, (0, 0))


def call(function, name, memory, host_memory):
    inputs, mask = JOBS[name]
    options = cqsa.Options(durable=True, checkpoint=0, threads=THREADS, host_memory=host_memory)
    return function(*inputs, mask=mask, device="cuda:0", out="out.h5", memory=memory, options=options)
