"""Time ``make``, reading float16 as float32, and ``verify`` beside its job. The file stays in the page cache."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import InputSpec, make_inputs
from cqsa_arrays.system.maps import allocate

DIM, QUERIES, BLOCK_TOKENS = 8, 16, 1 << 18


def timed(step: str, unit: str, count: int, work: Callable[[], object]) -> dict[str, object]:
    """Return the better of two runs: the first one compiles."""
    times = []
    for _ in range(2):
        wall, cpu = time.perf_counter(), time.process_time()
        work()
        times.append((time.perf_counter() - wall, time.process_time() - cpu))
    wall_ns, cpu_ns = (round(seconds * 1e9 / count, 2) for seconds in min(times))
    return {"step": step, "per": unit, "wall ns": wall_ns, "CPU ns": cpu_ns}


def read(keys: cqsa.DiskArray, out: np.ndarray) -> None:
    with closing(keys.source()) as source:
        for tokens in Range(0, source.shape[2]).split(BLOCK_TOKENS):
            source.read(Range(0, 1), Range(0, 1), tokens, out[None, None, : len(tokens)])


def rows(tokens: int, folder: str) -> Iterator[dict[str, object]]:
    spec = partial(InputSpec, head_dim=DIM, dtype="float16", shared=True)
    yield timed("make", "element", tokens * DIM, lambda: make_inputs(f"{folder}/k.h5", spec(tokens), overwrite=True))
    make_inputs(f"{folder}/q.h5", spec(QUERIES, seed=1))
    q, k, out = cqsa.open(f"{folder}/q.h5").q, cqsa.open(f"{folder}/k.h5").k, f"{folder}/out.h5"
    for dtype in ("float16", "float32"):
        yield timed(f"read as {dtype}", "element", tokens * DIM, partial(read, k, allocate((BLOCK_TOKENS, DIM), dtype)))
    job = partial(cqsa.attention, q, k, k, out=out, device="cpu", memory="1GiB", options=cqsa.Options(overwrite=True))
    yield timed("attend", "pair", tokens * QUERIES, job)
    yield timed("verify", "pair", tokens * QUERIES, lambda: cqsa.verify(out).passed or sys.exit("verify has failed"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=1 << 24)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = table(rows(arguments.tokens, folder))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "tokens": arguments.tokens, "rows": results})


if __name__ == "__main__":
    main()
