"""Jobs from file to file that are drawn at random, each in a small budget. Needs Linux and the extra "test".

    python -m benchmarks.cpu.drawn_jobs [--seed 21] [--jobs 100] [--json benchmarks/results/drawn_jobs.json]

A job has 48 MiB of input. Its budget is 16 MiB, or twice the smallest one if that is more. Its baseline is the time in
which the format's own library reads the input, plus the same call on arrays in RAM, plus one write of the result to an
output of the same kind. Times are processor seconds with one thread, and files are in the page cache.

Each job runs once, in a process of its own that has run a small job of the same kind. Its excess is the growth of the
resident peak, minus the budget and an allowance for the mask. Each result must agree with that of the call in RAM.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import logging
import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, chdir
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import dask
import numpy as np
from threadpoolctl import threadpool_limits

import cqsa_arrays as cqsa
from benchmarks.cpu.job_drawing import FEW_KEYS, SEGMENT_TOKENS, Job, draw_job, draw_mask, make_targets, write_source
from benchmarks.report import machine, peak_mib, store, table

MIB = 1 << 20
INPUT_BYTES = 48 * MIB
MIN_BUDGET_BYTES = 16 * MIB
WORST_JOBS = 10
OPTIONS = cqsa.Options(threads=1, progress=False, overwrite=True, sync=False)


class Measurement(NamedTuple):
    job: Job
    speed: float
    excess_mib: float


def call(job: Job, few_keys: np.ndarray, mask: Any, x: Any, **keywords: Any) -> tuple[Any, ...]:
    k = few_keys if job.regime == "few keys" else x
    further = {"attention": [k], "attention_backward": [k, x], "top_k": [3]}.get(job.operation, [])
    result = getattr(cqsa, job.operation)(x, k, *further, mask=mask, device="cpu", options=OPTIONS, **keywords)
    return result if isinstance(result, tuple) else (result,)


def mask_bytes(job: Job) -> float:
    """Return the allowance for the mask's tables, and for its record in a new file. Both lie outside the budget."""
    ranges_by_mask = {
        "window": 0,
        "positions": job.tokens,
        "segments": job.batch * (1 + job.tokens / SEGMENT_TOKENS),
        "lengths": 3 * job.batch,
    }
    ranges = ranges_by_mask[job.mask]
    allowed_bytes = 100 * ranges
    if job.operation in ("attention_backward", "column_sums"):  # for the transpose
        allowed_bytes *= 2
    if job.out == "path":
        allowed_bytes += 150 * ranges
        if job.mask in ("segments", "lengths"):
            allowed_bytes += 800 * job.batch
    return allowed_bytes


def write_seconds(kind: str, results: Sequence[np.ndarray]) -> float:
    """Return the time to write ``results`` at once to an output of this kind."""
    with ExitStack() as stack:
        targets = make_targets("h5py" if kind == "path" else kind, results, "baseline", stack)
        start = time.process_time()
        for target, result in zip(targets, results, strict=True):
            target[...] = result
    return time.process_time() - start


def reset_peak() -> None:
    """Return free memory to the system, and let the resident peak begin at what is left."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")


def measure(seed: int, number: int, input_bytes: int) -> Measurement:
    rng = np.random.default_rng([seed, number])
    job = draw_job(rng, input_bytes)
    x = rng.standard_normal(job.shape, job.dtype)
    run = partial(call, job, x[:, :, :FEW_KEYS].copy(), draw_mask(job, rng))
    with tempfile.TemporaryDirectory() as folder, chdir(folder), ExitStack() as stack:
        source = write_source(job.source, x, stack)
        start = time.process_time()
        expected = run(x, memory="8GiB")
        source.read_all()
        baseline_s = time.process_time() - start
        baseline_s += write_seconds(job.out, expected)

        out = "out.h5"
        if job.out != "path":
            targets = make_targets(job.out, expected, "own", stack)
            out = targets if len(targets) > 1 else targets[0]
        budget_bytes = MIN_BUDGET_BYTES
        try:
            run(source.given, out=out, memory=1)
        except cqsa.BudgetError as error:
            budget_bytes = max(budget_bytes, 2 * error.needed_bytes)

        reset_peak()
        before_mib = peak_mib()
        start = time.process_time()
        results = run(source.given, out=out, memory=budget_bytes)
        job_s = time.process_time() - start
        excess_mib = peak_mib() - before_mib - (budget_bytes + mask_bytes(job)) / MIB
        assert np.allclose(results[0][...], expected[0], rtol=1e-3, atol=1e-3), f"wrong result: {job}"
    return Measurement(job, baseline_s / job_s, excess_mib)


def warm_up_and_measure(seed: int, number: int) -> Measurement:
    measure(seed, number, MIB)
    return measure(seed, number, INPUT_BYTES)


def measure_in_new_process(seed: int, number: int) -> Measurement:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(warm_up_and_measure, seed, number).result()


def summary(measurements: Sequence[Measurement]) -> dict[str, object]:
    speeds = [m.speed for m in measurements]
    return {
        "jobs": len(speeds),
        "median": round(median(speeds), 2),
        "worst": round(min(speeds), 2),
        "largest excess, MiB": round(max(m.excess_mib for m in measurements)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    # Do not tune the library on this seed: it would then hide the slow jobs.
    parser.add_argument("--seed", type=int, default=21)
    parser.add_argument("--jobs", type=int, default=100)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    dask.config.set(scheduler="synchronous")
    with threadpool_limits(1):
        measurements = [measure_in_new_process(arguments.seed, number) for number in range(arguments.jobs)]

    rows = table([summary(measurements)])
    slowest = sorted(measurements, key=lambda m: m.speed)[:WORST_JOBS]
    worst = table({"speed": round(m.speed, 2), "job": str(m.job)} for m in slowest)
    if arguments.json:
        store(arguments.json, {"machine": machine(), "seed": arguments.seed, "rows": rows, "worst": worst})


if __name__ == "__main__":
    main()
