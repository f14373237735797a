"""Run all checks, tests and benchmarks of the GPU, and store their results. ``tox -e gpu`` calls this.

    python benchmarks/gpu_all.py [--only check billion ...] [--minutes 8] [--directory DIR] [--results DIR] [--trial]

The stages are listed in gpu_stages.py. Each is cut off after --minutes. The same command continues a run, also on
another machine with a copy of its folder: steps that have ended are left out, and so are tests that have passed.
A step that fails does not stop the others; --retry runs it again.

The folder has the log and the results of every step, and run.json has their outcomes with commit, GPU and driver. To
publish a result, copy its file to benchmarks/results. Nothing else may use the GPUs. --directory needs 42 GiB, and up
to 324 GiB for the stage "many". If the disk is slow, give the stages with large files a folder in RAM; their results
then say so.

On a GPU like the H200 with 16 cores, these commands take about 50 minutes together, and each less than ten. With less
time, run them in this order; the rest waits for the next GPU. "check" needs 14 minutes, so run its command twice.
"races" needs 5 minutes or more. "billion" also runs the job "few_queries", which has the same input. "from_host" runs
40 drawn calls; ``python -m benchmarks.gpu.from_host --only N ...`` repeats some of them.

    python benchmarks/gpu_all.py --only check --minutes 9
    python benchmarks/gpu_all.py --only billion --minutes 9 --directory /dev/shm
    python benchmarks/gpu_all.py --only voxels --minutes 5 --directory /dev/shm
    python benchmarks/gpu_all.py --only from_host --minutes 9 --directory /dev/shm
    python benchmarks/gpu_all.py --only operations --minutes 9
    python benchmarks/gpu_all.py --only races --minutes 7
    python benchmarks/gpu_all.py --only sanitize tiles --minutes 4
    python benchmarks/gpu_all.py --only dense --minutes 5 --directory /dev/shm
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

# This file runs as a script, so it imports the two modules beside it without the name of their package.
from gpu_stages import FURTHER_STAGES, STAGES, Step
from report import ROOT, commit, machine

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.failures import COMPUTES_INSTEAD, describe_machine, failures_on
from cqsa_arrays.system.atomic_files import write_atomically
from cqsa_arrays.system.devices import gpus, resolve_device

PASSED, FAILED, CUT_OFF = "passed", "failed", "cut off"
POLL_S = 0.1


@dataclass
class Running:
    """A step whose process has begun. ``resources`` kills it with its children, and removes their files."""

    step: Step
    process: subprocess.Popen
    cores: set[int]
    began: float
    resources: ExitStack
    log_start: int = 0  # earlier attempts have written the log up to here

    def outcome(self, deadline: float) -> str | None:
        """Return how it has ended or must end; None if it goes on."""
        exit_code = self.process.poll()
        if exit_code is not None:
            return FAILED if exit_code else PASSED
        now = time.monotonic()
        if self.step.limit_s is not None and now - self.began > self.step.limit_s:
            return FAILED
        return CUT_OFF if now > deadline else None


class Run:
    """The steps of a folder. Each outcome is written to its run.json at once."""

    def __init__(self, folder: Path, directory: str, *, trial: bool) -> None:
        self.folder = folder
        self.directory = directory
        self.trial = trial
        self.cores = os.sched_getaffinity(0)
        self.origin = {"commit": commit(), "date": time.strftime("%Y-%m-%d"), **hardware()}
        self.path = folder / "run.json"
        self.steps = json.loads(self.path.read_text(encoding="utf-8"))["steps"] if self.path.exists() else {}

    def outcome_of(self, step: Step) -> str | None:
        return self.steps.get(step.name, {}).get("outcome")

    def run_stage(self, steps: list[Step], seconds: float) -> None:
        """Run ``steps`` in their order, as many at a time as the cores allow, for at most so many ``seconds``."""
        deadline = time.monotonic() + seconds
        waiting = list(steps)
        running: list[Running] = []
        with ExitStack() as cleanup:
            while waiting or running:
                if time.monotonic() > deadline:
                    waiting.clear()
                while waiting and (cores := self._free_cores(waiting[0], running)):
                    running.append(self._start(waiting.pop(0), cores))
                    cleanup.enter_context(running[-1].resources)
                time.sleep(POLL_S)
                for begun in list(running):
                    if outcome := begun.outcome(deadline):
                        begun.resources.close()
                        running.remove(begun)
                        self._record(begun, outcome)

    def _free_cores(self, step: Step, running: list[Running]) -> set[int]:
        """Return the cores for ``step``; none if it must wait."""
        free = self.cores.difference(*(begun.cores for begun in running))
        if step.one_core:
            return set(sorted(free)[:1])
        return set() if running else free

    def _start(self, step: Step, cores: set[int]) -> Running:
        tool = "" if self.trial else step.tool
        arguments = f"{step.command} {step.trial}" if self.trial else step.command
        words = [word.format(out=self.folder, cores=len(cores)) for word in shlex.split(arguments)]
        # Else pytest would put all processes on the first two cores.
        command = ["taskset", "--cpu-list", ",".join(map(str, cores)), *tool.split(), sys.executable, *words]
        resources = ExitStack()
        temporary = resources.enter_context(tempfile.TemporaryDirectory(dir=self.directory))
        environment = os.environ | {"TMPDIR": temporary, "PYTHONUNBUFFERED": "1"}
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        if not step.all_gpus:
            environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
        with open(self.folder / f"{step.name}.log", "a", encoding="utf-8") as log:
            log_start = log.tell()
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=ROOT, env=environment, process_group=0)
        resources.callback(kill_group, process)
        if self.trial:
            step = replace(step, limit_s=None)  # emulated kernels are slow
        return Running(step, process, cores, time.monotonic(), resources, log_start)

    def _record(self, ended: Running, outcome: str) -> None:
        seconds = round(time.monotonic() - ended.began)
        if outcome == PASSED and self._has_fallen_back(ended):  # it has timed or tested a substitute
            outcome = FAILED
        entry = {"outcome": outcome, "exit_code": ended.process.returncode, "s": seconds}
        # A kernel that has failed is replaced by another, so that no step need notice it.
        entry["kernel_failures"] = [asdict(failure) for failure in failures_on(0)]
        self.steps[ended.step.name] = entry | self.origin
        write_atomically(self.path, json.dumps({"trial": self.trial, "steps": self.steps}, indent=1).encode())
        print(f"{ended.step.name}: {outcome} after {seconds} s", flush=True)

    def _has_fallen_back(self, ended: Running) -> bool:
        """Whether this attempt has warned of a substitute. The record of failures lacks those of the installation."""
        log = (self.folder / f"{ended.step.name}.log").read_bytes()
        return COMPUTES_INSTEAD.encode() in log[ended.log_start :]


def kill_group(process: subprocess.Popen) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def hardware() -> dict[str, object]:
    """Describe the GPUs and their software. Raises DeviceError without a GPU, where the tests would only be skipped."""
    resolve_device("cuda", None)
    import cupy

    return {"machine": machine(), "gpus": [describe_machine(gpu.index) for gpu in gpus()], "cupy": cupy.__version__}


def parse_arguments(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=STAGES | FURTHER_STAGES, default=list(STAGES), help="stages")
    parser.add_argument("--minutes", type=float, default=8, help="after which a stage is cut off")
    parser.add_argument("--retry", action="store_true", help="also run the steps that have failed")
    parser.add_argument("--trial", action="store_true", help="tiny sizes, to see that the steps work")
    parser.add_argument("--directory", type=os.path.abspath, default=tempfile.gettempdir(), help="a fast, large disk")
    parser.add_argument("--results", type=Path, help="the folder of the run (default: benchmarks/runs/COMMIT)")
    arguments = parser.parse_args(argv)
    if not os.path.isdir(arguments.directory):
        parser.error(f"--directory: {arguments.directory} is not a directory")
    return arguments


def main(argv: list[str] | None = None) -> int:
    """Return 0 if every step has passed and no kernel has failed."""
    arguments = parse_arguments(argv)
    default_name = f"{commit()}-trial" if arguments.trial else str(commit())
    folder = (arguments.results or ROOT / "benchmarks" / "runs" / default_name).resolve()
    run = Run(folder, arguments.directory, trial=arguments.trial)
    folder.mkdir(parents=True, exist_ok=True)
    print(f"results and logs: {folder}", flush=True)

    ended = (PASSED,) if arguments.retry else (PASSED, FAILED)
    problems = []
    for stage in arguments.only:
        steps = (STAGES | FURTHER_STAGES)[stage]
        steps = [step for step in steps if step.trial is not None or not arguments.trial]
        run.run_stage([step for step in steps if run.outcome_of(step) not in ended], 60 * arguments.minutes)
        for step in steps:
            if run.outcome_of(step) != PASSED:
                problems.append(f"{stage}, {step.name}: {run.outcome_of(step) or 'not begun'}")
    problems += [f"fell back: {failure.cause}" for failure in failures_on(0)]
    print("\n".join(problems) or "all passed")
    return int(bool(problems))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the steps are killed, too
    try:
        sys.exit(main())
    except cqsa.CqsaError as error:
        sys.exit(str(error))
