"""Attention on one GPU: kernels and whole jobs, ours beside the peers that are installed, measured in one run.

    python -m benchmarks.gpu.attention [--only kernels host rivals] [--results benchmarks/results]

Kernels work on arrays that lie on the device, whole jobs on arrays of the host under a budget. Rates
are 4 H N^2 D floating-point operations (half of it for causal) over the median time. Peers need PyTorch.
"""

from __future__ import annotations

import argparse
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import chain
from statistics import median

import cupy
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table
from cqsa_arrays.kernels.cuda import kernel
from cqsa_arrays.kernels.cuda.forward import forward_variant

HEADS = 8
# dtype, D, the peer's name and its backend in PyTorch, what is asked of ours: a ratio to the peer, or TFLOP/s
KERNELS = [
    *((dtype, dim, "FLASH_ATTENTION", "1.00 x") for dtype in ("float16", "bfloat16") for dim in (64, 128)),
    *(("float32", dim, "EFFICIENT_ATTENTION", "66") for dim in (64, 128)),
    *(("float32, plain", dim, "EFFICIENT_ATTENTION", "33") for dim in (64, 128)),
    ("float64", 64, "MATH", "30"),
]
TOKENS = {"float16": 131072, "bfloat16": 131072, "float32": 32768, "float64": 32768}


def arrays(tokens: int, dim: int, dtype: str) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    wide = (rng.standard_normal((1, HEADS, tokens, dim), dtype="float32") for _ in range(3))
    return [x.astype(cqsa_dtype(dtype)) for x in wide]


def cqsa_dtype(name: str) -> np.dtype:
    import ml_dtypes

    return np.dtype(ml_dtypes.bfloat16 if name == "bfloat16" else name)


def seconds(call: Callable[[], object], repeats: int) -> float:
    call()
    found = []
    for _ in range(repeats):
        cupy.cuda.Device().synchronize()
        start = time.perf_counter()
        call()
        cupy.cuda.Device().synchronize()
        found.append(time.perf_counter() - start)
    return median(found)


def flops(tokens: int, dim: int, causal: bool) -> float:
    return 4 * HEADS * tokens**2 * dim * (0.5 if causal else 1)


def kernel_rows(max_tokens: int, repeats: int) -> Iterator[dict[str, object]]:
    for kind, dim, backend, asked in KERNELS:
        dtype, plain = kind.split(",")[0], "plain" in kind
        tokens = min(TOKENS[dtype], max_tokens)
        q, k, v = map(cupy.asarray, arrays(tokens, dim, dtype))
        for causal in (False, True):
            out = cupy.empty_like(q)
            with plain_float32() if plain else nullcontext():
                ours = seconds(lambda: cqsa.attention(q, k, v, causal=causal, out=out), repeats)  # noqa: B023
            theirs = peer_seconds((q, k, v), backend, causal, repeats)
            rows = np.sort(np.random.default_rng(1).choice(tokens, 64, replace=False))
            error = error_of(out, (q, k, v), rows, causal)
            rate = flops(tokens, dim, causal) / ours / 1e12
            yield {
                "dtype": kind, "D": dim, "N": tokens, "mask": "causal" if causal else "full",
                "TFLOP/s": round(rate, 1), "peer": backend.lower().removesuffix("_attention"),
                "peer TFLOP/s": round(flops(tokens, dim, causal) / theirs / 1e12, 1) if theirs else None,
                "ratio": round(theirs / ours, 3) if theirs else None, "asked": asked, "error": error,
            }  # fmt: skip


@contextmanager
def plain_float32() -> Iterator[None]:
    """float32 without tensor cores meanwhile, which no argument asks for."""
    usual = kernel.variant_for
    kernel.variant_for = lambda *problem, **_: forward_variant(*problem[:4])
    try:
        yield
    finally:
        kernel.variant_for = usual


def peer_seconds(operands: tuple, backend: str, causal: bool, repeats: int) -> float | None:
    try:
        import torch
        from torch.nn.attention import SDPBackend, sdpa_kernel
    except ImportError:
        return None
    tensors = [torch.from_dlpack(x) if x.dtype.name != "bfloat16" else as_bfloat16(torch, x) for x in operands]
    if backend == "MATH":  # it holds all scores
        tensors = [x[:, :, :8192] for x in tensors]
    with sdpa_kernel(getattr(SDPBackend, backend)):
        found = seconds(lambda: torch.nn.functional.scaled_dot_product_attention(*tensors, is_causal=causal), repeats)
    torch.cuda.empty_cache()
    return found * (operands[0].shape[2] / tensors[0].shape[2]) ** 2


def as_bfloat16(torch, array):
    return torch.from_dlpack(array.view("uint16")).view(torch.bfloat16)


def error_of(out, operands: tuple, rows: np.ndarray, causal: bool) -> float:
    """Relative error of sampled rows of one head against float64."""
    q, k, v = (x[0, 0].get().astype("float64") for x in operands)
    scores = q[rows] @ k.T * q.shape[1] ** -0.5
    if causal:
        scores[np.arange(k.shape[0])[None] > rows[:, None]] = -np.inf
    weights = np.exp(scores - scores.max(axis=1, keepdims=True))
    exact = weights @ v / weights.sum(axis=1, keepdims=True)
    return float(np.linalg.norm(out[0, 0].get()[rows].astype("float64") - exact) / np.linalg.norm(exact))


@contextmanager
def device_peak() -> Iterator[dict[str, int]]:
    """The most device memory that was in use by the driver's count, beyond what was before, sampled all the time."""
    found, done = {"bytes": 0}, threading.Event()
    device = cupy.cuda.Device()
    before = cupy.cuda.runtime.memGetInfo()[0]

    def watch() -> None:
        with device:
            while not done.wait(0.002):
                found["bytes"] = max(found["bytes"], before - cupy.cuda.runtime.memGetInfo()[0])

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield found
    finally:
        done.set()
        thread.join()


def resident_run(operands: list) -> tuple[float, np.ndarray]:
    """Seconds of causal attention with everything on the device, and its result."""
    q, k, v = (cupy.asarray(x) for x in operands)
    out = cupy.empty_like(q)
    elapsed = seconds(lambda: cqsa.attention(q, k, v, causal=True, out=out), 1)
    return elapsed, out.get()


def host_rows(tokens: int, dim: int, dtype: str, budgets: list[str], repeats: int) -> Iterator[dict[str, object]]:
    operands = arrays(tokens, dim, dtype)
    kernel_s, expected = resident_run(operands)
    cupy.get_default_memory_pool().free_all_blocks()
    for budget in budgets:
        for cover in ("auto", "cqs", "rectangular"):
            found, plan, result = host_job(operands, budget, cover, repeats)
            yield {
                "N": tokens, "dtype": dtype, "D": dim, "budget": budget, "cover": f"{cover}: {plan.cover_name}",
                "parts": f"{plan.chosen.query_parts} x {plan.chosen.key_parts}, {plan.chosen.heads} heads",
                "s": round(found["s"], 3), "kernel s": round(kernel_s, 3), "ratio": round(found["s"] / kernel_s, 3),
                "asked": 1.05,
                "planned MiB": round(plan.memory_bytes / 2**20, 1), "peak MiB": round(found["peak"] / 2**20, 1),
                "difference": float(cqsa.compare(result[0, :1], expected[0, :1]).frobenius),
            }  # fmt: skip


def host_job(operands: list, budget: str, cover: str, repeats: int = 3) -> tuple[dict, cqsa.Plan, np.ndarray]:
    """Median seconds and peak bytes of causal attention from host memory to host memory; its plan and result."""
    result = np.empty_like(operands[0])
    result.fill(0)  # a page that is touched for the first time costs as much as its copy
    call = {"causal": True, "memory": budget, "device": "cuda:0", "options": cqsa.Options(cover=cover), "out": result}
    plan = cqsa.plan(*operands, **call)
    smaller = {**call, "out": np.empty_like(result[:, :, :4096])}
    cqsa.attention(*(x[:, :, :4096] for x in operands), **smaller)  # context, kernels, page-locked memory
    times = []
    for _ in range(repeats):
        start = time.perf_counter()
        cqsa.attention(*operands, **call)
        times.append(time.perf_counter() - start)
    with device_peak() as peak:  # apart: to ask the driver all the time slows a short job by a tenth
        cqsa.attention(*operands, **call)
    return {"s": median(times), "peak": peak["bytes"]}, plan, result


def rival_rows(tokens: int) -> Iterator[dict[str, object]]:
    """Ours and the others from the memory of the host."""
    operands = arrays(tokens, 64, "float16")
    cupy.get_default_memory_pool().free_all_blocks()
    job, _, _ = host_job(operands, "1GiB", "auto")
    rows = [("cqsa_arrays, 1 GiB", job["s"], job["peak"])]
    del operands
    try:
        from benchmarks.gpu.rivals import rivals
    except ImportError:
        others: Iterator = iter(())
    else:
        others = rivals(tokens)
    for name, elapsed, peak in chain(rows, others):
        yield {
            "what": name, "N": tokens, "s": round(elapsed, 2), "of ours": round(elapsed / job["s"], 2),
            "device MiB": round(peak / 2**20),
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", default=["kernels", "host", "rivals"])
    parser.add_argument("--tokens", type=int, default=1 << 20, help="of the whole jobs, and at most of the kernels")
    parser.add_argument("--repeats", type=int, default=3, help="of which the median is taken")
    parser.add_argument("--budgets", nargs="*", default=["4GiB", "1GiB"])
    parser.add_argument("--results", default="benchmarks/results", help="folder for gpu_kernels.json and so on")
    arguments = parser.parse_args()
    gpu = cupy.cuda.runtime.getDeviceProperties(0)["name"].decode()
    sections = {
        "kernels": lambda: kernel_rows(arguments.tokens, arguments.repeats),
        "host": lambda: host_rows(arguments.tokens, 64, "float16", arguments.budgets, arguments.repeats),
        "rivals": lambda: rival_rows(arguments.tokens),
    }
    where = {"machine": machine(), "gpu": gpu, "heads": HEADS}
    for name in arguments.only:
        path = f"{arguments.results}/gpu_{name}.json"
        table(sections[name](), keep=lambda rows: store(path, {**where, "rows": rows}))  # noqa: B023
        print(f"stored in {path}")


if __name__ == "__main__":
    main()
