"""Products of ``kernel_matrix`` beside SciPy's tree and sparse matrix, and the other gains of skipping in float64.

    python -m benchmarks.cpu.kernel_matrix [--json benchmarks/results/kernel_matrix.json]

It needs SciPy. Points are *near* within 8.6 bandwidths, beyond which a weight is below 1e-16. Both sides build their
matrix within the time. The memory is the peak of a new process, above that before it builds the matrix. It is
stored beside the times, in a file whose name ends in _memory.json.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.skipping import ALL_PAIRS, Row, compared
from benchmarks.report import machine, peak_mib, store, table

POINTS = 50_000
PRODUCTS = 60
NEAR_BANDWIDTHS = 8.6


def bandwidth_for(near_points: int, points: int = POINTS) -> float:
    return math.sqrt(near_points / (math.pi * points)) / NEAR_BANDWIDTHS


def our_products(x: np.ndarray, h: float, vectors: np.ndarray) -> list[np.ndarray]:
    matrix = cqsa.kernel_matrix(x, score=cqsa.gaussian(h))
    return [matrix @ v for v in vectors]


def sparse_products(x: np.ndarray, h: float, vectors: np.ndarray) -> list[np.ndarray]:
    from scipy.spatial import KDTree

    tree = KDTree(x)
    matrix = tree.sparse_distance_matrix(tree, NEAR_BANDWIDTHS * h, output_type="coo_matrix")
    matrix.data = np.exp(matrix.data**2 / (-2 * h * h))
    matrix = matrix.tocsr()
    return [matrix @ v for v in vectors]


def products() -> Iterator[Row]:
    rng = np.random.default_rng(0)
    x = rng.random((POINTS, 2))
    vectors = rng.standard_normal((PRODUCTS, POINTS))
    for near_points in (400, 50):
        ours = partial(our_products, x, bandwidth_for(near_points))
        theirs = partial(sparse_products, x, bandwidth_for(near_points))
        np.testing.assert_allclose(ours(vectors[:1]), theirs(vectors[:1]), atol=1e-11)
        call = f"{PRODUCTS} products, {POINTS:,} points, {near_points} near each"
        yield compared(call, "SciPy's tree and sparse matrix", partial(ours, vectors), partial(theirs, vectors))


def matern(squared_distance: np.ndarray) -> np.ndarray:
    r = np.sqrt(squared_distance) / 0.001
    return np.log(1 + r) - r


def lorenz(steps: int) -> np.ndarray:
    x = np.empty((steps, 3))
    a, b, c = 1.0, 1.0, 20.0
    for step in range(2 * steps):
        a, b, c = a + 0.05 * (b - a), b + 0.005 * (a * (28 - c) - b), c + 0.005 * (a * b - 8 / 3 * c)
        x[step // 2] = a, b, c
    return x


def single_calls() -> Iterator[Row]:
    rng = np.random.default_rng(0)
    x = rng.random((POINTS, 2))
    values = rng.standard_normal(POINTS)
    for name, score in (("Gaussian", cqsa.gaussian(bandwidth_for(400))), ("Matérn", matern)):
        smooth = partial(cqsa.attention, x, x, values, score=score)
        yield compared(f"narrow {name} smoothing", "log_sum_exp", smooth, partial(cqsa.log_sum_exp, x, x, score=score))

    originals = rng.standard_normal((40_000, 10))
    copies = originals + 1e-3 * rng.standard_normal(originals.shape)
    match = partial(cqsa.top_k, copies, originals, 1, score=cqsa.laplacian(1))
    yield compared("nearest neighbours of noisy copies, D = 10", "skip=False", match, partial(match, options=ALL_PAIRS))

    path = lorenz(60_000)
    neighbours = partial(cqsa.top_k, path, path, 10, score=cqsa.laplacian(1))
    outside = partial(neighbours, mask=~cqsa.window(50, 50))
    yield compared("10 neighbours outside a window of 50", "no mask", outside, neighbours)


def matrix_mib(near_points: int) -> int:
    x = np.random.default_rng(0).random((10 * POINTS, 2))
    score = cqsa.gaussian(bandwidth_for(near_points, len(x)))
    cqsa.kernel_matrix(x[:5000], score=score) @ x[:5000, 0]  # loads the kernel
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")  # resets the peak
    before_mib = peak_mib()
    cqsa.kernel_matrix(x, score=score) @ x[:, 0]
    return peak_mib() - before_mib


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", help="also write the results to this file")
    arguments = parser.parse_args()
    rows = table(chain(products(), single_calls()))
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        memory = table(
            {"points": 10 * POINTS, "near each": near_points, "peak, MiB": pool.apply(matrix_mib, (near_points,))}
            for near_points in (50, 500)
        )
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": rows})
        store(arguments.json.removesuffix(".json") + "_memory.json", {"machine": machine(), "rows": memory})


if __name__ == "__main__":
    main()
