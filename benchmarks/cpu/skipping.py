"""What skipping gains, as ratios to peers in the same run; and two jobs that would take days without it.

    python -m benchmarks.cpu.skipping calls [--json benchmarks/results/skipping.json]
    python -m benchmarks.cpu.skipping data [--json benchmarks/results/skipping_data.json]
    python -m benchmarks.cpu.skipping traffic [--directory DIR] [--json benchmarks/results/skipping_traffic.json]
    python -m benchmarks.cpu.skipping alibi [--directory DIR] [--tokens N] [--slope S --device cuda] [--json PATH]
    python -m benchmarks.cpu.skipping density [--directory DIR] [--tokens N] [--json ...]

"calls" and "data" need scikit-learn and SciPy. "data" has weights, masks, formulas and uneven clouds. "traffic" counts
the reads and pairs of sorted jobs with wide values, and needs 7 GiB in DIR.

Each of the other two jobs is killed after a commit, resumed, and verified on 16 rows against all keys. DIR needs 37
bytes a token for "alibi", whose q, k and v are one dataset, and 28 for "density".
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import chdir
from functools import partial
from pathlib import Path

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.billion import drop_from_cache, has_committed, run
from benchmarks.report import machine, store, table

TIMING_S, MIN_TURNS = 3.0, 3
JOBS = {"alibi": (1 << 30, 37), "density": (10**8, 28)}  # tokens, and bytes on the disk for each
ALL_PAIRS = cqsa.Options(skip=False)
Row = dict[str, object]


def compared(call: str, peer: str, ours: Callable[[], object], theirs: Callable[[], object]) -> Row:
    """Return the best times of alternating calls."""
    times: list[list[float]] = [[], []]
    while len(times[0]) < MIN_TURNS or sum(map(sum, times)) < TIMING_S:
        for function, own in zip((ours, theirs), times, strict=True):
            began = time.perf_counter()
            function()
            own.append(time.perf_counter() - began)
    our_s, their_s = map(min, times)
    return {"call": call, "peer": peer, "ours, s": our_s, "peer, s": their_s, "ratio": their_s / our_s}


def bandwidth_for(points: int) -> float:
    """Return the bandwidth at which 100 points of the unit square lie within five of them."""
    return math.sqrt(4 / (math.pi * points))


def calls() -> Iterator[Row]:
    from scipy.spatial import KDTree
    from sklearn.neighbors import KernelDensity

    rng = np.random.default_rng(0)

    def density(x: np.ndarray, h: float) -> Callable[..., object]:
        return partial(cqsa.log_sum_exp, x, x, score=cqsa.gaussian(h))

    def neighbours(name: str, q: np.ndarray, k: np.ndarray) -> Row:
        ours = partial(cqsa.top_k, q, k, 10, score=cqsa.gaussian(1.0))
        return compared(f"10 neighbours, {name}", "SciPy's KDTree", ours, lambda: KDTree(k).query(q, 10, workers=-1))

    plane, space, others = rng.random((200_000, 2)), *rng.random((2, 200_000, 3))
    tree = KernelDensity(bandwidth=0.001, rtol=1e-10)
    yield compared(
        "density of 200,000 points, D = 2, h = 0.001", "scikit-learn's tree",
        density(plane, 0.001), lambda: tree.fit(plane).score_samples(plane),
    )  # fmt: skip
    yield neighbours("200,000 points, D = 3", space, space)
    yield neighbours("200,000 other queries, D = 3", others, space)
    clusters = rng.random((30, 3))[rng.integers(30, size=200_000)] + 0.01 * rng.standard_normal((200_000, 3))
    clusters[::100] = others[::100]
    yield neighbours("200,000 points in 30 clusters and outliers, D = 3", clusters, clusters)
    yield neighbours("200,000 points, D = 6", six := rng.random((200_000, 6)), six)
    attend = partial(cqsa.attention, *rng.standard_normal((3, 65536, 64), np.float32), bias=cqsa.alibi([1 / 16]))
    window = partial(attend, mask=cqsa.window(880, 0))
    yield compared("causal ALiBi, 65,536 tokens, slope 1/16", "a window of 880", partial(attend, causal=True), window)
    wide = rng.random((20_000, 32), np.float32)
    for name, call in {
        "density of 20,000 points, D = 2, h = 1": density(plane[:20_000], 1.0),
        "density of 500 points": density(plane[:500], 0.001),
        "10 neighbours, 20,000 points, D = 32": partial(cqsa.top_k, wide, wide, 10, score=cqsa.gaussian(1.0)),
    }.items():
        yield compared(f"nothing to skip: {name}", "skip=False", call, partial(call, options=ALL_PAIRS))
    yield from symmetric()
    many, few = (density(rng.random((n, 2), np.float32), bandwidth_for(n)) for n in (2_000_000, 200_000))
    yield compared("density of 200,000 points, D = 2", "ten times the points", few, many)


def uneven_data() -> Iterator[Row]:
    from sklearn.neighbors import KernelDensity

    rng = np.random.default_rng(0)
    x = rng.random((100_000, 2))
    valid = rng.random(len(x)) < 0.9
    density = partial(cqsa.log_sum_exp, x, x, score=cqsa.gaussian(0.002))
    neighbours = partial(cqsa.top_k, x, x, 10, score=cqsa.laplacian(1))
    for name, weights in (
        ("0.5 to 2", rng.uniform(0.5, 2, len(x))),
        ("1e-20 to 1e20", 10 ** rng.uniform(-20, 20, len(x))),
    ):
        yield compared(f"density, weights from {name}", "no weights", partial(density, bias=np.log(weights)), density)
    yield compared("density, 90 % of the keys visible", "no mask", partial(density, mask=valid), density)
    yield compared("10 neighbours, 90 % of the keys visible", "no mask", partial(neighbours, mask=valid), neighbours)

    def epanechnikov(squared_distance):
        return np.where(
            squared_distance < 0.005**2, np.log(np.maximum(1 - squared_distance / 0.005**2, 1e-30)), -np.inf
        )

    tree = KernelDensity(bandwidth=0.005, kernel="epanechnikov")
    ours = partial(density, score=epanechnikov)
    yield compared("Epanechnikov density, h = 0.005", "scikit-learn's tree", ours, lambda: tree.fit(x).score_samples(x))

    skewed = rng.lognormal(size=x.shape).astype("f")
    grid = np.stack(np.meshgrid(*np.linspace(skewed.min(0), skewed.max(0), 316).T), -1).reshape(-1, 2)
    by_head = (x[:50_000, None] * [[1], [2], [3], [1e-3]]).astype("f")
    q, k, v = rng.standard_normal((3, 2, 1, 48_000, 16), np.float32)
    is_token = np.arange(48_000) < np.array([[48_000], [24_000]])
    k[:, 0][~is_token] = v[:, 0][~is_token] = np.nan
    alibi = partial(cqsa.attention, q, k, v, bias=cqsa.alibi(0.25), causal=True)
    one_point = np.zeros_like(skewed)
    two_points = rng.random((2, 2), np.float32)[rng.integers(2, size=len(x))]
    eight = rng.random((len(x), 8), np.float32)
    narrow = partial(cqsa.log_sum_exp, score=cqsa.gaussian(0.003))
    for name, call in {
        "density of log-normal samples on a grid": partial(narrow, grid, skewed),
        "10 neighbours among log-normal samples, on a grid": partial(cqsa.top_k, grid, skewed, 10, **narrow.keywords),
        "density of four heads of 50,000 points, one without distant pairs": partial(
            narrow, by_head, by_head, layout="nhd"
        ),
        "ALiBi, 2 x 48,000 tokens, NaN behind lengths": partial(alibi, mask=cqsa.lengths([48_000, 24_000])),
        "ALiBi, 2 x 48,000 tokens, NaN behind booleans": partial(alibi, mask=is_token[:, None, None]),
        "little to skip: 10 neighbours, one distinct point": partial(
            cqsa.top_k, one_point, one_point, 10, **narrow.keywords
        ),
        "little to skip: 10 neighbours, two distinct points": partial(
            cqsa.top_k, two_points, two_points, 10, **narrow.keywords
        ),
        "little to skip: density, two distinct points": partial(narrow, two_points, two_points),
        "little to skip: density, D = 8, h = 0.025": partial(narrow, eight, eight, score=cqsa.gaussian(0.025)),
    }.items():
        yield compared(name, "skip=False", call, partial(call, options=ALL_PAIRS))


def traffic() -> Iterator[Row]:
    """Smooth values of 4 and 40 times the budget over the plane, and values of thousands of columns."""
    rng = np.random.default_rng(0)
    for points, columns, mebibytes in ((128_000, 256, 32), (1_280_000, 256, 32), (60_000, 5000, 256)):
        np.save("x.npy", rng.random((points, 2), np.float32))
        values = np.lib.format.open_memmap("v.npy", "w+", np.float32, (points, columns))
        np.add(rng.random((points, 1), np.float32), rng.random(columns, np.float32), out=values)
        flags = f"--gaussian {0.7 / math.sqrt(points)} --memory {mebibytes}MiB --device cpu --overwrite --quiet --json"
        command = f"-m cqsa_arrays attend --q x.npy --k x.npy --v v.npy -o out.h5 {flags}"
        summary = json.loads(subprocess.check_output([sys.executable, *command.split()]))
        yield {
            "points": points, "columns": columns, "values / budget": values.nbytes / (mebibytes << 20),
            "bytes read / values": summary["input_read_bytes"] / values.nbytes,
            "keys for each query": summary["plan"]["pairs"] / points,
        }  # fmt: skip


def symmetric() -> Iterator[Row]:
    """Compare q is k with the same keys in another order, at a bandwidth at which no pair is negligible."""
    x, lse = np.random.default_rng(0).random((60_000, 3), np.float32), partial(cqsa.log_sum_exp, device="cpu")
    name, peer, other = "density of 60,000 points, D = 3, h = 1, q is k", "keys in another order", x[::-1].copy()
    yield compared(name, peer, *(partial(lse, x, k, score=cqsa.gaussian(1.0)) for k in (x, other)))
    with tempfile.TemporaryDirectory() as folder:
        with h5py.File(path := f"{folder}/x.h5", "w") as file:
            file.update(x=x, other=other)
        options = cqsa.Options(chunks=7, overwrite=True)
        of_file = partial(lse, f"{path}:/x", score=cqsa.gaussian(1.0), out=f"{folder}/out.h5", options=options)
        keys = (partial(of_file, f"{path}:/{k}") for k in ("x", "other"))
        yield compared(f"{name}, files in 7 CQS tasks", peer, *keys)


def job(name: str, tokens: int, slope: float, device: str) -> Iterator[Row]:
    if name == "alibi":
        yield run(f"make x.h5 --tokens {tokens} --head-dim 8 --dtype float16 --layout nd --shared")
        command = f"attend x.h5 -o out.h5 --causal --alibi {slope} --memory 1GiB"
    else:
        with h5py.File("x.h5", "w") as file:
            points, rng = file.create_dataset("q", (tokens, 2), np.float32), np.random.default_rng(0)
            for start in range(0, tokens, 1 << 22):
                points[start : start + (1 << 22)] = rng.random((min(1 << 22, tokens - start), 2), np.float32)
            file["k"] = points
        command = f"log-sum-exp x.h5 -o out.h5 --gaussian {bandwidth_for(tokens):.3g} --memory 4GiB"
    drop_from_cache("x.h5")
    interval_s = min(10.0, tokens / 1e7)  # so that there is a commit before the end
    # Large states stretch the interval, so a short job may have no second commit.
    yield run(f"{command} --device {device} --checkpoint {interval_s:.2g}s", partial(has_committed, "out.h5", 0.05))
    yield run("resume out.h5")
    yield run("verify out.h5 --rows 16")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["calls", "data", "traffic", *JOBS])
    parser.add_argument("--tokens", type=int, help="enough for a job of some seconds")
    parser.add_argument("--slope", type=float, default=0.25)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--directory", type=lambda path: Path(path).resolve(), default=".")
    parser.add_argument("--json", metavar="PATH", type=os.path.abspath)
    arguments = parser.parse_args()
    if arguments.what == "calls":
        results = {"rows": table(calls())}
    elif arguments.what == "data":
        results = {"rows": table(uneven_data())}
    elif arguments.what == "traffic":
        with tempfile.TemporaryDirectory(dir=arguments.directory) as folder, chdir(folder):
            results = {"rows": table(traffic())}
    else:
        tokens, token_bytes = arguments.tokens or JOBS[arguments.what][0], JOBS[arguments.what][1]
        if shutil.disk_usage(arguments.directory).free < token_bytes * tokens:
            parser.error(f"--directory needs {token_bytes * tokens / 2**30:.1f} GiB")
        with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
            os.chdir(folder)
            results = {"tokens": tokens, "rows": table(job(arguments.what, tokens, arguments.slope, arguments.device))}
            os.chdir(arguments.directory)
    if arguments.json:
        store(arguments.json, {"machine": machine(), **results})


if __name__ == "__main__":
    main()
