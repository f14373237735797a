"""Jobs on files through a memory map, beside positioned reads, and which of the two the planner takes.

The two take turns, and the median of their ratios counts: of the time, and of the processor time.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Iterator
from functools import partial

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.billion import drop_from_cache
from benchmarks.report import machine, store, table
from cqsa_arrays.storage import InputSpec, make_inputs

CAUSAL = {"causal": True, "memory": "32MiB"}
JOBS = {
    "causal, 50,000 tokens, float32": (InputSpec(50_000), CAUSAL),
    "the same from the disk": (InputSpec(50_000), CAUSAL),
    "causal, 50,000 tokens, float16": (InputSpec(50_000, dtype="float16"), CAUSAL),
    "8 heads of 8192 tokens, float16": (InputSpec(8192, heads=8, dtype="float16"), {}),
    "window of 128, 2^19 tokens, float16": (InputSpec(1 << 19, dtype="float16"), {"mask": cqsa.window(127, 0)}),
    "16 queries, 2^20 keys, float16": (InputSpec(16, key_tokens=1 << 20, dtype="float16"), {}),
}


def rows(repeats: int, folder: str) -> Iterator[dict[str, object]]:
    path = f"{folder}/in.h5"
    for name, (spec, keywords) in JOBS.items():
        make_inputs(path, spec, overwrite=True)
        inputs, call = [f"{path}:/{each}" for each in "qkv"], {"out": f"{folder}/out.h5", "device": "cpu", **keywords}
        options, times = partial(cqsa.Options, overwrite=True), {"positioned": [], "mapped": []}
        for turn in range(repeats + 1):  # the first loads the kernels
            for reads in sorted(times, reverse=turn % 2):
                if "disk" in name:
                    drop_from_cache(path)
                began = time.perf_counter(), time.process_time()
                cqsa.attention(*inputs, **call, options=options(reads=reads))
                times[reads].append(np.subtract((time.perf_counter(), time.process_time()), began))
        ratio, cpu_ratio = np.median(np.divide(times["mapped"], times["positioned"])[1:], axis=0).tolist()
        is_mapped = cqsa.plan(*inputs, **call, options=options()).read_methods["k"].mapped
        yield {
            "job": name, "default": "mapped" if is_mapped else "positioned", "mapped / positioned": ratio,
            "in processor time": cpu_ratio,
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--directory", help="for the files (default: temporary)")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        results = table(rows(arguments.repeats, folder))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": results})


if __name__ == "__main__":
    main()
