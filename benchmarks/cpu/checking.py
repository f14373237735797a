"""The processor time of ``compare`` and ``verify`` on one core, over that of plain NumPy. Needs Linux.

    python -m benchmarks.cpu.checking [--seeds 0 1 2] [--json benchmarks/results/checking.json]

Beside ``compare``, NumPy finds only the largest difference. Beside ``verify``, it computes as many rows in float64,
without error bounds. Both sides read files in the page cache and take turns, so the best time excludes compiling.
Every verdict must be right, and ``verify`` must fail each output once a row is damaged.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir
from dataclasses import dataclass
from functools import partial

import h5py
import numpy as np
from threadpoolctl import threadpool_limits

import cqsa_arrays as cqsa
from benchmarks.report import best_of_turns, machine, store, table

OPTIONS = cqsa.Options(overwrite=True, progress=False, sync=False)
INPUTS = "q.npy", "k.npy", "v.npy"
TURNS = 3
VERIFIED_ROWS = 256  # the default of verify
COMPARED_ELEMENTS = 1 << 24
BLOCK_ELEMENTS = 1 << 18
BLOCK_PAIRS = 1 << 16
MAX_BLOCK_KEYS = 4096
DAMAGE = 1.05

type Row = dict[str, object]
# Takes queries, a block of keys, and the positions of the queries, counted from the block's first key.
type Score = Callable[[np.ndarray, np.ndarray, np.ndarray], np.ndarray]


@dataclass(frozen=True)
class Draws:
    """The random sizes and inputs of one seed."""

    rng: np.random.Generator
    scale: float

    def about(self, size: float) -> int:
        return max(2, int(size * self.scale * self.rng.uniform(0.9, 1.1)))

    def save_inputs(self, queries: int, keys: int, dim: int, dtype: str = "float32") -> None:
        for path, tokens in zip(INPUTS, (queries, keys, keys), strict=True):
            np.save(path, self.rng.standard_normal((tokens, dim), "float32").astype(dtype))

    def save_points(self, points: int) -> None:
        """Save queries and keys in the unit square, and one value for each key."""
        np.save("q.npy", self.rng.random((points, 2), "float32"))
        np.save("k.npy", self.rng.random((points, 2), "float32"))
        np.save("v.npy", self.rng.standard_normal((points, 1), "float32"))


def scale_rows(path: str, rows: object, factor: float) -> None:
    if path.endswith(".npy"):
        np.load(path, mmap_mode="r+")[rows] *= factor
        return
    with h5py.File(path, "r+") as file:
        out = file["out"][...]
        out[rows] *= factor
        file["out"][...] = out


def largest_difference(first: str, second: str) -> float:
    with ExitStack() as stack:
        if first.endswith(".npy"):
            pairs = [(np.load(first, mmap_mode="r"), np.load(second, mmap_mode="r"))]
        else:
            files = [stack.enter_context(h5py.File(path)) for path in (first, second)]
            pairs = [(files[0][name], files[1][name]) for name in ("out", "lse")]
        largest = 0.0
        for a, b in pairs:
            step = BLOCK_ELEMENTS * len(a) // a.size
            for start in range(0, len(a), step):
                block = slice(start, start + step)
                largest = max(largest, np.abs(a[block] - b[block]).max())
    return largest


def formula(score: Score) -> np.ndarray:
    """Return some rows of attention in float64, from blocks of keys. These scores need no shift."""
    q, k, v = (np.load(path, mmap_mode="r") for path in INPUTS)
    rows = np.linspace(0, len(q) - 1, min(VERIFIED_ROWS, len(q))).astype(int)
    queries = q[rows].astype(float)
    step = min(MAX_BLOCK_KEYS, BLOCK_PAIRS // len(rows))
    sums = 0
    totals = 0
    for start in range(0, len(k), step):
        keys = k[start : start + step].astype(float)
        weights = np.exp(score(queries, keys, rows - start))
        totals += weights.sum(axis=1, keepdims=True)
        sums += weights @ v[start : start + step].astype(float)
    return sums / totals


def product(queries: np.ndarray, keys: np.ndarray, _positions: np.ndarray) -> np.ndarray:
    return queries * queries.shape[1] ** -0.5 @ keys.T


def alibi(slope: float, queries: np.ndarray, keys: np.ndarray, positions: np.ndarray) -> np.ndarray:
    return product(queries, keys, positions) - slope * np.abs(np.arange(len(keys)) - positions[:, None])


def gaussian(bandwidth: float, queries: np.ndarray, keys: np.ndarray, _positions: np.ndarray) -> np.ndarray:
    squares = (queries[:, :1] - keys[:, 0]) ** 2 + (queries[:, 1:] - keys[:, 1]) ** 2
    return squares * (-0.5 / bandwidth**2)


def measure(case: str, check: partial[cqsa.Report], plain: Callable[[], object], verdict: str) -> Row:
    runs = best_of_turns({"ours": check, "NumPy": plain}, TURNS)
    if runs["ours"].result.verdict != verdict:
        sys.exit(f"{case}: the verdict is not {verdict}\n{runs['ours'].result}")
    ours_s = runs["ours"].cpu_s
    numpy_s = runs["NumPy"].cpu_s
    times = {"ours, s": ours_s, "NumPy, s": numpy_s, "over NumPy": ours_s / numpy_s}
    return {"check": check.func.__name__, "case": case, **times}


def compare_rows(draws: Draws, kind: str, dim: int, states: tuple[str, ...]) -> Iterator[Row]:
    """Compare two files, of which the first is equal, then rounded otherwise, and then damaged."""
    rows = draws.about(COMPARED_ELEMENTS) // dim
    extension = kind.split()[-1]
    paths = f"a.{extension}", f"b.{extension}"
    draws.save_inputs(rows, 64, dim)
    for path in paths:
        if kind == "plain npy":
            shutil.copy("q.npy", path)
        else:
            cqsa.attention(*INPUTS, device="cpu", out=path, options=OPTIONS)
    for state in states:
        if state == "rounded":
            scale_rows(paths[0], slice(None, None, 2), 1 + np.finfo("float32").eps)
        if state == "damaged":
            scale_rows(paths[0], draws.rng.choice(rows, draws.about(2000), replace=False), DAMAGE)
        verdict = "failed" if state == "damaged" else "passed"
        case = f"{kind}, {rows} x {dim}, {state}"
        yield measure(case, partial(cqsa.compare, *paths), partial(largest_difference, *paths), verdict)


def verify_row(name: str, plain_score: Score, **keywords: object) -> Row:
    """Verify the attention of the saved inputs."""
    out = cqsa.attention(*INPUTS, device="cpu", out="out.h5", options=OPTIONS, **keywords)
    keys, dim = np.load("k.npy", mmap_mode="r").shape
    case = f"{name}, {len(out)} x {keys} keys of {dim}"
    check = partial(cqsa.verify, "out.h5", progress=False)
    row = measure(case, check, partial(formula, plain_score), "passed")
    scale_rows("out.h5", -1, DAMAGE)  # every sample has the last row
    if check().verdict != "failed":
        sys.exit(f"{case}: verify has missed the damage")
    return row


def rows_of_seed(draws: Draws) -> Iterator[Row]:
    every_state = "equal", "rounded", "damaged"
    yield from compare_rows(draws, "attention h5", 8, every_state)
    yield from compare_rows(draws, "attention h5", 64, ("rounded",))
    yield from compare_rows(draws, "attention npy", 8, ("rounded",))
    yield from compare_rows(draws, "plain npy", int(draws.rng.choice([8, 16, 32])), every_state)

    draws.save_inputs(16, draws.about(1e6), 8, "float16")
    yield verify_row("few queries, float16", product)
    draws.save_inputs(16, draws.about(2e5), 64)
    yield verify_row("few queries", product)
    draws.save_inputs(1, draws.about(4e5), 64)
    yield verify_row("one query", product)
    draws.save_inputs(2048, draws.about(6e4), 32)
    yield verify_row("dense", product)

    tokens = draws.about(1e5)
    slope = draws.rng.uniform(0.1, 0.5)
    bandwidth = draws.rng.uniform(0.002, 0.003) / draws.scale**0.5
    draws.save_inputs(tokens, tokens, 16)
    yield verify_row("ALiBi", partial(alibi, slope), bias=cqsa.alibi([slope]))
    draws.save_points(2 * tokens)
    yield verify_row("narrow Gaussian", partial(gaussian, bandwidth), score=cqsa.gaussian(bandwidth))


def rows(seeds: list[int], scale: float) -> Iterator[Row]:
    for seed in seeds:
        for row in rows_of_seed(Draws(np.random.default_rng(seed), scale)):
            yield {"seed": seed, **row}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])  # verify starts a thread for each processor
    threadpool_limits(1)
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        results = table(rows(arguments.seeds, arguments.scale))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": results})


if __name__ == "__main__":
    main()
