"""What the benchmarks share: the machine, a table that is printed as it is measured, and stored results."""

from __future__ import annotations

import datetime
import json
import math
import os
import platform
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import cqsa_arrays as cqsa

ROOT = Path(__file__).resolve().parent.parent
PATH_OPTIONS = ("--json", "--results", "--directory", "--keep")
PEAK_POLL_S = 0.01
KILL_POLL_S = 0.1


def machine() -> dict[str, object]:
    """Processor, threads, memory and versions."""
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines() if os.path.exists("/proc/cpuinfo") else []
    names = [line.split(":")[1].strip() for line in lines if line.startswith("model name")]
    flags = next((line for line in lines if line.startswith("flags")), "")
    vectors = next((name for name in ("avx512f", "avx2") if name in flags.split()), platform.machine())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return {
        "processor": f"{names[0] if names else platform.processor()}, {vectors}",
        "cores": os.cpu_count(),
        "memory_bytes": memory,
        "python": platform.python_version(),
        "numpy": np.__version__,
        "cqsa_arrays": cqsa.__version__,
    }


class Run(NamedTuple):
    """The least processor time and wall time of a call, and its last result."""

    cpu_s: float = math.inf
    wall_s: float = math.inf
    result: Any = None


def best_of_turns(calls: Mapping[str, Callable[[], object]], turns: int) -> dict[str, Run]:
    """Run the calls one after the other, ``turns`` times, so that a drifting clock rate affects all alike."""
    runs = dict.fromkeys(calls, Run())
    for _ in range(turns):
        for name, call in calls.items():
            began_cpu_s = time.process_time()
            began_s = time.perf_counter()
            result = call()
            cpu_s = time.process_time() - began_cpu_s
            wall_s = time.perf_counter() - began_s
            runs[name] = Run(min(cpu_s, runs[name].cpu_s), min(wall_s, runs[name].wall_s), result)
    return runs


def table(
    rows: Iterable[dict[str, object]], keep: Callable[[list[dict[str, object]]], None] | None = None
) -> list[dict[str, object]]:
    """Print each row as it comes, under one header; returns them all. ``keep`` is told of those so far after each."""
    found: list[dict[str, object]] = []
    for row in rows:
        cells = [f"{value:.3g}" if isinstance(value, float) else str(value) for value in row.values()]
        widths = [max(len(name), 9) for name in row]
        if not found:
            print("  ".join(name.rjust(width) for name, width in zip(row, widths, strict=True)))
        print("  ".join(cell.rjust(width) for cell, width in zip(cells, widths, strict=True)), flush=True)
        found.append(row)
        if keep is not None:
            keep(found)
    return found


def commit() -> str | None:
    """Return the commit of the checkout, with "-dirty" if the package differs from it.

    For a copy without its repository, it is ``CQSA_COMMIT`` or None.
    """

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=ROOT, text=True, stderr=subprocess.DEVNULL).strip()

    try:
        return git("rev-parse", "--short", "HEAD") + ("-dirty" if git("status", "--porcelain", "cqsa_arrays") else "")
    except (OSError, subprocess.CalledProcessError):
        return os.environ.get("CQSA_COMMIT")


def command() -> str:
    """Return the command of this process, without the paths that mean nothing on another machine."""
    words, arguments = ["python"], iter(sys.orig_argv[1:])
    for word in arguments:
        if word in PATH_OPTIONS:
            next(arguments, None)
        elif word.partition("=")[0] not in PATH_OPTIONS:
            words.append(word.replace(os.sep, "/").removeprefix(f"{ROOT.as_posix()}/"))
    return shlex.join(words)


def store(path: str, result: dict[str, object]) -> None:
    """Write ``result`` as JSON, with today's date, the commit and the command."""
    target = Path(path)
    target.parent.mkdir(parents=True, exist_ok=True)
    origin = {"date": datetime.date.today().isoformat(), "commit": commit(), "command": command()}
    target.write_text(json.dumps(origin | result, indent=1) + "\n")


def peak_mib(process_id: int | None = None) -> int:
    """Return the most resident memory that a process has had, by default this one; 0 once it has ended."""
    status = Path(f"/proc/{process_id or 'self'}/status").read_text(encoding="utf-8")
    words = status.partition("VmHWM:")[2].split()
    return int(words[0]) >> 10 if words else 0


def wait_for_peak_mib(process: subprocess.Popen, kill_when: Callable[[], bool] | None = None) -> int:
    """Wait for ``process`` to end, and return its ``peak_mib``. Kill it as soon as ``kill_when`` returns True.

    The peak is read while the process runs, because its ``ru_maxrss`` would begin at the peak of its parent.
    """
    highest_mib = 0
    next_question_s = 0.0
    while process.poll() is None:
        highest_mib = max(highest_mib, peak_mib(process.pid))
        if kill_when is not None and time.monotonic() >= next_question_s:
            if kill_when():
                process.kill()
            next_question_s = time.monotonic() + KILL_POLL_S
        time.sleep(PEAK_POLL_S)
    return highest_mib
