"""Exact search on the CPU: top_k beside faiss and scikit-learn, which must be installed.

python -m benchmarks.cpu.top_k --json benchmarks/results/top_k.json
python -m benchmarks.cpu.top_k --wide --json benchmarks/results/top_k_wide.json
"""

from __future__ import annotations

import argparse
import time
from importlib.metadata import version

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table

# A time is the best of the calls within so many seconds, of at least two.
TIMING_S = 0.4
# Score, data, queries, keys, count.
CASES = [
    ("product", "normal", 2048, 100_000, 10),
    ("distance", "normal", 2048, 100_000, 10),
    ("product", "normal", 512, 100_000, 1000),
    ("distance", "normal", 512, 100_000, 1000),
    ("product", "sorted", 512, 100_000, 10),
    ("product", "tied", 512, 100_000, 10),
    ("distance", "around 1000", 512, 100_000, 10),
    ("product", "normal", 1, 1_000_000, 10),
    ("distance", "normal", 1, 1_000_000, 10),
    ("product", "normal", 16, 100_000, 10),
]
# Queries and count, for ``WIDE_KEYS`` keys of ``WIDE_DIM`` numbers.
WIDE_CASES = [(1, 10), (16, 10), (1000, 10), (1000, 100), (1000, 1000)]
WIDE_KEYS, WIDE_DIM, ROUNDS = 20_000, 1536, 3


def points(score: str, data: str, queries: int, keys: int, dim: int) -> tuple[np.ndarray, np.ndarray]:
    """Return queries and keys. For products, keys have length 1: scikit-learn's distances then give the same order."""
    q, k = np.split(np.random.default_rng(0).standard_normal((queries + keys, dim), np.float32), [queries])
    if data == "sorted":  # each key beats all before it
        q[:, :2], k[:] = (1, 0), 0
        k[:, 0], k[:, 1] = np.linspace(-1, 1, keys), 1
    if data == "tied":
        k[:] = k[0]
    if data == "around 1000":
        q, k = q + 1000, k + 1000
    if score == "product":
        k /= np.sqrt(np.einsum("nd,nd->n", k, k))[:, None]
    return q, k


def recall(indices: np.ndarray, exact: np.ndarray) -> float:
    """Return the share of the exact keys that are listed."""
    return float((np.diff(np.sort(np.hstack([indices, exact]))) == 0).sum() / exact.size)


def measure(score: str, data: str, queries: int, keys: int, count: int, dim: int = 64) -> dict[str, object]:
    import faiss
    from sklearn.neighbors import NearestNeighbors

    q, k = points(score, data, queries, keys, dim)
    index = (faiss.IndexFlatIP if score == "product" else faiss.IndexFlatL2)(dim)
    index.add(k)
    model = NearestNeighbors(n_neighbors=count, algorithm="brute").fit(k)
    keywords = {"scale": 1} if score == "product" else {"score": cqsa.laplacian(1)}
    searches = {
        "ms": lambda: cqsa.top_k(q, k, count, device="cpu", **keywords),
        "faiss ms": lambda: index.search(q, count),
        "scikit-learn ms": lambda: model.kneighbors(q),
    }
    times, indices = dict.fromkeys(searches, np.inf), {}
    for name, search in searches.items():  # not in turns: the idle threads of one library would slow the next
        calls, end = 0, time.perf_counter() + TIMING_S
        while (start := time.perf_counter()) < end or calls < 2:
            calls += 1
            indices[name] = search()[1]
            times[name] = min(times[name], 1e3 * (time.perf_counter() - start))
    # scikit-learn computes in float64.
    shares = [recall(indices[name], indices["scikit-learn ms"]) for name in ("ms", "faiss ms")]
    return {
        "score": score, "data": data, "queries": queries, "keys": keys, "count": count, "D": dim, "dtype": "float32",
        **times, "ratio": min(times["faiss ms"], times["scikit-learn ms"]) / times["ms"],
        "recall": None if data == "tied" else shares[0], "faiss recall": None if data == "tied" else shares[1],
    }  # fmt: skip


def measure_wide(score: str, queries: int, count: int) -> dict[str, object]:
    """Time both libraries in turns, in one thread, by processor time."""
    import faiss
    from threadpoolctl import threadpool_limits

    q, k = points(score, "normal", queries, WIDE_KEYS, WIDE_DIM)
    index = (faiss.IndexFlatIP if score == "product" else faiss.IndexFlatL2)(WIDE_DIM)
    index.add(k)
    keywords = {"scale": 1} if score == "product" else {"score": cqsa.laplacian(1)}
    searches = {
        "ms": lambda: cqsa.top_k(q, k, count, device="cpu", options=cqsa.Options(threads=1), **keywords),
        "faiss ms": lambda: index.search(q, count),
    }
    times, indices = dict.fromkeys(searches, np.inf), {}
    with threadpool_limits(1):
        for name, search in list(searches.items()) * (ROUNDS if queries > 100 else 10 * ROUNDS):
            start = time.process_time()
            indices[name] = search()[1]
            times[name] = min(times[name], 1e3 * (time.process_time() - start))
    return {
        "score": score, "queries": queries, "keys": WIDE_KEYS, "count": count, "D": WIDE_DIM, **times,
        "ratio": times["faiss ms"] / times["ms"], "common keys": recall(*indices.values()),
    }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", help="store the results in this file")
    parser.add_argument("--wide", action="store_true", help="embeddings in one thread, beside faiss alone")
    arguments = parser.parse_args()
    wide = (measure_wide(score, *case) for score in ("product", "distance") for case in WIDE_CASES)
    rows = table(wide if arguments.wide else (measure(*case) for case in CASES))
    if arguments.json:
        peers = f"faiss {version('faiss-cpu')}" + (
            "" if arguments.wide else f", scikit-learn {version('scikit-learn')}"
        )
        store(arguments.json, {"machine": machine(), "peer": peers, "rows": rows})


if __name__ == "__main__":
    main()
