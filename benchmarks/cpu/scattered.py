"""Time a call on scattered points, from HDF5 to HDF5 within a budget, and measure its memory and scratch space.

The benchmarks page shows the results of these arguments, stored by ``--json benchmarks/results/NAME.json``:

    scattered           --points 1e7 --memory 64MiB --kdtree
    scattered_large     --points 1e8 --memory 256MiB
    scattered_killed    --points 1e7 --dim 2 --memory 64MiB --kill
    neighbours_job      --neighbours 8 --points 1e7 --memory 64MiB --kill
    neighbours_large    --neighbours 8 --points 1e8 --memory 256MiB --kill

The points are float32, in random order: 64 Gaussian clusters, and 10 % of uniform background. They are both the queries
and the keys of a Gaussian, within whose reach the median point has about 75 others. Each has one value. With
``--neighbours``, ``top_k`` takes the place of attention.

With ``--kill``, the call is a durable job. It is killed when a quarter of its pairs are committed, resumed and
verified. Attention is also verified while it is stopped. Each step runs in a process of its own, and is measured from
the end of a tiny call. Scratch space is the most that the open files without a name take on the disk.

The script needs Linux. ``--kdtree`` needs SciPy, and for neighbours times every tree of ``benchmarks.cpu.neighbours``.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import resource
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir, suppress
from pathlib import Path

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.billion import has_committed
from benchmarks.cpu.neighbours import TREES, Search, installed_trees, load_tree
from benchmarks.report import ROOT, machine, peak_mib, store, table, wait_for_peak_mib
from cqsa_arrays.skipping.verdict import WEIGHTED_SUMS
from cqsa_arrays.verification.partial import verify_partial

CLUSTERS = 64
BACKGROUND_SHARE = 0.1
NEIGHBOURS = 75
BLOCK_POINTS = 1 << 20
SAMPLE_POINTS = 10_000
TINY_POINTS = 2000
COMPILING_POINTS = 100_000  # a call of these skips, and so has the kernels of a long one
TREE_BLOCK_POINTS = 4096
POINTS_PER_CHECKPOINT_S = 10**7  # so that a job commits several times
VERIFIED_ROWS = 16
POINTS = "points.h5"
OUT = "out.h5"


class Clusters:
    """The distribution of the points."""

    def __init__(self, dim: int) -> None:
        self.dim = dim
        self.random = np.random.default_rng(0)
        self.centres = self.random.random((CLUSTERS, dim))
        self.widths = 0.02 * 2 ** self.random.uniform(-0.5, 1, CLUSTERS)

    def draw(self, count: int) -> np.ndarray:
        chosen = self.random.integers(CLUSTERS, size=count)
        points = self.centres[chosen] + self.widths[chosen, None] * self.random.standard_normal((count, self.dim))
        is_background = self.random.random(count) < BACKGROUND_SHARE
        points[is_background] = self.random.random((is_background.sum(), self.dim))
        return points

    def median_reach(self, count: int) -> float:
        """Return the radius that holds NEIGHBOURS of ``count`` points, at the median density of a sample."""
        squares = np.square(self.draw(SAMPLE_POINTS)[:, None] - self.centres).sum(-1)
        variances = self.widths**2
        of_clusters = np.exp(squares / (-2 * variances)) / (2 * math.pi * variances) ** (self.dim / 2)
        density = BACKGROUND_SHARE + (1 - BACKGROUND_SHARE) * np.median(of_clusters.mean(1))
        unit_ball = math.pi ** (self.dim / 2) / math.gamma(self.dim / 2 + 1)
        return float(NEIGHBOURS / (count * density * unit_ball)) ** (1 / self.dim)


def write_points(path: str, count: int, dim: int) -> None:
    clusters = Clusters(dim)
    reach = clusters.median_reach(count)
    gap = WEIGHTED_SUMS.score_gap("float32", count, spread_bits=1)  # the values lie between 1 and 2
    with h5py.File(path, "w") as file:
        file.attrs["reach"] = reach
        file.attrs["bandwidth"] = reach / math.sqrt(2 * gap)
        points = file.create_dataset("x", (count, dim), "float32")
        values = file.create_dataset("v", (count, 1), "float32")
        for start in range(0, count, BLOCK_POINTS):
            length = min(BLOCK_POINTS, count - start)
            points[start : start + length] = clusters.draw(length).astype("float32")
            values[start : start + length] = clusters.random.uniform(1, 1.99, (length, 1)).astype("float32")


def compute(path: str, out: str, memory: str, options: cqsa.Options, neighbours: int | None) -> None:
    points = f"{path}:/x"
    keywords = {"out": out, "device": "cpu", "memory": memory, "options": options}
    if neighbours:
        cqsa.top_k(points, points, neighbours, score=cqsa.laplacian(1), **keywords)
        return
    with h5py.File(path) as file:
        score = cqsa.gaussian(float(file.attrs["bandwidth"]))
    cqsa.attention(points, points, f"{path}:/v", score=score, **keywords)


def neighbours_by_tree(search: Search, count: int) -> None:
    with h5py.File(POINTS) as file:
        points = file["x"][:]
    with h5py.File("tree.h5", "w") as file:
        file["distances"], file["indices"] = search(points, points, count)


def attend_by_tree() -> None:
    """Sum the keys within the reach in RAM, on one thread, for blocks of queries in the order of the tree."""
    from scipy.spatial import cKDTree

    with h5py.File(POINTS) as file:
        points = file["x"][:]
        values = file["v"][:, 0]
        bandwidth = file.attrs["bandwidth"]
        reach = file.attrs["reach"]
    tree = cKDTree(points, balanced_tree=False)
    out = np.empty((len(points), 1), "float32")
    lse = np.empty(len(points), "float32")
    for start in range(0, len(points), TREE_BLOCK_POINTS):
        rows = tree.indices[start : start + TREE_BLOCK_POINTS]
        pairs = cKDTree(points[rows]).sparse_distance_matrix(tree, reach, output_type="ndarray")
        weights = np.exp(-0.5 * (pairs["v"] / bandwidth) ** 2)
        sums = np.bincount(pairs["i"], weights, len(rows))
        out[rows, 0] = np.bincount(pairs["i"], weights * values[pairs["j"]], len(rows)) / sums
        lse[rows] = np.log(sums)
    with h5py.File("tree.h5", "w") as file:
        file["out"] = out
        file["lse"] = lse


def run_step(arguments: argparse.Namespace) -> None:
    """Make a tiny call, print what this process has used so far, and run one step."""
    step = arguments.step
    plain = cqsa.Options(threads=arguments.threads, scratch=".", overwrite=True, sync=False)
    neighbours = arguments.neighbours
    compute("tiny.h5", "tiny-out.h5", "64MiB", plain, neighbours)
    search = load_tree(step) if step in TREES else None
    print(json.dumps({"cpu_s": time.process_time(), "wall_s": time.monotonic(), "peak_mib": peak_mib()}), flush=True)
    if step == "compile":
        compute("small.h5", "small-out.h5", "64MiB", plain, neighbours)
    elif step == "call":
        compute(POINTS, OUT, arguments.memory, plain, neighbours)
    elif search and neighbours:
        neighbours_by_tree(search, neighbours)
    elif search:
        attend_by_tree()
    elif step == "job":
        checkpoint = arguments.checkpoint or min(10, arguments.points / POINTS_PER_CHECKPOINT_S)
        durable = cqsa.Options(threads=arguments.threads, scratch=".", durable=True, checkpoint=checkpoint)
        compute(POINTS, OUT, arguments.memory, durable, neighbours)
    elif step == "resume":
        cqsa.resume(OUT)
    else:
        verify = verify_partial if step == "verify stopped job" else cqsa.verify
        report = verify(OUT, rows=VERIFIED_ROWS)
        print(report, file=sys.stderr)
        if report.verdict != "passed":
            sys.exit(1)


def unnamed_bytes(process_id: int) -> int:
    """Return the disk space of the files without a name that a process has open."""
    sizes = {}
    with suppress(OSError):  # the process has ended
        for link in Path(f"/proc/{process_id}/fd").iterdir():
            with suppress(OSError):  # the file has been closed
                file = link.stat()
                if stat.S_ISREG(file.st_mode) and file.st_nlink == 0 and int(link.name) > 2:
                    sizes[file.st_dev, file.st_ino] = 512 * file.st_blocks
    return sum(sizes.values())


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(step: str, arguments: argparse.Namespace) -> dict[str, object]:
    """Return the row of one step, which runs in a child process. The step "job" is killed."""
    is_killed = step == "job"
    scratch_bytes = 0

    def watch() -> bool:
        nonlocal scratch_bytes
        scratch_bytes = max(scratch_bytes, unnamed_bytes(process.pid))
        return is_killed and has_committed(OUT)

    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
    environment["OPENBLAS_NUM_THREADS"] = str(arguments.threads)
    words = [sys.executable, "-m", "benchmarks.cpu.scattered", *sys.argv[1:], "--step", step]
    earlier_cpu_s = children_cpu_s()
    with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, text=True) as process:
        highest_mib = wait_for_peak_mib(process, watch)
        ended_s = time.monotonic()
        printed = process.stdout.readline()
    if is_killed and process.returncode == 0:
        sys.exit("The job ended before the kill. Choose more --points, or a shorter --checkpoint.")
    if process.returncode != (-signal.SIGKILL if is_killed else 0):
        sys.exit(f"{step}: exit code {process.returncode}")
    tiny = json.loads(printed)
    cpu_s = children_cpu_s() - earlier_cpu_s - tiny["cpu_s"]
    return {
        "step": step + ", until SIGKILL" * is_killed,
        "CPU µs a point": round(cpu_s / arguments.points * 1e6, 3),
        "wall s": round(ended_s - tiny["wall_s"], 1),
        "peak MiB above tiny": max(0, highest_mib - tiny["peak_mib"]),
        "peak MiB": highest_mib,
        "scratch MiB": scratch_bytes >> 20,
    }


def rows(arguments: argparse.Namespace) -> Iterator[dict[str, object]]:
    write_points("tiny.h5", TINY_POINTS, arguments.dim)
    write_points("small.h5", COMPILING_POINTS, arguments.dim)
    measure("compile", arguments)
    write_points(POINTS, arguments.points, arguments.dim)
    steps = ["job", "verify stopped job", "resume", "verify output"] if arguments.kill else ["call"]
    if arguments.kill and arguments.neighbours:
        steps.remove("verify stopped job")
    if arguments.kdtree:
        steps += installed_trees() if arguments.neighbours else ["SciPy"]
    for step in steps:
        yield measure(step, arguments)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--points", type=lambda text: int(float(text)), default=10_000_000)
    parser.add_argument("--dim", type=int, default=3)
    parser.add_argument("--memory", default="64MiB")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--neighbours", type=int, metavar="N", help="find N neighbours of each point instead")
    parser.add_argument("--kdtree", action="store_true", help="also time k-d trees, in RAM")
    parser.add_argument("--kill", action="store_true", help="a durable job that is killed, resumed and verified")
    parser.add_argument("--checkpoint", help="the interval of that job's commits (default: up to 10s)")
    parser.add_argument("--directory", type=Path, default=".", help="for all files (default: the current one)")
    parser.add_argument("--json", metavar="PATH", type=os.path.abspath)
    parser.add_argument("--step", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.step:
        run_step(arguments)
        return
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=arguments.directory.resolve()) as folder, chdir(folder):
        results = table(rows(arguments))
    if arguments.json:
        case = {name: getattr(arguments, name) for name in ("points", "dim", "neighbours", "memory", "threads")}
        store(arguments.json, {"machine": machine(), **case, "rows": results})


if __name__ == "__main__":
    main()
