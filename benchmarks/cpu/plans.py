"""How well the planner knows a machine: expected beside real times, and tuned plans beside all others.

    python -m benchmarks.cpu.plans [--device cuda] [--json benchmarks/results/plans_cpu.json]

Machines are not always equally fast. Calls therefore take turns, with one of a common shape for the times and with
those of the other plans for the choices, and only ratios count. Each is the median of several.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from statistics import median
from tempfile import TemporaryDirectory

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table
from cqsa_arrays.calls import arguments
from cqsa_arrays.calls.options import Options
from cqsa_arrays.calls.prepare import Job, prepared
from cqsa_arrays.calls.run import compute
from cqsa_arrays.diagnostics.tuning import seconds_of, try_plans
from cqsa_arrays.planner import rivals, same_for

COMMON = (8, 2048, 64, False)
# Heads, tokens, head dimension, causal.
SHAPES = (
    *((8, 2048, dim, False) for dim in (3, 8, 16, 32, 128, 256)), (32, 16, 64, False), (64, 128, 64, False),
    (512, 128, 64, False), (8, 512, 64, False), (8, 4096, 64, True), (4, 4096, 128, True), (1, 8192, 64, False),
)  # fmt: skip
TURNS, MOST_PLANS = 9, 12


def seconds(job: Job) -> float:
    start = time.perf_counter()
    compute(job)
    return time.perf_counter() - start


def times(device: str) -> Iterator[dict[str, object]]:
    """Expected by real times, both in those of the common shape."""

    def prepare(shape: tuple[int, int, int, bool], dtype: str, stack: ExitStack) -> Job:
        array = np.random.default_rng(0).standard_normal(shape[:3]).astype(dtype)
        job = stack.enter_context(prepared(cqsa.attention.request(array, array, array, causal=shape[3], device=device)))
        seconds(job)
        return job

    for dtype, shape in product(("float32", "float64"), SHAPES):
        with ExitStack() as stack:
            common, job = prepare(COMMON, dtype, stack), prepare(shape, dtype, stack)
            real = median(2 * seconds(job) / (seconds(common) + seconds(common)) for _ in range(TURNS))
            expected = job.plan.chosen.estimated_s / common.plan.chosen.estimated_s
        heads, tokens, dim, causal = shape
        yield {
            "heads": heads, "tokens": tokens, "D": dim, "mask": "causal" if causal else "full", "dtype": dtype,
            "expected / real": round(expected / real, 2),
        }  # fmt: skip


def choices(device: str, folder: str) -> Iterator[dict[str, object]]:
    """The times of the usual plan, and of the one after ``cqsa tune``, by that of the fastest of all that are tried."""
    shapes = ((8, 4096, 64), (2, 12288, 64), (4, 4096, 256), (16, 4096, 16), (1, 16384, 32))
    for (heads, tokens, dim), causal, budget in product(shapes, (False, True), (12, 32, 100)):
        with h5py.File(os.path.join(folder, "inputs.h5"), "w") as file:
            for number, name in enumerate("qkv"):
                file[name] = np.random.default_rng(number).standard_normal((heads, tokens, dim), "f4")
        inputs = {name: f"{folder}/inputs.h5:{name}" for name in "qkv"}
        options = {"causal": causal, "memory": f"{budget}MiB", "device": device, "options": Options(overwrite=True)}
        request = cqsa.attention.request(**inputs, out=f"{folder}/out.h5", **options)
        with prepared(request) as job:
            usual = job.plan.chosen
        try_plans(request)
        with prepared(request) as job:
            tuned, known = job.plan.chosen, arguments.machine(request.options, job.gpu)
            others = rivals(job.plan.problem, job.plan.budget, known, MOST_PLANS)
            plans = {same_for(plan): plan for plan in (tuned, usual, *others)}
            taken = dict(zip(plans, seconds_of(job, list(plans.values())), strict=True))
        yield {
            "heads": heads, "tokens": tokens, "D": dim, "mask": "causal" if causal else "full", "budget, MiB": budget,
            "plans": len(plans), "usual / best": round(taken[same_for(usual)] / min(taken.values()), 2),
            "tuned / best": round(taken[same_for(tuned)] / min(taken.values()), 2),
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--json", metavar="PATH", help="two files: this one, and one that ends with _choices")
    given = parser.parse_args()
    with TemporaryDirectory() as folder:
        found = {"": table(times(given.device)), "_choices": table(choices(given.device, folder))}
    for end, rows in found.items() if given.json else ():
        store(given.json.replace(".json", f"{end}.json"), {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
