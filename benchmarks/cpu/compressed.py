"""Reading gzip-compressed HDF5 from the page cache, block by block as attention does, beside h5py's own reading.

    python -m benchmarks.cpu.compressed [--tokens 524288] [--repeats 5] [--json benchmarks/results/compressed.json]

The two take turns, and read the same blocks into the same buffer. The ratio is that of the medians.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from statistics import median

import h5py
import numpy as np

from benchmarks.report import machine, store, table
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import dataset
from cqsa_arrays.system.limits import processors
from cqsa_arrays.system.maps import allocate

DIM, BLOCK_TOKENS, DECODING_BYTES = 64, 1 << 17, 256 << 20
# Element type, chunks (True lets h5py choose) and shuffle.
CASES = [
    ("float32", (4096, DIM), False),
    ("float32", (4096, DIM), True),
    ("float16", (4096, DIM), True),
    ("float32", True, False),
]


def h5py_seconds(path: str, out: np.ndarray) -> float:
    with h5py.File(path) as file:
        stored, start = file["x"], time.perf_counter()
        for tokens in Range(0, len(stored)).split(BLOCK_TOKENS):
            stored.read_direct(out[: len(tokens)], tokens.slice)
        return time.perf_counter() - start


def cqsa_seconds(path: str, out: np.ndarray) -> float:
    with closing(dataset(f"{path}:/x").source()) as source:
        source.use_threads(processors(), DECODING_BYTES)  # as a job with a budget of 8 GiB does
        start = time.perf_counter()
        for tokens in Range(0, source.shape[2]).split(BLOCK_TOKENS):
            source.read(Range(0, 1), Range(0, 1), tokens, out[None, None, : len(tokens)])
        return time.perf_counter() - start


def rows(arguments: argparse.Namespace, path: str) -> Iterator[dict[str, object]]:
    for dtype, chunks, shuffle in CASES:
        array = np.random.default_rng(0).standard_normal((arguments.tokens, DIM), "f4").astype(dtype)
        with h5py.File(path, "w") as file:
            shape = file.create_dataset("x", data=array, chunks=chunks, compression="gzip", shuffle=shuffle).chunks
        out = allocate((BLOCK_TOKENS, DIM), dtype)
        turns = [(h5py_seconds(path, out), cqsa_seconds(path, out)) for _ in range(arguments.repeats)]
        h5py_s, cqsa_s = map(median, zip(*turns, strict=True))
        yield {
            "type": dtype, "chunks": " x ".join(map(str, shape)), "shuffle": shuffle, "threads": processors(),
            "h5py MB/s": round(array.nbytes / h5py_s / 1e6), "MB/s": round(array.nbytes / cqsa_s / 1e6),
            "ratio to h5py": round(h5py_s / cqsa_s, 2), "asked": 1.7,
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1 << 19)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = table(rows(arguments, os.path.join(folder, "x.h5")))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "tokens": arguments.tokens, "rows": results})


if __name__ == "__main__":
    main()
