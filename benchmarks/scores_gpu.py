"""Scores and biases on a GPU beside plain causal attention of the same shape, and beside PyTorch's FlexAttention.

    python benchmarks/scores_gpu.py [--tokens 65536] [--repeats 5] [--json results/scores_cuda.json]

Ours take turns with the plain one on the same arrays on the GPU. A ratio of 1 means that a score costs nothing.
PyTorch is needed for its rates alone; they are left out where it is missing.
"""

from __future__ import annotations

import argparse
import importlib.util
import time
from collections.abc import Callable, Iterator
from statistics import median
from typing import Any

import cupy
import ml_dtypes  # noqa: F401, lets NumPy know bfloat16
import numpy as np
from report import machine, store, table
from scores import expression

import cqsa_arrays as cqsa

HEADS, SOFTCAP = 8, 30.0
SLOPES = 0.5 ** np.arange(1, HEADS + 1)


def scores(tokens: int) -> dict[str, dict[str, Any]]:
    rng = np.random.default_rng(0)
    pairs = cupy.asarray(rng.standard_normal((1, 1, tokens // 2, tokens // 2), "f4").astype("f2"))
    return {
        "softcap": {"softcap": SOFTCAP},
        "ALiBi": {"bias": cqsa.alibi(SLOPES)},
        "relative positions to 128": {"bias": cqsa.relative_bias(rng.standard_normal((HEADS, 257)))},
        "three operations of a function": {"score": expression},
        "bias of each pair, half as many tokens": {"bias": pairs},
    }


def seconds(call: Callable[[], Any], synchronize: Callable[[], Any]) -> float:
    synchronize()
    start = time.perf_counter()
    call()
    synchronize()
    return time.perf_counter() - start


def in_turn(calls: list[Callable[[], Any]], repeats: int, synchronize: Callable[[], Any]) -> list[list[float]]:
    """Seconds of every call, for each repeat; the first calls, which compile, are not among them."""
    for call in calls:
        call()
    return [[seconds(call, synchronize) for call in calls] for _ in range(repeats)]


def ours(dtype: str, dim: int, tokens: int, repeats: int) -> Iterator[dict[str, object]]:
    device, rng = cupy.cuda.Device(), np.random.default_rng(0)
    arrays = [rng.standard_normal((1, HEADS, tokens, dim), "f4").astype(dtype) for _ in range(3)]
    for name, options in scores(tokens).items():
        length = tokens // 2 if "half" in name else tokens
        x = [cupy.asarray(array[..., :length, :]) for array in arrays]
        calls = [lambda more=more, x=x: cqsa.attention(*x, causal=True, **more) for more in ({}, options)]
        taken = in_turn(calls, repeats, device.synchronize)
        operations = 2 * HEADS * length**2 * dim
        yield {
            "score": f"{name}, {dtype}, D = {dim}",
            "TFLOP/s": round(operations / median(own for _, own in taken) / 1e12, 1),
            "plain": round(operations / median(plain for plain, _ in taken) / 1e12, 1),
            "ratio": round(median(plain / own for plain, own in taken), 3),
        }


def flex(dim: int, tokens: int, repeats: int) -> Iterator[dict[str, object]]:
    """FlexAttention with the same scores."""
    import torch
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    slopes = torch.tensor(SLOPES, dtype=torch.float32, device="cuda")
    changed = {
        "softcap": lambda score, b, h, q, k: SOFTCAP * torch.tanh(score / SOFTCAP),
        "ALiBi": lambda score, b, h, q, k: score - slopes[h] * (q - k),
    }
    seen = create_block_mask(lambda b, h, q, k: q >= k, None, None, tokens, tokens, device="cuda", _compile=True)
    x = [torch.randn(1, HEADS, tokens, dim, dtype=torch.bfloat16, device="cuda") for _ in range(3)]
    compiled = torch.compile(flex_attention, dynamic=False)
    calls = [lambda score=score: compiled(*x, block_mask=seen, score_mod=score) for score in (None, *changed.values())]
    taken = np.array(in_turn(calls, repeats, torch.cuda.synchronize))
    rates = 2 * HEADS * tokens**2 * dim / np.median(taken, 0) / 1e12
    for name, rate in zip(changed, rates[1:], strict=True):
        yield {
            "score": f"FlexAttention: {name}, bfloat16, D = {dim}",
            "TFLOP/s": round(rate, 1),
            "plain": round(rates[0], 1),
            "ratio": round(rate / rates[0], 3),
        }


def densities(tokens: int, repeats: int) -> Iterator[dict[str, object]]:
    """Log densities in 3 dimensions: pairs of points and samples in a second."""
    rng, synchronize = np.random.default_rng(0), cupy.cuda.Device().synchronize
    count, length = min(tokens, 50_000), min(tokens, 32768)
    for dtype in ("f4", "f8"):
        points, samples = (cupy.asarray(rng.standard_normal((n, 3)).astype(dtype)) for n in (count, 4 * count))
        for name, score in (("gaussian", cqsa.gaussian(0.1)), ("laplacian", cqsa.laplacian(0.1))):
            call = lambda points=points, samples=samples, score=score: cqsa.log_sum_exp(points, samples, score=score)  # noqa: E731
            taken = median(one for (one,) in in_turn([call], repeats, synchronize))
            yield {"score": f"log density, {name}, D = 3, {dtype}", "pairs/s": f"{4 * count**2 / taken:.3g}"}
    for dim in (1, 8, 16, 64, 128):
        x = cupy.asarray(rng.standard_normal((HEADS, length, dim)).astype("f4"))
        calls = [
            lambda x=x, more=more: cqsa.attention(x, x, x, **more) for more in ({}, {"score": cqsa.gaussian(dim**0.5)})
        ]
        taken = in_turn(calls, repeats, synchronize)
        plain, own = (median(column) for column in zip(*taken, strict=True))
        pairs = HEADS * length**2
        yield {
            "score": f"regression, gaussian, D = {dim}, f4",
            "pairs/s": f"{pairs / own:.3g}",
            "ratio": round(plain / own, 3),
        }


def torch_densities(repeats: int) -> Iterator[dict[str, object]]:
    """The same by blocks of ``cdist`` and ``logsumexp``."""
    import torch

    points, samples = (torch.randn(n, 3, device="cuda") for n in (50_000, 200_000))

    def call() -> None:
        for block in points.split(5_000):
            torch.logsumexp(-50 * torch.cdist(block, samples, compute_mode="donot_use_mm_for_euclid_dist") ** 2, 1)

    taken = median(one for (one,) in in_turn([call], repeats, torch.cuda.synchronize))
    yield {"score": "log density, cdist and logsumexp of PyTorch, f4", "pairs/s": f"{1e10 / taken:.3g}"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=65536)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    repeats, tokens = arguments.repeats, arguments.tokens
    has_torch = importlib.util.find_spec("torch") is not None
    rates = [
        row for kind in (("bfloat16", 64), ("bfloat16", 128), ("float32", 64)) for row in ours(*kind, tokens, repeats)
    ]
    rates += [*flex(64, tokens, repeats)] if has_torch else []
    found = table(rates)
    pairs = table([*densities(tokens, repeats), *(torch_densities(repeats) if has_torch else ())])
    if arguments.json:
        store(arguments.json, {"machine": machine(), "tokens": tokens, "rows": found, "densities": pairs})


if __name__ == "__main__":
    main()
