"""Large calls, narrow masks and few queries on the CPU, each beside a peer in turn. Needs PyTorch.

    python -m benchmarks.cpu.large_calls [--threads 2] [--only window] [--json benchmarks/results/large_calls_cpu.json]

The ratio is the peer's time over ours: the median for neighbouring runs. With one thread, times are processor time,
which other programs on the machine disturb less.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table

Case = tuple[str, str, Callable[[], object], Callable[[], object]]
TOKENS, DIM, WIDTH = 4096, 64, 128


def normal(*shape: int, dtype: str = "float32") -> np.ndarray:
    return np.random.default_rng(0).standard_normal(shape, "float32").astype(dtype, copy=False)


def pytorch(*arrays: np.ndarray, **keywords: bool) -> Callable[[], object]:
    import torch

    tensors = [torch.from_numpy(x.astype("float32") if x.dtype == np.float16 else x) for x in arrays]
    return partial(torch.nn.functional.scaled_dot_product_attention, *tensors, **keywords)


def dense(ours: Callable) -> Iterator[Case]:
    for dtype in ("float32", "float64", "float16"):
        x = normal(3, 1, 4, TOKENS, DIM, dtype=dtype)
        yield f"4096 tokens, causal, {dtype}", "PyTorch", ours(*x, causal=True), pytorch(*x, is_causal=True)
    q, k, v = normal(3, 1, 4, TOKENS, DIM)
    yield "4096 tokens, q times 20", "PyTorch", ours(20 * q, k, v), pytorch(20 * q, k, v)
    for shape in ((32, 12, 197, DIM), (1, 8, 1024, 128), (1, 1, TOKENS, 768)):
        x = normal(3, *shape)
        yield f"shape {shape}", "PyTorch", ours(*x), pytorch(*x)


def masked(ours: Callable) -> Iterator[Case]:
    x, keys = normal(3, 1, 4, TOKENS, DIM), normal(TOKENS) < 1
    for name, seen in (("lower triangle", np.tri(TOKENS, dtype=bool)), ("one for each key", keys)):
        yield f"booleans, {name}", "PyTorch", ours(*x, mask=seen), pytorch(*x, np.atleast_2d(seen))
    x, mask = normal(3, 1, 4, 128 * 256, DIM), cqsa.segments(np.arange(128 * 256) // 256) & cqsa.causal()
    batch = pytorch(*x.reshape(3, 4, 128, 256, DIM), is_causal=True)
    yield "documents of 256, causal", "PyTorch, as a batch", ours(*x, mask=mask), batch
    x, blocks = normal(3, 1, 4, 128 * 128, DIM), np.random.default_rng(0).random((128, 128)) < 1 / 8
    causal = ours(*x[..., : round(128 * (2 * blocks.sum()) ** 0.5), :], causal=True)
    yield "blocks of 128, 1 of 8", "as many causal pairs", ours(*x, mask=cqsa.block_sparse(blocks, 128)), causal


def window(ours: Callable) -> Iterator[Case]:
    distance = np.arange(64)[:, None] + WIDTH - np.arange(WIDTH + 64)
    for dim in (8, DIM):
        x = normal(1 << 19, dim)
        keys = np.lib.stride_tricks.sliding_window_view(x, (WIDTH + 64, dim), writeable=True)[::64]
        peer = pytorch(x[WIDTH:].reshape(-1, 1, 64, dim), keys, keys, (distance >= 0) & (distance < WIDTH))
        call = ours(x, x, x, mask=cqsa.window(WIDTH - 1, 0))
        yield f"window of {WIDTH}, D = {dim}", "PyTorch, overlapping blocks", call, peer


def few(ours: Callable) -> Iterator[Case]:
    x = normal(2, 1 << 22, 8)
    yield "16 queries, 2^22 keys, D = 8", "as many dense pairs", ours(x[0, :16], *x), ours(*x[[0, 0, 1], :8192])


def measured(case: Case, clock: Callable[[], float], repeats: int) -> dict[str, object]:
    (name, peer, *calls), seconds = case, np.empty((1 + repeats, 2))
    for run, side in np.ndindex(seconds.shape):
        time.sleep(0.05)  # the threads of the other library stop spinning
        start = clock()
        calls[side]()
        seconds[run, side] = clock() - start
    ours, theirs = seconds[1:].T * 1e3
    return {
        "call": name, "peer": peer, "ours, ms": round(np.median(ours)), "peer, ms": round(np.median(theirs)),
        "ratio": round(float(np.median(theirs / ours)), 2),
    }  # fmt: skip


def main() -> None:
    kinds = {cases.__name__: cases for cases in (dense, masked, window, few)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--only", nargs="+", choices=kinds, default=kinds)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    import torch

    torch.set_num_threads(threads := arguments.threads)
    ours = partial(partial, cqsa.attention, device="cpu", options=cqsa.Options(threads=threads, progress=False))
    clock = time.process_time if threads == 1 else time.perf_counter
    rows = table(measured(case, clock, arguments.repeats) for kind in arguments.only for case in kinds[kind](ours))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "torch": torch.__version__, "threads": threads, "rows": rows})


if __name__ == "__main__":
    main()
