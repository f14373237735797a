"""Time ``compare`` of two long outputs of 8 float16 elements a row: from the disk, and cached on one and on all cores.

    python -m benchmarks.cpu.comparing --directory DIR --json benchmarks/results/comparing.json

One element of each row differs in its last bit, as between two devices. DIR needs 41 bytes a token. The last column
is the time over that of the first step with as many tokens.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import chdir
from pathlib import Path

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.billion import drop_from_cache, read_s, run
from benchmarks.random_tokens import BLOCK_TOKENS, write_tokens
from benchmarks.report import machine, store, table
from cqsa_arrays.scoring.ranges import Range

TOKEN_BYTES = 41
PATHS = "a.h5", "b.h5"
CACHED_TOKENS = 1 << 26
NUMPY_TOKENS = 1 << 15  # in a block
RUNS = 3


def write_outputs(tokens: int) -> None:
    write_tokens("x.h5", tokens)
    run("attend x.h5 -o a.h5 --window 7,0 --device cpu --memory 1GiB --overwrite --quiet")
    os.remove("x.h5")
    shutil.copy(*PATHS)
    with h5py.File("b.h5", "r+") as file:
        for block in Range(0, tokens).split(BLOCK_TOKENS):
            rows = file["out"][block.slice]
            rows.view("uint16")[:, 0] ^= 1
            file["out"][block.slice] = rows


def largest_difference() -> None:
    """What a user would write: no norms, no worst row, and no care for NaN."""
    with h5py.File("a.h5") as a, h5py.File("b.h5") as b:
        for name in "out", "lse":
            blocks = Range(0, len(a[name])).split(NUMPY_TOKENS)
            max(np.abs(a[name][block.slice] - b[name][block.slice]).max() for block in blocks)


def compare() -> None:
    if not cqsa.compare(*PATHS).passed:
        sys.exit("compare does not pass")


def seconds_on(cores: set[int], work: Callable[[], None]) -> float:
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    began = time.perf_counter()
    work()
    seconds = time.perf_counter() - began
    os.sched_setaffinity(0, allowed)
    return seconds


def cached_times() -> dict[str, float]:
    """Return the least time of each step. They take turns, and the first turn compiles."""
    cores = os.sched_getaffinity(0)
    steps = {
        f"`compare`, cached, on {len(cores)} cores": (cores, compare),
        "`compare`, cached, on one core": ({min(cores)}, compare),
        "NumPy's largest difference, cached, on one core": ({min(cores)}, largest_difference),
    }
    turns = [{name: seconds_on(*step) for name, step in steps.items()} for _ in range(RUNS)]
    return {name: min(turn[name] for turn in turns) for name in steps}


def disk_times() -> dict[str, float]:
    for path in PATHS:
        drop_from_cache(path)
    reading_s = sum(map(read_s, PATHS))
    for path in PATHS:
        drop_from_cache(path)
    return {"plain reading of both files": reading_s, "`cqsa compare`": run("compare a.h5 b.h5")["s"]}


def rows(tokens: int) -> Iterator[dict[str, object]]:
    for count, measure in (min(tokens, CACHED_TOKENS), cached_times), (tokens, disk_times):
        write_outputs(count)
        times = measure()
        first_s = next(iter(times.values()))
        for step, seconds in times.items():
            yield {"step": step, "tokens": count, "s": round(seconds, 2), "over the first": round(seconds / first_s, 2)}
        for path in PATHS:
            os.remove(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1 << 30)
    parser.add_argument("--directory", type=Path, default=".", help="for the files (default: the current one)")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    if shutil.disk_usage(arguments.directory).free < TOKEN_BYTES * arguments.tokens:
        parser.error(f"--directory needs {TOKEN_BYTES * arguments.tokens / 2**30:.1f} GiB")
    with tempfile.TemporaryDirectory(dir=arguments.directory.resolve()) as folder, chdir(folder):
        results = table(rows(arguments.tokens))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": results})


if __name__ == "__main__":
    main()
