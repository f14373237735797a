"""From an HDF5 file under a tight budget: beside the same job in memory, cover beside cover, and memory held.

    python -m benchmarks.cpu.streaming file    [--tokens 131072]  from a cold file in a tenth of its size, and in RAM
    python -m benchmarks.cpu.streaming covers  [--tokens 32768]   both covers on one job, states in memory and on disk
    python -m benchmarks.cpu.streaming memory                     peak resident memory beside plan and budget
    python -m benchmarks.cpu.streaming serial  [--tokens 67108864] [--planes 32]  the time that threads cannot share

Files lie in --directory and are put out of the page cache before each run. Results are stored in benchmarks/results/.

"serial" runs the two jobs of a billion tokens on a slab of 1024 x 1024 planes and on fewer tokens, from the page cache,
once with one thread and once with 16. It needs Linux, but not 16 cores, because its times are processor seconds. The
serial time is that of the calling thread, except while it takes part in a launch that wakes other threads. It includes
planning, hashes and the final checksums, but not the start of Python or waits for the disk. Background threads make
patches, read ahead, write and commit. They delay a job only if they take longer than the kernel that runs beside them.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.billion_voxels import NOISE, PATCH, RADIUS
from benchmarks.cpu.serial_time import times_of
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.storage import InputSpec, make_inputs
from cqsa_arrays.system.units import format_bytes

MIB = 1 << 20
TESTS = ROOT / "tests"
MANY_THREADS = 16


def forget(path: Path) -> None:
    """Put a file out of the page cache."""
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    os.close(descriptor)


def from_file(directory: Path, tokens: int, repeats: int) -> Iterator[dict[str, object]]:
    """Seconds from a cold file under a tenth of the tensors' bytes, beside seconds in memory, in turn."""
    source, out = directory / "bench.h5", directory / "bench-out.h5"
    make_inputs(source, InputSpec(tokens=tokens, heads=4), overwrite=True)
    stored = cqsa.open(source)
    q, k, v = (np.array(x) for x in (stored.q, stored.k, stored.v))
    budget = (q.nbytes + k.nbytes + v.nbytes) // 10
    options = cqsa.Options(overwrite=True)
    for causal in (True, False):
        plan = cqsa.plan(stored.q, stored.k, stored.v, causal=causal, memory=budget, out=out, options=options)
        seconds, difference = [], 0.0
        for _ in range(repeats):
            start = time.perf_counter()
            expected = cqsa.attention(q, k, v, causal=causal)
            middle = time.perf_counter()
            forget(source)
            begin = time.perf_counter()
            found = cqsa.attention(stored.q, stored.k, stored.v, causal=causal, memory=budget, out=out, options=options)
            seconds.append((middle - start, time.perf_counter() - begin))
            difference = max(difference, float(np.abs(np.asarray(found) - expected).max()))
        in_memory, streamed = (median(column) for column in zip(*seconds, strict=True))
        yield {
            "N": tokens, "mask": "causal" if causal else "full", "budget": format_bytes(budget),
            "cover": plan.cover_name, "in memory s": round(in_memory, 2), "from file s": round(streamed, 2),
            "ratio": round(median(b / a for a, b in seconds), 3), "asked": 1.10, "largest difference": difference,
        }  # fmt: skip
    source.unlink()
    out.unlink()


def covers(directory: Path, tokens: int, repeats: int) -> Iterator[dict[str, object]]:
    """Both covers forced on one job: seconds, bytes moved, and how far the results are from float64 rows."""
    source, out = directory / "bench.h5", directory / "bench-out.h5"
    make_inputs(source, InputSpec(tokens=tokens, heads=4), overwrite=True)
    command = [sys.executable, "-m", "cqsa_arrays", "attend", str(source), "-o", str(out), "--overwrite", "--json"]
    for mask, memory in [(m, b) for m in ("causal", "full") for b in ("24MiB", "10MiB")]:
        for cover in ("cqs", "rectangular"):
            flags = ["--cover", cover, "--memory", memory, *(["--causal"] if mask == "causal" else [])]
            reports = []
            for _ in range(repeats):
                forget(source)
                reports.append(json.loads(subprocess.run([*command, *flags], check=True, capture_output=True).stdout))
            chosen = reports[0]["plan"]["chosen"]
            yield {
                "N": tokens, "mask": mask, "budget": memory, "cover": cover, "parts": chosen["query_parts"],
                "states": "on disk" if chosen["states"] == "disk" else "in memory",
                "seconds": round(median(r["elapsed_s"] for r in reports), 2),
                "read": format_bytes(reports[0]["input_read_bytes"]),
                "states moved": format_bytes(reports[0]["state_moved_bytes"]),
                "planned read": format_bytes(chosen["traffic"]["input_read_bytes"]),
                "error": cqsa.verify(out, rows=64).frobenius,
            }  # fmt: skip
    source.unlink()
    out.unlink()


# (tokens, heads, head dim, dtype, layout, chunk tokens or None, budget in MiB, cover)
MEMORY_CASES = (
    (40000, 4, 64, "float32", "bhnd", None, 12, "auto"),
    (40000, 4, 64, "float32", "bhnd", None, 40, "auto"),
    (40000, 4, 64, "float32", "bhnd", None, 200, "auto"),
    (40000, 4, 64, "float32", "bhnd", None, 12, "cqs"),
    (16000, 8, 128, "float64", "bhnd", None, 37, "auto"),
    (16000, 8, 128, "float64", "bnhd", None, 64, "auto"),
    (60000, 2, 64, "float16", "bnhd", None, 16, "auto"),
    (60000, 2, 64, "bfloat16", "bhnd", None, 8, "auto"),
    (300000, 1, 8, "float32", "nd", None, 6, "auto"),
    (131072, 1, 64, "float32", "nd", None, 10, "auto"),
    (20000, 4, 64, "float32", "bhnd", 1000, 20, "auto"),
    (131072, 4, 64, "float32", "bhnd", None, 300, "auto"),
)


def memory(directory: Path) -> Iterator[dict[str, object]]:
    """Peak resident memory that a job adds to its process, beside the plan's bound and the budget."""
    source, out = directory / "bench.h5", directory / "bench-out.h5"
    for tokens, heads, dim, dtype, layout, chunk, budget, cover in MEMORY_CASES:
        spec = InputSpec(
            tokens=tokens, heads=heads, head_dim=dim, dtype=dtype, layout=layout, chunk_tokens=chunk,
            compression="gzip" if chunk else None,
        )  # fmt: skip
        make_inputs(source, spec, overwrite=True)
        command = [sys.executable, "-m", "support.peak", source.resolve(), out.resolve(), f"{budget}MiB", cover]
        found = json.loads(subprocess.run(command, cwd=TESTS, check=True, capture_output=True).stdout)
        tensors = 3 * tokens * heads * dim * (8 if dtype == "float64" else 4 if dtype == "float32" else 2)
        yield {
            "N": tokens, "H": heads, "D": dim, "dtype": dtype, "layout": layout, "file MiB": round(tensors / MIB, 1),
            "budget MiB": budget, "plan MiB": round(found["plan"] / MIB, 2), "peak MiB": round(found["peak"] / MIB, 2),
            "cover": found["cover"], "parts": found["parts"],
        }  # fmt: skip
    source.unlink()
    out.unlink()


def denoise(source: Path, **keywords: object) -> None:
    with h5py.File(source) as file:
        volume = file["volume"]
        rows = cqsa.patches(volume, PATCH, dtype="float32")
        values = cqsa.patches(volume, 1, dtype="float32")
        mask = cqsa.grid_window(volume.shape, RADIUS)
        cqsa.attention(rows, rows, values, mask=mask, score=cqsa.gaussian(300), **keywords)


def slide_window(source: Path, **keywords: object) -> None:
    stored = cqsa.open(source)
    cqsa.attention(stored.q, stored.k, stored.v, mask=cqsa.window(127, 0), **keywords)


def write_slab(path: Path, planes: int, length: int) -> None:
    random = np.random.default_rng(0)
    with h5py.File(path, "w") as file:
        volume = file.create_dataset("volume", (planes, length, length), "uint16")
        for z in range(planes):
            volume[z] = random.normal(1500, NOISE, (length, length)).astype("uint16")


def write_tokens(path: Path, tokens: int) -> None:
    make_inputs(path, InputSpec(tokens, head_dim=8, dtype="float16", layout="nd", shared=True), overwrite=True)


def serial(directory: Path, tokens: int, planes: int) -> Iterator[dict[str, object]]:
    """The serial time of a job with a plan for many threads, as a share of the job's time on one thread."""
    source = directory / "bench.h5"
    small_source = directory / "bench-small.h5"
    out = directory / "bench-out.h5"

    def run(job: Callable[..., None], path: Path, threads: int) -> None:
        options = cqsa.Options(threads=threads, durable=True, overwrite=True, progress=False)
        job(path, out=out, memory="1GiB", device="cpu", options=options)

    def row(name: str, job: Callable[..., None]) -> dict[str, object]:
        run(job, small_source, MANY_THREADS)  # compiles
        out.unlink()
        one_thread_s = times_of(partial(run, job, source, 1), 1).total_s
        out.unlink()
        times = times_of(partial(run, job, source, MANY_THREADS), MANY_THREADS)
        for path in (source, small_source, out):
            path.unlink()
        return {
            "job": name,
            "one thread s": round(one_thread_s, 2),
            "serial s": round(times.serial_s, 3),
            "serial %": round(100 * times.serial_s / one_thread_s, 2),
            "background %": round(100 * times.background_s / one_thread_s, 1),
        }

    write_slab(small_source, 16, 128)
    write_slab(source, planes, 1024)
    yield row(f"non-local means of {planes} x 1024 x 1024 voxels", denoise)
    write_tokens(small_source, 1 << 20)
    write_tokens(source, tokens)
    yield row(f"window of 128 over {tokens:,} tokens", slide_window)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("file", "covers", "memory", "serial"))
    parser.add_argument("--tokens", type=int)
    parser.add_argument("--planes", type=int, default=32)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--directory", type=Path, default=Path("."))
    arguments = parser.parse_args()
    measured = {
        "file": lambda: from_file(arguments.directory, arguments.tokens or 131072, arguments.repeats),
        "covers": lambda: covers(arguments.directory, arguments.tokens or 32768, arguments.repeats),
        "memory": lambda: memory(arguments.directory),
        "serial": lambda: serial(arguments.directory, arguments.tokens or 1 << 26, arguments.planes),
    }
    rows = table(measured[arguments.what]())
    store(f"benchmarks/results/{arguments.what}.json", {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
