"""Finish and verify two jobs of 2^30 tokens on the CPU, by the commands that a user types.

    python -m benchmarks.cpu.billion [--directory DIR] [--keep-input] [--json benchmarks/results/billion_finished.json]

q = k = v is one dataset of 8 float16 numbers a token. A window of 128 is killed after a commit and resumed; then 16
queries see all keys. DIR needs 37 bytes a token. Each job begins with its input on the disk, not in the page cache.

With ``--parts 1024 --memory 256MiB``, the data are that many HDF5 files, and only the window is computed.
With ``--weights --memory 256MiB``, the window runs bare, and then with a weight and a flag for each token. That job is
killed and resumed. DIR then needs 42 bytes a token.
"""

from __future__ import annotations

import argparse
import mmap
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import cqsa_arrays as cqsa
from benchmarks.random_tokens import write_tokens, write_weights
from benchmarks.report import ROOT, machine, store, table, wait_for_peak_mib
from cqsa_arrays.durable import status
from cqsa_arrays.storage import InputSpec, make_inputs

TOKEN_BYTES = 37
WEIGHT_BYTES = 5
WEIGHTS = "--bias weights.h5:/weights --mask weights.h5:/flags"
COMPILING_TOKENS = 1 << 19  # a job of these has the kernels of a long one
KILL_AT_SHARE = 0.25
STOPPED_EXIT_CODE = 3


def run(command: str, kill_when: Callable[[], bool] | None = None, *, may_stop: bool = False) -> dict[str, object]:
    """Return the row of a ``cqsa`` command, which must succeed, or last until it is killed.

    With ``may_stop``, it may also end at its time limit.
    """
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
    words, began = [sys.executable, "-m", "cqsa_arrays", *command.split()], time.perf_counter()
    with subprocess.Popen(words, env=environment, stdout=sys.stderr) as process:
        peak_mib = wait_for_peak_mib(process, kill_when)
    has_stopped = may_stop and process.returncode == STOPPED_EXIT_CODE
    if not has_stopped and process.returncode != (-signal.SIGKILL if kill_when else 0):
        sys.exit(f"cqsa {command}: exit code {process.returncode}" + ", before the kill" * bool(kill_when))
    step = f"`cqsa {shlex.join(command.split())}`" + ", until SIGKILL" * bool(kill_when)
    return {"step": step, "s": round(time.perf_counter() - began, 2), "peak MiB": peak_mib}


def drop_from_cache(path: str) -> None:
    with open(path, "rb") as file:
        os.fsync(file.fileno())  # pages that are not written yet would stay
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_s(path: str) -> float:
    """Return the seconds of plain sequential reads, into an aligned buffer that fits a core's cache."""
    buffer, began = mmap.mmap(-1, 256 << 10), time.perf_counter()
    with open(path, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass
    return time.perf_counter() - began


def has_committed(out: str = "window.h5", share: float = KILL_AT_SHARE) -> bool:
    try:
        job = status(out)
    except cqsa.CqsaError:  # not begun yet
        return False
    return share * job.pairs <= job.done_pairs < job.pairs


def rows(tokens: int, memory: str) -> Iterator[dict[str, object]]:
    shape = "--head-dim 8 --dtype float16 --layout nd --shared"
    run(f"make q.h5 --tokens 16 --seed 1 {shape}")
    run("attend q.h5 -o tiny.h5")  # compiles
    yield run(f"make x.h5 --tokens {tokens} {shape}")
    drop_from_cache("x.h5")
    yield {"step": "plain reading of x.h5", "s": round(read_s("x.h5"), 2), "peak MiB": None}
    drop_from_cache("x.h5")
    yield run(f"attend x.h5 -o window.h5 --window 127,0 --device cpu --memory {memory}", has_committed)
    yield run("resume window.h5")
    yield run("verify window.h5")
    os.remove("window.h5")
    drop_from_cache("x.h5")
    yield run(f"attend x.h5 -o few.h5 --q q.h5:/q --device cpu --memory {memory}")
    yield run("verify few.h5")


def rows_of_parts(tokens: int, memory: str, parts: int) -> Iterator[dict[str, object]]:
    run("make q.h5 --tokens 16 --seed 1 --head-dim 8 --dtype float16 --layout nd --shared")
    run("attend q.h5 -o tiny.h5")  # compiles
    for number in range(parts):
        spec = InputSpec(tokens // parts, head_dim=8, dtype="float16", layout="nd", seed=number, shared=True)
        make_inputs(f"part-{number}.h5", spec)
        drop_from_cache(f"part-{number}.h5")
    yield run(f"attend part-*.h5 -o window.h5 --window 127,0 --device cpu --memory {memory}", has_committed)
    yield run("resume window.h5")
    yield run("verify window.h5")


def rows_of_weights(tokens: int, memory: str) -> Iterator[dict[str, object]]:
    window = f"--window 127,0 --device cpu --memory {memory}"
    write_tokens("tiny.h5", COMPILING_TOKENS)
    write_weights("weights.h5", COMPILING_TOKENS)
    run(f"attend tiny.h5 -o warm.h5 {window}")
    run(f"attend tiny.h5 -o warm.h5 {window} {WEIGHTS} --overwrite")
    write_tokens("x.h5", tokens)
    write_weights("weights.h5", tokens)
    drop_from_cache("x.h5")
    yield run(f"attend x.h5 -o bare.h5 {window}")
    os.remove("bare.h5")
    drop_from_cache("x.h5")
    drop_from_cache("weights.h5")
    yield run(f"attend x.h5 -o window.h5 {window} {WEIGHTS}", has_committed)
    yield run("resume window.h5")
    yield run("verify window.h5")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1 << 30, help="enough for a job of some seconds")
    parser.add_argument("--memory", default="1GiB")
    parser.add_argument("--parts", type=int, help="number of files (default: one, for both jobs)")
    parser.add_argument("--weights", action="store_true", help="a window with a weight and a flag for each token")
    parser.add_argument("--directory", type=Path, default=".", help="for the files (default: the current one)")
    parser.add_argument("--keep-input", action="store_true", help="as DIR/x.h5")
    parser.add_argument("--json", metavar="PATH", type=os.path.abspath)
    arguments = parser.parse_args()
    directory = arguments.directory.resolve()
    directory.mkdir(parents=True, exist_ok=True)
    needed_bytes = (TOKEN_BYTES + WEIGHT_BYTES * arguments.weights) * arguments.tokens
    if shutil.disk_usage(directory).free < needed_bytes:
        parser.error(f"--directory needs {needed_bytes / 2**30:.1f} GiB")
    if arguments.keep_input and (directory / "x.h5").exists():
        parser.error(f"{directory / 'x.h5'} exists")
    with tempfile.TemporaryDirectory(dir=directory) as folder:
        os.chdir(folder)
        try:
            if arguments.parts:
                results = table(rows_of_parts(arguments.tokens, arguments.memory, arguments.parts))
            elif arguments.weights:
                results = table(rows_of_weights(arguments.tokens, arguments.memory))
            else:
                results = table(rows(arguments.tokens, arguments.memory))
        finally:
            if arguments.keep_input and os.path.exists("x.h5"):
                os.rename("x.h5", directory / "x.h5")
            os.chdir(directory)
    if arguments.json:
        store(arguments.json, {"machine": machine(), "tokens": arguments.tokens, "rows": results})


if __name__ == "__main__":
    main()
