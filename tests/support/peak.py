"""Run one job in a fresh process and print its plan's bound and the peak of resident memory that it added, as JSON.

As a script: ``python peak.py INPUT OUT.h5 MEMORY [cover]``. Resident means anonymous, shared and mapped pages:
the high-water mark of the process, reset after a tiny warm-up call that loads the kernels, less what was resident then.
"""

import json
import sys

import numpy as np

import cqsa_arrays as cqsa


def resident_bytes(field: str) -> int:
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) * 1024 for line in status if line.startswith(field))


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
    cqsa.attention(tiny, tiny, tiny, out=out, options=options)
    q[(0,) * (q.ndim - 1)]  # loads the filters of compressed data
    with open("/proc/self/clear_refs", "w") as reset:
        reset.write("5")
    before = resident_bytes("VmRSS")
    plan = cqsa.plan(q, k, v, memory=memory, out=out, options=options)
    cqsa.attention(q, k, v, memory=memory, out=out, options=options)
    peak = resident_bytes("VmHWM") - before
    row = {"plan": plan.memory_bytes, "peak": peak, "budget": plan.budget.memory_bytes, "cover": plan.cover_name}
    row["states_on_disk"] = plan.chosen.states_on_disk
    return {**row, "parts": plan.chosen.query_parts, "heads": plan.chosen.heads * plan.chosen.batches}


if __name__ == "__main__":
    print(json.dumps(measure(*sys.argv[1:])))
