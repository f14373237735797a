"""Nearest neighbours by ``top_k``, beside the fastest k-d tree in RAM, and on two threads.

    python -m benchmarks.cpu.neighbours [--seeds 0 1 2] [--json benchmarks/results/neighbours.json]

The trees are those of SciPy, pykdtree and pynanoflann, as far as they are installed. The last two are the faster ones.
Times are processor seconds of one thread, with the tree's build, and the best of two turns. The gain of a second
thread compares wall times, so it needs an idle machine. Each result must agree with the tree's.

``benchmarks.cpu.scattered --neighbours 8`` times large jobs on files, and measures their memory.
"""

from __future__ import annotations

import argparse
import importlib.util
import tempfile
from collections.abc import Callable, Iterator
from contextlib import chdir
from dataclasses import dataclass
from functools import partial

import h5py
import numpy as np
from threadpoolctl import threadpool_limits

import cqsa_arrays as cqsa
from benchmarks.report import best_of_turns, machine, store, table

POINTS = 200_000
LEAF_POINTS = 32
COMPILING_POINTS = 30_000
TURNS = 2

# Distances and indices, of the shape (queries, count). pykdtree drops the last axis if the count is 1.
type Neighbours = tuple[np.ndarray, np.ndarray]
type Search = Callable[[np.ndarray, np.ndarray, int], Neighbours]


def by_scipy(queries: np.ndarray, keys: np.ndarray, count: int) -> Neighbours:
    from scipy.spatial import cKDTree

    return cKDTree(keys, LEAF_POINTS, balanced_tree=False, compact_nodes=False).query(queries, count)


def by_pykdtree(queries: np.ndarray, keys: np.ndarray, count: int) -> Neighbours:
    from pykdtree.kdtree import KDTree

    return KDTree(keys, LEAF_POINTS).query(queries, count)


def by_pynanoflann(queries: np.ndarray, keys: np.ndarray, count: int) -> Neighbours:
    from pynanoflann import KDTree

    tree = KDTree(n_neighbors=count, leaf_size=LEAF_POINTS)
    tree.fit(keys)
    return tree.kneighbors(queries, n_jobs=1)


TREES: dict[str, Search] = {"SciPy": by_scipy, "pykdtree": by_pykdtree, "pynanoflann": by_pynanoflann}


def installed_trees() -> list[str]:
    return [name for name in TREES if importlib.util.find_spec(name.lower())]


def load_tree(name: str) -> Search:
    """Import a tree, so that no time includes that, and limit it to one thread."""
    points = np.eye(3)
    TREES[name](points, points, 1)
    threadpool_limits(1)
    return TREES[name]


@dataclass(frozen=True)
class Case:
    name: str
    keys: np.ndarray
    count: int
    other_queries: np.ndarray | None = None
    excludes_self: bool = False
    memory: str | None = None  # with a budget, the call works from HDF5 to HDF5

    @property
    def queries(self) -> np.ndarray:
        return self.keys if self.other_queries is None else self.other_queries


def terrain(rng: np.random.Generator, points: int) -> np.ndarray:
    """Return a laser scan in map coordinates, in which 0.1 % of the returns are birds."""
    east, north = rng.random((2, points)) * points**0.5
    height = 300 + 20 * np.sin(east / 150) * np.cos(north / 110) + rng.normal(0, 0.15, points)
    is_bird = rng.random(points) < 0.001
    height += is_bird * rng.uniform(20, 200, points)
    return np.column_stack([east + 5e5, north + 4e6, height])


def draw_cases(rng: np.random.Generator, points: int) -> Iterator[Case]:
    yield Case("uniform 3-D", rng.random((points, 3)), 8)

    queries = rng.random((points * 3 // 2, 2), "float32")
    yield Case("2-D, other queries", rng.random((points, 2), "float32"), 1, queries)

    cluster = rng.integers(50, size=points)
    offsets = rng.normal(size=(points, 3)) * 10 ** rng.uniform(-3, -1, (50, 1))[cluster]
    yield Case("clusters 3-D", (rng.random((50, 3))[cluster] + offsets).astype("float32"), 16)

    scan = terrain(rng, points)
    yield Case("terrain, shuffled", scan, 8, excludes_self=True)
    in_lines = np.lexsort((scan[:, 0], scan[:, 1].round()))
    yield Case("terrain, in scan lines", scan[in_lines], 8, excludes_self=True)

    yield Case("duplicates 2-D", rng.integers(70, size=(points, 2)).astype("float64"), 4)
    yield Case("many neighbours 3-D", rng.random((points * 3 // 10, 3), "float32"), 64)
    yield Case("uniform 5-D", rng.random((points * 3 // 10, 5), "float32"), 8)
    yield Case("terrain on disk", terrain(rng, 3 * points), 8, excludes_self=True, memory="12MiB")


def top_k(case: Case, queries: object, keys: object, threads: int) -> Neighbours:
    options = cqsa.Options(threads=threads, overwrite=True, progress=False)
    keywords = {"score": cqsa.laplacian(1), "device": "cpu", "options": options}
    if case.excludes_self:
        keywords["mask"] = ~cqsa.window(0, 0)
    if case.memory:
        keywords |= {"memory": case.memory, "out": f"near-{threads}.h5"}
    return cqsa.top_k(queries, keys, case.count, **keywords)


def check(case: Case, ours: Neighbours, of_tree: Neighbours) -> None:
    """Compare the distances, because ties let the indices differ."""
    scores, indices = map(np.asarray, ours)
    distances = of_tree[0].reshape(len(scores), -1)[:, -case.count :]
    np.testing.assert_allclose(-scores, distances, rtol=1e-5)
    to_last = np.linalg.norm(case.queries - case.keys[indices[:, -1]], axis=1)
    np.testing.assert_allclose(to_last, distances[:, -1], rtol=1e-5)


def measure(case: Case, trees: dict[str, Search]) -> dict[str, object]:
    first_points = case.keys[:COMPILING_POINTS]
    top_k(case, first_points, first_points, 1)
    inputs = case.queries, case.keys
    if case.memory:
        with h5py.File("points.h5", "w") as file:
            file["points"] = case.keys
        inputs = "points.h5:/points", "points.h5:/points"

    calls = {"ours": partial(top_k, case, *inputs, 1), "two threads": partial(top_k, case, *inputs, 2)}
    for name, search in trees.items():
        calls[name] = partial(search, case.queries, case.keys, case.count + case.excludes_self)
    runs = best_of_turns(calls, TURNS)
    peer = min(trees, key=lambda name: runs[name].cpu_s)
    check(case, runs["ours"].result, runs[peer].result)
    check(case, runs["two threads"].result, runs[peer].result)
    return {
        "call": case.name,
        "keys": len(case.keys),
        "dtype": case.keys.dtype.name,
        "count": case.count,
        "peer": peer,
        "ours, s": runs["ours"].cpu_s,
        "peer, s": runs[peer].cpu_s,
        "ratio": runs[peer].cpu_s / runs["ours"].cpu_s,
        "two threads": runs["ours"].wall_s / runs["two threads"].wall_s,
    }


def rows(seeds: list[int], points: int) -> Iterator[dict[str, object]]:
    trees = {name: load_tree(name) for name in installed_trees()}
    for seed in seeds:
        for case in draw_cases(np.random.default_rng(seed), points):
            yield {"seed": seed, **measure(case, trees)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--points", type=int, default=POINTS, help="of most cases; the others scale with it")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    if not installed_trees():
        parser.error("install SciPy, pykdtree or pynanoflann")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        results = table(rows(arguments.seeds, arguments.points))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "trees": installed_trees(), "rows": results})


if __name__ == "__main__":
    main()
