"""Measure the peak of resident memory that a call adds to a fresh process.

As a script, ``python -m support.peak INPUT OUT.h5 MEMORY [cover]`` prints that of a job and its plan's bound as JSON.
Resident means anonymous, shared and mapped pages: the high-water mark of the process, reset after a tiny warm-up call
that loads the kernels, less what was resident then.
"""

import json
import sys
import tracemalloc

import numpy as np

import cqsa_arrays as cqsa
from support.cases.storage_files import reset_peak


def resident_bytes(field: str) -> int:
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) * 1024 for line in status if line.startswith(field))


def added_by(call, *arguments, **keywords) -> int:
    """Return the peak of resident memory that a call adds."""
    reset_peak()
    before = resident_bytes("VmRSS")
    call(*arguments, **keywords)
    return resident_bytes("VmHWM") - before


def renew_interned_strings() -> None:
    """Make Python rebuild its table of interned strings now, so that it does not during a measurement.

    ``pathlib`` interns the name of each chunk of a Zarr array. After tens of thousands of new names, Python copies that
    table of about 2 MB. No budget includes it.
    """
    tracemalloc.start()
    for index in range(1_000_000):
        before_bytes, _ = tracemalloc.get_traced_memory()
        sys.intern(f"unused name {index}")
        after_bytes, _ = tracemalloc.get_traced_memory()
        if after_bytes - before_bytes > 100_000:
            break
    tracemalloc.stop()


def cache_kernels() -> None:
    """Compile the common kernels unless they are on disk, so that the compiler's memory counts in no child process."""
    from cqsa_arrays.kernels.cpu import join, reader  # which only large blocks need

    reader.load()
    for dtype in ("float32", "float64"):
        join.load(dtype)
        tiny = np.ones((200, 8), dtype)
        cqsa.statistics(tiny, tiny, tiny, device="cpu", options=cqsa.Options(cover="cqs"))  # by the engine


def measure(source: str, out: str, memory: str | int, cover: str = "auto", threads: int | None = None) -> dict:
    opened = cqsa.open(source)
    q, k, v = (opened,) * 3 if hasattr(opened, "dtype") else (opened.q, opened.k, opened.v)
    options = cqsa.Options(cover=cover, overwrite=True, threads=threads)
    dtype = "float64" if q.dtype == np.float64 else "float32"
    tiny = np.ones((1, 1, 200, 8), dtype)
    call = {"out": out, "options": options, "device": "cpu"}  # "auto" would import CuPy, which no budget covers
    cqsa.attention(tiny, tiny, tiny, **call)
    q[(0,) * (q.ndim - 1)]  # loads the filters of compressed data
    peak = added_by(cqsa.attention, q, k, v, memory=memory, **call)
    plan = cqsa.plan(q, k, v, memory=memory, **call)
    row = {"plan": plan.memory_bytes, "peak": peak, "budget": plan.budget.memory_bytes, "cover": plan.cover_name}
    row["states_on_disk"] = plan.chosen.states_on_disk
    return {**row, "parts": plan.chosen.query_parts, "heads": plan.chosen.heads * plan.chosen.batches}


if __name__ == "__main__":
    print(json.dumps(measure(*sys.argv[1:])))
