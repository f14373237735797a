"""Masks and biases beside plain causal attention of the same shape: time for a visible pair, in turn in one process.

    python -m benchmarks.cpu.masks [--tokens 16384] [--device cpu] [--repeats 7] [--json PATH]

The ratio is the median of the ratios of neighbouring runs: 1 means that a mask costs nothing but its visible pairs.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from statistics import median
from typing import Any

import ml_dtypes  # noqa: F401, lets NumPy know bfloat16
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table
from cqsa_arrays.scoring.ranges import Range

HEADS = 4


def masks(tokens: int) -> dict[str, tuple[cqsa.Mask, float]]:
    """Each mask, and what is asked of its ratio."""
    rng, blocks = np.random.default_rng(0), tokens // 128
    documents = np.sort(rng.integers(0, 16, tokens))
    near = np.abs(np.subtract.outer(range(blocks), range(blocks))) < 2
    return {
        "causal": (cqsa.causal(), 1.0),
        "window of 1024, causal": (cqsa.window(1023, 0), 0.95),
        "window of 4096, causal": (cqsa.window(4095, 0), 0.95),
        "16 documents": (cqsa.segments(documents), 0.95),
        "16 documents, causal": (cqsa.segments(documents) & cqsa.causal(), 0.95),
        "padding, causal": (cqsa.lengths(3 * tokens // 4, 3 * tokens // 4) & cqsa.causal(), 0.95),
        "window and 64 global tokens": (cqsa.window(512, 512) | cqsa.global_tokens(64), 0.95),
        "blocks of 128, 1 of 8": (cqsa.block_sparse(rng.random((blocks, blocks)) < 1 / 8, 128), 0.9),
        "BigBird, blocks of 128": (cqsa.block_sparse(near | (rng.random((blocks, blocks)) < 3 / blocks), 128), 0.9),
    }


def biases(tokens: int) -> dict[str, tuple[Any, float]]:
    """Each bias under a causal mask, and what is asked of its ratio."""
    rng = np.random.default_rng(0)
    return {
        "ALiBi, causal": (cqsa.alibi(0.5 ** np.arange(1, HEADS + 1)), 0.95),
        "relative positions to 128, causal": (cqsa.relative_bias(rng.standard_normal((HEADS, 257))), 0.95),
        "bias of each key, causal": (rng.standard_normal(tokens).astype("float32"), 0.95),
        "bias of each pair, causal": (rng.standard_normal((tokens, tokens)).astype("float32"), 0.95),
    }


def timed(call: dict[str, Any], arrays: list[Any]) -> float:
    start = time.perf_counter()
    out = cqsa.attention(*arrays, **call)
    if hasattr(out, "device") and hasattr(out, "get"):  # CuPy returns before the device is done
        out.device.synchronize()
    return time.perf_counter() - start


def rows(arguments: argparse.Namespace) -> Iterator[dict[str, object]]:
    rng, every = np.random.default_rng(0), Range(0, arguments.tokens)
    arrays: list[Any] = [
        rng.standard_normal((1, HEADS, arguments.tokens, 64)).astype(arguments.dtype) for _ in range(3)
    ]
    if arguments.device != "cpu":
        import cupy

        arrays = [cupy.asarray(array) for array in arrays]
    causal = cqsa.causal()
    compared = [(name, mask, None, asked) for name, (mask, asked) in masks(arguments.tokens).items()]
    compared += [(name, causal, bias, asked) for name, (bias, asked) in biases(arguments.tokens).items()]
    for name, mask, bias, asked in compared:
        calls = [{"mask": mask, "bias": bias, "device": arguments.device}, {"mask": causal, "device": arguments.device}]
        for call in calls:
            timed(call, arrays)
        pairs = [one.pairs(every, every) for one in (mask, causal)]
        seconds = [[timed(call, arrays) for call in calls] for _ in range(arguments.repeats)]
        ratio = median(theirs / pairs[1] / (ours / pairs[0]) for ours, theirs in seconds)
        yield {
            "mask": name, "visible": f"{pairs[0] / arguments.tokens**2:.1%}", "intervals": len(mask.layers),
            "GFLOP/s": round(4 * HEADS * 64 * pairs[0] / median(ours for ours, _ in seconds) / 1e9, 1),
            "ratio to causal": round(ratio, 3), "asked": asked,
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=16384)
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    found = table(rows(arguments))
    if arguments.json:
        what = {"machine": machine(), "tokens": arguments.tokens, "dtype": arguments.dtype, "rows": found}
        store(arguments.json, what)


if __name__ == "__main__":
    main()
