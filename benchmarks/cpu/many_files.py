"""A window of 128 over many files, and over a file with the tokens last, beside the same over one contiguous file.

    python -m benchmarks.cpu.many_files [--parts 1000] [--directory DIR] [--json benchmarks/results/parts.json]

Each part has 4 MiB, and q = k = v. All files are in the page cache, and DIR needs room for four copies of the data.
Each call opens its input and writes a file. Each input takes turns with the one file, and the median ratio counts.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Iterator

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table

PART_BYTES = 4 << 20
ONE_FILE = "one.h5:/x"
INPUTS = {"a pattern": "part-*.h5:/x", "a virtual data set": "all.h5:/x", "tokens last": "last.h5:/x.T"}


def write_inputs(parts: int, dim: int, dtype: str) -> None:
    tokens = PART_BYTES // (dim * np.dtype(dtype).itemsize)
    pool = np.random.default_rng(0).standard_normal((tokens + parts, dim)).astype(dtype)
    layout = h5py.VirtualLayout((parts * tokens, dim), dtype)
    with h5py.File("one.h5", "w") as one_file, h5py.File("last.h5", "w") as last_file:
        one = one_file.create_dataset("x", layout.shape, dtype)
        last = last_file.create_dataset("x", layout.shape[::-1], dtype)
        for number in range(parts):
            part = pool[number : number + tokens]
            place = slice(number * tokens, (number + 1) * tokens)
            one[place] = part
            last[:, place] = part.T
            with h5py.File(f"part-{number}.h5", "w") as file:
                file["x"] = part
            layout[place] = h5py.VirtualSource(f"part-{number}.h5", "x", part.shape)
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    os.sync()


def seconds(name: str) -> np.ndarray:
    """Return the time and the processor time of the window over the input ``name``."""
    began = time.perf_counter(), time.process_time()
    cqsa.attention(name, name, name, mask=cqsa.window(127, 0), memory="256MiB", device="cpu", out="out.h5")
    elapsed = np.subtract((time.perf_counter(), time.process_time()), began)
    os.remove("out.h5")
    return elapsed


def rows(repeats: int) -> Iterator[dict[str, object]]:
    seconds("part-0.h5:/x")  # loads the kernel
    for label, name in INPUTS.items():
        times = {ONE_FILE: [], name: []}
        for turn in range(repeats):
            for each in sorted(times, reverse=turn % 2):
                times[each].append(seconds(each))
        ratio, cpu_ratio = np.median(np.divide(times[name], times[ONE_FILE]), axis=0).tolist()
        one_file_s, _ = np.median(times[ONE_FILE], axis=0).tolist()
        yield {"input": label, "one file, s": one_file_s, "ratio": ratio, "in processor time": cpu_ratio}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", type=int, default=1000)
    parser.add_argument("--head-dim", type=int, default=64)
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--directory", help="for the files (default: temporary)")
    parser.add_argument("--json", metavar="PATH", type=os.path.abspath)
    arguments = parser.parse_args()
    start = os.getcwd()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        os.chdir(folder)
        try:
            write_inputs(arguments.parts, arguments.head_dim, arguments.dtype)
            results = table(rows(arguments.repeats))
        finally:
            os.chdir(start)
    if arguments.json:
        problem = {"parts": arguments.parts, "D": arguments.head_dim, "dtype": arguments.dtype}
        store(arguments.json, {"machine": machine(), "rows": [problem | row for row in results]})


if __name__ == "__main__":
    main()
