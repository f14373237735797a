"""Run all checks, tests and benchmarks of the GPU, and store their results. ``tox -e gpu`` calls this.

    python benchmarks/gpu_all.py [--only doctor tests ...] [--skip many jobs] [--directory DIR] [--trial]

Each run has a new folder with the log and the results of every step. Its run.json names the commit, the GPUs and the
driver, and has each step's exit code. A step that fails does not stop the others. To publish a result, copy its file
to benchmarks/results. Nothing else may use the GPUs. "many" needs up to 324 GiB in --directory.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from report import ROOT, commit, machine, store

import cqsa_arrays as cqsa
from cqsa_arrays.system.devices import gpus, resolve_device

# The arguments of Python, and those that a trial adds. A trial leaves out a step whose sizes are fixed.
STEPS = {
    "doctor": ("-m cqsa_arrays doctor --check --json", ""),
    # In one process, because the tests of memory count what all processes take.
    "tests": ("-m pytest -n0 -m '' tests/gpu --junitxml={out}/tests.xml", "-k test_views_are_used"),
    "gpu": ("benchmarks/gpu.py --results {out}", "--tokens 256 --repeats 1 --budgets 1GiB"),
    "operations": ("benchmarks/gpu_operations.py --results {out}", None),
    "jobs": ("benchmarks/gpu_jobs.py --results {out}", None),
    "masks": (
        "benchmarks/masks.py --device cuda --dtype float16 --json {out}/masks_cuda.json",
        "--tokens 1024 --repeats 1",
    ),
    "plans": ("benchmarks/plans.py --device cuda --json {out}/plans_cuda.json", None),
    "durability": (
        "benchmarks/durability.py --device cuda --tokens 4000000 --heads 2 --dtype float16 --results {out}",
        "--tokens 1000 --repeats 1",
    ),
    "many": (
        "benchmarks/gpu_many.py --results {out}",
        "--only scaling sharing --tokens 512 --dims 64 --masks causal --rounds 1 --memory 1GiB",
    ),
}
# The other steps see only the first GPU.
USE_ALL_GPUS = ("doctor", "tests", "many")


def hardware() -> dict[str, object]:
    """Describe the GPUs and their software. Raises DeviceError without a GPU, where the tests would only be skipped."""
    resolve_device("cuda", None)
    import cupy

    from cqsa_arrays.system.cupy_internals import nvrtc_version

    query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    driver = subprocess.run(query, capture_output=True, text=True).stdout if shutil.which(query[0]) else ""
    return {
        "machine": machine(),
        "gpus": [{"model": gpu.model, "capability": gpu.capability, "memory_bytes": gpu.total_bytes} for gpu in gpus()],
        "driver": driver.partition("\n")[0] or None,
        "driver_cuda": cupy.cuda.runtime.driverGetVersion(),
        "nvrtc": nvrtc_version(),
        "cupy": cupy.__version__,
    }


def run_step(name: str, words: list[str], folder: Path, directory: str) -> int:
    """Run Python with ``words``, keep its output in ``folder``, and return its exit code."""
    environment = os.environ | {"TMPDIR": directory}
    if name not in USE_ALL_GPUS:
        environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    command = [sys.executable, *(word.format(out=folder) for word in words)]
    log = folder / f"{name}.log"
    with open(log, "a") as errors, open(folder / "doctor.json" if name == "doctor" else log, "a") as output:
        return subprocess.call(command, stdout=output, stderr=errors, cwd=ROOT, env=environment)


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--skip", nargs="+", choices=STEPS, default=[])
    parser.add_argument("--trial", action="store_true", help="tiny sizes, to see that the steps work")
    parser.add_argument("--directory", type=os.path.abspath, default=tempfile.gettempdir(), help="a fast, large disk")
    parser.add_argument("--results", type=Path, default=ROOT / "benchmarks" / "runs", help="gets the new folder")
    arguments = parser.parse_args(argv)
    if not os.path.isdir(arguments.directory):
        parser.error(f"--directory: {arguments.directory} is not a directory")
    summary, steps = hardware() | {"trial": arguments.trial}, {}
    folder = arguments.results.resolve() / f"{time.strftime('%Y-%m-%d-%H%M%S')}-{commit()}"
    folder.mkdir(parents=True)
    print(f"results and logs: {folder}", flush=True)
    for name in arguments.only:
        command, trial = STEPS[name]
        if name in arguments.skip or (arguments.trial and trial is None):
            print(f"{name}: left out", flush=True)
            continue
        words, start = shlex.split(f"{command} {trial}" if arguments.trial else command), time.monotonic()
        exit_code = run_step(name, words, folder, arguments.directory)
        steps[name] = {"arguments": words, "exit_code": exit_code, "s": round(time.monotonic() - start)}
        store(str(folder / "run.json"), summary | {"steps": steps})
        print(f"{name}: {f'FAILED, see {name}.log' if exit_code else 'passed'}", flush=True)
    return int(any(step["exit_code"] for step in steps.values()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except cqsa.CqsaError as error:
        sys.exit(str(error))
