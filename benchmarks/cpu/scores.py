"""Scores other than dot products on the CPU: their time beside plain causal attention, and densities beside SciPy's.

    python -m benchmarks.cpu.scores [--repeats 5] [--json benchmarks/results/scores_cpu.json]

Each score takes turns with the plain one on the same arrays. A ratio of 1 means that it costs nothing.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator
from statistics import median
from typing import Any

import numpy as np
from scipy.stats import gaussian_kde

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table

HEADS, TOKENS = 4, 8192


def expression(product: Any, query: Any, key: Any) -> Any:
    """Three additions and products."""
    return product * 0.9 + 0.1 + (key - query) * 1e-4


# Head dimension, arguments of the call, and the least ratio that was asked for.
CASES: dict[str, tuple[int, dict[str, Any], str]] = {
    "gaussian, D = 1": (1, {"score": cqsa.gaussian(1.0)}, "0.9"),
    "gaussian, D = 3": (3, {"score": cqsa.gaussian(1.0)}, "0.9"),
    "gaussian, D = 64": (64, {"score": cqsa.gaussian(8.0)}, "0.9 of its operations"),
    "laplacian, D = 3": (3, {"score": cqsa.laplacian(1.0)}, "-"),
    "softcap, D = 64": (64, {"softcap": 30.0}, "0.64"),
    "softcap, D = 128": (128, {"softcap": 30.0}, "0.8"),
    "three operations of a function, D = 64": (64, {"score": expression}, "0.9"),
}


def seconds(call: Callable[[], Any]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def rows(repeats: int) -> Iterator[dict[str, object]]:
    for name, (dim, options, asked) in CASES.items():
        x = np.random.default_rng(0).standard_normal((HEADS, TOKENS, dim)).astype("f4")
        calls = [
            lambda more=more, x=x: cqsa.attention(x, x, x, causal=True, device="cpu", **more) for more in ({}, options)
        ]
        for call in calls:
            call()
        taken = [[seconds(call) for call in calls] for _ in range(repeats)]
        pairs = HEADS * TOKENS * (TOKENS + 1) / 2
        yield {
            "score": name, "pairs/s": f"{pairs / median(own for _, own in taken):.3g}",
            "ratio": round(median(plain / own for plain, own in taken), 3), "asked": asked,
        }  # fmt: skip
    yield densities(repeats)


def densities(repeats: int) -> dict[str, object]:
    """Log densities in 3 dimensions, float64: SciPy's time is that of a hundredth of the points."""
    rng, points, few = np.random.default_rng(0), 50_000, 500
    samples, x = rng.standard_normal((200_000, 3)), rng.standard_normal((points, 3))
    theirs = gaussian_kde(samples.T, 0.1)
    widths = np.linalg.cholesky(theirs.covariance)  # whitened coordinates: SciPy's bandwidth is a matrix
    white, at = (np.linalg.solve(widths, array.T).T for array in (samples, x))
    constant = np.log(len(samples)) + 1.5 * np.log(2 * np.pi) + np.log(np.diag(widths)).sum()
    found = cqsa.log_sum_exp(at[:few], white, score=cqsa.gaussian(1.0)) - constant
    error = np.abs(found - theirs.logpdf(x[:few].T)).max()
    ours = median(
        seconds(lambda: cqsa.log_sum_exp(at, white, score=cqsa.gaussian(1.0))) for _ in range(min(3, repeats))
    )
    scipy = seconds(lambda: theirs.logpdf(x[:few].T)) * points / few
    print(f"largest difference from SciPy: {error:.1e}; {ours:.1f} s, SciPy {scipy:.0f} s")
    return {
        "score": "log density of 50,000 points, 200,000 samples, float64, beside SciPy",
        "pairs/s": f"{points * len(samples) / ours:.3g}", "ratio": round(scipy / ours, 1), "asked": "50",
    }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    found = table(rows(arguments.repeats))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": found})


if __name__ == "__main__":
    main()
