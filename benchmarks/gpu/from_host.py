"""Time drawn calls whose data are on the host, to find where paging to a GPU is slow and where "auto" chooses badly.

    python -m benchmarks.gpu.from_host [--seed 1] [--calls 40 | --only N ...] [--directory DIR] [--results DIR]

Call N of a seed is always the same. Its inputs are NumPy arrays or HDF5 datasets of about 512 MiB at most, and its
results go to the same kind of place. It runs with the devices "cuda", "cpu" (all cores) and "auto". The baseline,
"whole", is what a user would write if everything fitted: read all, copy it with ``cupy.asarray``, make the same call on
the GPU, and fetch and write the results. Each way first runs once untimed, because the size of a call decides which
kernels it compiles. Its time is then the better of two runs, unless the first of them takes over a second.

"paged" is the baseline's time over that of "cuda", and "choice" is the better device's time over that of "auto". Both
should be 1 or more. A call falls short if it is refused, if the devices disagree, if "paged" is below 0.5 and loses
0.1 s, or if "choice" is below 0.67 and loses 0.2 s. The exit code is then 1. It is also 1 if a substitute has
replaced a kernel, or if the host had to make the patches because the GPU could not.

DIR should be in RAM, such as /dev/shm, or else the disk is measured.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import chdir, suppress
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import cupy
import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.gpu.host_call_drawing import Call, draw_call
from benchmarks.gpu.preparation import compile_kernels, normal
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.kernels.cuda.failures import has_used_substitute
from cqsa_arrays.system.devices import describe_gpu
from cqsa_arrays.system.platforms import host

INPUT_BYTES = 512 << 20
COMPILING_BYTES = 1 << 20
TRIAL_BYTES = 32 << 10
COMPARED_ROWS = 64
MAX_DIFFERENCE = 0.01
MIN_PAGED, PAGING_SLACK_S = 0.5, 0.1
MIN_CHOICE, CHOICE_SLACK_S = 0.67, 0.2
OPTIONS = cqsa.Options(progress=False, overwrite=True, sync=False)

Row = dict[str, Any]


class Times(NamedTuple):
    """The seconds of a call on each device, and of the baseline."""

    cuda_s: float
    cpu_s: float
    auto_s: float
    whole_s: float

    @property
    def best_s(self) -> float:
        return min(self.cuda_s, self.cpu_s)

    @property
    def paged(self) -> float:
        return self.whole_s / self.cuda_s

    @property
    def choice(self) -> float:
        return self.best_s / self.auto_s


class Measurement(NamedTuple):
    """``difference`` is the relative difference between the results of the GPU and of the CPU."""

    times: Times
    difference: float


def compute(call: Call, large: Any, few: Any, **settings: Any) -> tuple[Any, ...]:
    """Return the results of ``call`` for its large input and its few tokens."""
    settings["options"] = OPTIONS
    if call.regime == "linear":
        return (cqsa.linear_attention(large, large, large, causal=True, **settings),)
    if call.regime == "layer":
        up, down = np.random.default_rng(0).normal(0, 0.1, (2, 4 * call.dim, call.dim)).astype(call.dtype)
        return (cqsa.feed_forward(large, up, down.T, **settings),)

    if call.score == "gaussian":
        settings["score"] = cqsa.gaussian(call.dim**0.5)
    if call.regime == "grid":
        patches = cqsa.patches(large, 3)
        mask = cqsa.grid_window(call.shape, call.few)
        return (cqsa.attention(patches, patches, cqsa.patches(large, 1), mask=mask, **settings),)
    if call.regime == "window":
        settings["mask"] = cqsa.window(call.few - 1, 0)
    q = few if call.regime == "few queries" else large
    k = few if call.regime == "few keys" else large
    further = {"attention": [k], "attention_backward": [k, q], "top_k": [3]}.get(call.operation, [])
    results = getattr(cqsa, call.operation)(q, k, *further, **settings)
    return results if isinstance(results, tuple) else (results,)


def compute_paged(call: Call, large: np.ndarray, few: np.ndarray, device: str) -> tuple[Any, ...]:
    if call.source == "hdf5":
        return compute(call, "x.h5:/x", few, device=device, memory=call.memory, out=f"{device}.h5")
    # On the CPU, the budget would have to hold the results too, and they may be larger.
    memory = call.memory if device == "cuda" else None
    return compute(call, large, few, device=device, memory=memory)


def compute_whole(call: Call, large: np.ndarray, few: np.ndarray) -> list[np.ndarray]:
    """Run the baseline, and return the results that it does not write to a file."""
    if call.source == "numpy":
        return [result.get() for result in compute(call, cupy.asarray(large), cupy.asarray(few))]
    with h5py.File("x.h5") as source, h5py.File("whole.h5", "w") as target:
        results = compute(call, cupy.asarray(source["x"][...]), cupy.asarray(few))
        for number, result in enumerate(results):
            target[str(number)] = result.get()
    return []


def timed(function: Callable[[], Any]) -> tuple[float, Any]:
    """Return the better time of two runs, or that of one long run, and the result. An untimed run comes first."""
    function()
    seconds: list[float] = []
    while len(seconds) < 2 and sum(seconds) < 1:
        began = time.perf_counter()
        result = function()
        seconds.append(time.perf_counter() - began)
    return min(seconds), result


def measure(call: Call, directory: str) -> Measurement:
    """Time ``call`` in all four ways, with its files in ``directory``. Raises CqsaError if it is refused."""
    large = normal(call.shape, call.dtype, seed=call.number)
    few = normal((call.few, call.dim), call.dtype, seed=call.number + 1)
    seconds = {}
    last_rows = {}
    with tempfile.TemporaryDirectory(dir=directory) as folder, chdir(folder):
        if call.source == "hdf5":
            with h5py.File("x.h5", "w") as file:
                file["x"] = large
        for device in ("cuda", "cpu", "auto"):
            seconds[device], results = timed(partial(compute_paged, call, large, few, device))
            last_rows[device] = np.array(results[0][-COMPARED_ROWS:], "float64")
            del results  # before the next device makes its own
        whole_s, _ = timed(partial(compute_whole, call, large, few))
    cupy.get_default_memory_pool().free_all_blocks()
    difference = np.linalg.norm(last_rows["cuda"] - last_rows["cpu"]) / max(np.linalg.norm(last_rows["cpu"]), 1e-30)
    return Measurement(Times(seconds["cuda"], seconds["cpu"], seconds["auto"], whole_s), float(difference))


def shortfalls(measurement: Measurement, *, judges_times: bool) -> list[str]:
    """Return the ways in which a call falls short."""
    times = measurement.times
    faults = []
    if not measurement.difference < MAX_DIFFERENCE:
        faults.append("wrong")
    if not judges_times:
        return faults
    if times.paged < MIN_PAGED and times.cuda_s > times.whole_s + PAGING_SLACK_S:
        faults.append("pages slowly")
    if times.choice < MIN_CHOICE and times.auto_s > times.best_s + CHOICE_SLACK_S:
        faults.append("chooses badly")
    return faults


def row_of(call: Call, directory: str, *, judges_times: bool) -> Row:
    """Measure ``call``. The row of a refused call has no times."""
    try:
        measurement = measure(call, directory)
    except cqsa.CqsaError as error:
        return {"number": call.number, "call": str(call), "falls short": f"refused: {error}"}
    times = measurement.times
    return {
        "number": call.number,
        "cuda s": times.cuda_s,
        "cpu s": times.cpu_s,
        "auto s": times.auto_s,
        "whole s": times.whole_s,
        "paged": times.paged,
        "choice": times.choice,
        "CPU over GPU": times.cpu_s / times.cuda_s,
        "call": str(call),
        "falls short": ", ".join(shortfalls(measurement, judges_times=judges_times)),
    }


def summary(rows: Sequence[Row]) -> list[Row]:
    """Return the median and the least of each ratio."""
    ratios = {name: [row[name] for row in rows if name in row] for name in ("paged", "choice", "CPU over GPU")}
    return [{"ratio": name, "median": median(each), "worst": min(each)} for name, each in ratios.items() if each]


def run_untimed(call: Call, directory: str) -> None:
    with suppress(cqsa.CqsaError):  # the timed run reports it
        measure(call, directory)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--calls", type=int, default=40, help="run this many, from call 0 on")
    parser.add_argument("--only", type=int, nargs="+", metavar="N", help="run these calls instead")
    parser.add_argument("--trial", action="store_true", help="tiny inputs, whose times are not judged")
    parser.add_argument("--directory", type=os.path.abspath, default=tempfile.gettempdir())
    parser.add_argument("--results", type=os.path.abspath, default=ROOT / "benchmarks" / "results")
    arguments = parser.parse_args()
    numbers = arguments.only or range(arguments.calls)
    input_bytes = TRIAL_BYTES if arguments.trial else INPUT_BYTES
    small_calls = [draw_call(arguments.seed, number, min(input_bytes, COMPILING_BYTES)) for number in numbers]
    compile_kernels(partial(run_untimed, directory=arguments.directory), small_calls)  # most of them, side by side

    origin = {"machine": machine(), "gpu": describe_gpu(0).model, "seed": arguments.seed}
    origin["file_system"] = host.file_system(arguments.directory)

    def keep(rows: list[Row]) -> None:
        store(f"{arguments.results}/gpu_from_host.json", origin | {"summary": summary(rows), "rows": rows})

    calls = [draw_call(arguments.seed, number, input_bytes) for number in numbers]
    rows = table((row_of(call, arguments.directory, judges_times=not arguments.trial) for call in calls), keep)
    table(summary(rows))
    short_numbers = [row["number"] for row in rows if row["falls short"]]
    print(f"{len(short_numbers)} of {len(rows)} calls fall short", *short_numbers)
    if has_used_substitute():
        print("A substitute has computed: see the warning above.")
        return 1
    return int(bool(short_numbers))


if __name__ == "__main__":
    sys.exit(main())
