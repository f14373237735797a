"""The gain of each fast path of a GPU, on the kind of call that it was made for.

    python -m benchmarks.gpu.fast_paths [--only replays "divided keys" ...] [--results DIR]

Runs with and without a path take turns. Each run warms up, and then times its call in a loop. A gain is the time
without the path divided by the time with it. A row shows the median, the least and the greatest gain of five turns.
"difference" is the largest relative difference between the results with and without the path.

The last line names the paths that gain less than a tenth in all their calls. If a call is refused, a kernel has
failed or has been replaced, or a difference is above 0.01, that line is left out and the exit code is 1. Each run
overwrites DIR/gpu_fast_paths.json, even with --only.

The calls are chosen for a Hopper GPU, and the largest has 4 GiB of inputs. On other GPUs, "hopper.cu" and "wgmma in
gradients" time the same kernel twice. Those GPUs need half.cu, whatever it gains on Hopper.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import median
from typing import Any, NamedTuple
from unittest.mock import patch

import cupy
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.gpu.fast_path_cases import CASES, Case
from benchmarks.gpu.preparation import compile_kernels
from benchmarks.gpu.timing import Call, take_turn
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.calls import whole_call
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.kernels.cuda import cubin
from cqsa_arrays.kernels.cuda.failures import failures_on, has_used_substitute
from cqsa_arrays.system.caches import clear_plan_caches
from cqsa_arrays.system.devices import describe_gpu

TURNS = 5
WARMING_CALLS = 2  # a GPU records the second call, and replays the third
MIN_GAIN = 1.1
MAX_DIFFERENCE = 0.01

Row = dict[str, Any]
Switch = AbstractContextManager[Any]


class Times(NamedTuple):
    """The seconds of a call with and without its fast path."""

    with_s: float
    without_s: float


@contextmanager
def warm_call(case: Case, switch: Switch) -> Iterator[Call]:
    """Yield the call of ``case`` under ``switch``. It shares no plan, kernel or recording with other runs."""
    clear_caches()
    try:
        with switch, patch.object(call_cache, "_CALLS", {}), patch.object(whole_call, "_SHORT_CALLS", {}):
            call = case.make_call()  # a kernel matrix has caches of its own
            for _ in range(WARMING_CALLS):
                call()
            yield call
    finally:
        clear_caches()


def clear_caches() -> None:
    clear_plan_caches()
    cubin.load.cache_clear()


def seconds_of(case: Case, switch: Switch) -> float:
    with warm_call(case, switch) as call:
        return take_turn(call).loop_s


def take_turns(case: Case) -> Iterator[Times]:
    for turn in range(TURNS):
        if turn % 2:  # a call heats the GPU for the next
            without_s = seconds_of(case, case.switched_off)
            with_s = seconds_of(case, nullcontext())
        else:
            with_s = seconds_of(case, nullcontext())
            without_s = seconds_of(case, case.switched_off)
        yield Times(with_s, without_s)


def results_of(case: Case, switch: Switch) -> list[np.ndarray]:
    with warm_call(case, switch) as call:
        results = call()
    arrays = results if isinstance(results, tuple) else [results]
    return [cupy.asnumpy(array).astype("float64") for array in arrays]


def difference_of(case: Case) -> float:
    pairs = zip(results_of(case, nullcontext()), results_of(case, case.switched_off), strict=True)
    differences = [np.linalg.norm(fast - general) / np.linalg.norm(general) for fast, general in pairs]
    return float(np.max(differences))  # unlike max(), this keeps NaN


def row_of(case: Case) -> Row:
    """Measure ``case``. The row of a refused call has no times."""
    names = {"path": case.path, "call": case.description}
    try:
        turns = list(take_turns(case))
        difference = difference_of(case)
    except cqsa.CqsaError as error:
        return names | {"refused": str(error)}
    finally:
        cupy.get_default_memory_pool().free_all_blocks()
    gains = [turn.without_s / turn.with_s for turn in turns]
    return {
        "with, ms": 1e3 * median(turn.with_s for turn in turns),
        "without, ms": 1e3 * median(turn.without_s for turn in turns),
        "gain": median(gains),
        "least": min(gains),
        "greatest": max(gains),
        "difference": difference,
        **names,
    }


def is_sound(row: Row) -> bool:
    return "refused" not in row and row["difference"] <= MAX_DIFFERENCE


def paths_without_gain(rows: Sequence[Row]) -> list[str]:
    gaining = {row["path"] for row in rows if row["gain"] >= MIN_GAIN}
    return list(dict.fromkeys(row["path"] for row in rows if row["path"] not in gaining))


def run_untimed(number: int) -> None:
    difference_of(CASES[number])


def main() -> int:
    paths = list(dict.fromkeys(case.path for case in CASES))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    quoted_paths = ", ".join(f'"{path}"' for path in paths)
    parser.add_argument("--only", nargs="+", choices=paths, default=paths, metavar="NAME", help=quoted_paths)
    results = ROOT / "benchmarks" / "results"
    parser.add_argument("--results", default=results, metavar="DIR", help="default: benchmarks/results")
    arguments = parser.parse_args()
    numbers = [number for number, case in enumerate(CASES) if case.path in arguments.only]
    origin = {"machine": machine(), "gpu": describe_gpu(0).model}
    compile_kernels(run_untimed, numbers)

    def keep(rows: list[Row]) -> None:
        store(f"{arguments.results}/gpu_fast_paths.json", origin | {"rows": rows})

    rows = table((row_of(CASES[number]) for number in numbers), keep)
    failures = failures_on(0)  # another kernel has taken over, so both sides may have timed the same code
    for failure in failures:
        print("A kernel has failed:", failure.cause)
    if has_used_substitute():
        print("A substitute has computed: see the warning above.")
    if failures or has_used_substitute() or not all(map(is_sound, rows)):
        return 1
    print("Paths that gain less than a tenth:", ", ".join(paths_without_gain(rows)) or "none")
    return 0


if __name__ == "__main__":
    sys.exit(main())
