"""Kernel sums with a radius for each point, beside the faster of SciPy's and scikit-learn's trees, on one thread.

    python -m benchmarks.cpu.adaptive [--json benchmarks/results/adaptive.json]

It needs SciPy and scikit-learn. The peers compute the same sums from the pairs that their trees find.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Iterator
from functools import partial

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.skipping import Row, compared
from benchmarks.report import machine, store, table

POINTS = 200_000
NEIGHBOURS = 60
ONE_THREAD = cqsa.Options(threads=1)


def wendland(squared_distance: np.ndarray, radius: np.ndarray, dim: int) -> np.ndarray:
    share = np.sqrt(squared_distance) / radius
    return np.maximum(1 - share, 0) ** 4 * (1 + 4 * share) / radius**dim


def our_sums(points: np.ndarray, radii: np.ndarray) -> np.ndarray:
    of_keys = cqsa.table(radii)

    def score(squared_distance: np.ndarray, key: np.ndarray) -> np.ndarray:
        return np.log(wendland(squared_distance, of_keys[key], points.shape[1]))

    return cqsa.log_sum_exp(points, points, score=score, device="cpu", options=ONE_THREAD)


def scipy_sums(points: np.ndarray, radii: np.ndarray) -> np.ndarray:
    from scipy.spatial import KDTree

    tree = KDTree(points)
    lists = tree.query_ball_point(points[tree.indices], radii[tree.indices], return_sorted=False)
    keys = tree.indices.repeat([len(found) for found in lists])
    queries = np.fromiter(itertools.chain.from_iterable(lists), np.intp, len(keys))
    steps = points.take(keys, axis=0) - points.take(queries, axis=0)
    weights = wendland(np.einsum("ij,ij->i", steps, steps), radii[keys], points.shape[1])
    return np.log(np.bincount(queries, weights, len(points)))


def sklearn_sums(points: np.ndarray, radii: np.ndarray) -> np.ndarray:
    from sklearn.neighbors import KDTree

    tree = KDTree(points, leaf_size=20)
    order = np.asarray(tree.get_arrays()[1])
    lists, distances = tree.query_radius(points[order], radii[order], return_distance=True)
    keys = order.repeat([len(found) for found in lists])
    weights = wendland(np.concatenate(distances) ** 2, radii[keys], points.shape[1])
    return np.log(np.bincount(np.concatenate(lists), weights, len(points)))


def beside_faster_tree(call: str, points: np.ndarray, radii: np.ndarray) -> Row:
    ours = partial(our_sums, points, radii)
    peers = {"SciPy": partial(scipy_sums, points, radii), "scikit-learn": partial(sklearn_sums, points, radii)}
    np.testing.assert_allclose(ours(), peers["SciPy"](), rtol=0, atol=1e-9)
    rows = [compared(call, name, ours, theirs) for name, theirs in peers.items()]
    return min(rows, key=lambda row: row["peer, s"])


def calls() -> Iterator[Row]:
    from scipy.spatial import KDTree

    rng = np.random.default_rng(0)
    cluster = rng.integers(30, size=POINTS)
    widths = np.geomspace(0.003, 0.06, 30)[cluster, None]
    plane = rng.random((30, 2))[cluster] + widths * rng.standard_normal((POINTS, 2))
    distances, _ = KDTree(plane).query(plane, [NEIGHBOURS])
    yield beside_faster_tree("clusters, D = 2, radii of neighbours", plane, distances[:, 0])

    radii = 10 ** -rng.random(POINTS)
    mean_volume = 4 / 3 * np.pi * np.mean(radii**3)
    radii *= (NEIGHBOURS / POINTS / mean_volume) ** (1 / 3)
    yield beside_faster_tree("uniform, D = 3, random radii", rng.random((POINTS, 3)), radii)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    rows = table(calls())
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
