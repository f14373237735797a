"""The backward pass on the CPU beside PyTorch's, each after its own forward pass.

python -m benchmarks.cpu.backward [--files] [--json FILE]

With --files: from and to files in a tenth of the size of q, k, v and grad_output, beside the same call in memory.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product

import numpy as np

import cqsa_arrays as cqsa
from benchmarks import report

# PyTorch gives each thread whole heads.
HEADS, FILE_SHAPE = os.cpu_count(), (1, 16, 16384, 64)


def best_times(calls: list[Callable[[], object]], rounds: int) -> list[float]:
    """Return the shortest time of each call. They take turns, after the other's threads have stopped spinning."""
    times = np.empty((rounds, len(calls)))
    for at in np.ndindex(times.shape):
        time.sleep(0.02)
        start = time.perf_counter()
        calls[at[1]]()
        times[at] = time.perf_counter() - start
    return times.min(axis=0).tolist()


def torch_backward(arrays: np.ndarray, causal: bool) -> Callable:
    import torch

    *inputs, grad = (torch.from_numpy(x).requires_grad_() for x in arrays)
    out = torch.nn.functional.scaled_dot_product_attention(*inputs, is_causal=causal)
    return partial(torch.autograd.grad, out, inputs, grad.detach(), retain_graph=True)


def beside_torch() -> Iterator[dict[str, object]]:
    for tokens, dim, causal in [(64, 64, True), (512, 64, True), *product((4096, 8192), (64, 128), (False, True))]:
        arrays = np.random.default_rng(0).standard_normal((4, 1, HEADS, tokens, dim), "f4")
        forward = cqsa.statistics(*arrays[:3], causal=causal, device="cpu")
        ours = partial(cqsa.attention_backward, *arrays, forward=forward, causal=causal, device="cpu")
        calls = [ours, torch_backward(arrays, causal)]
        exact = [x.numpy() for x in torch_backward(arrays[:, :, :1].astype("f8"), causal)()]
        errors = [
            max(
                np.linalg.norm(np.asarray(x)[:, :1] - y) / np.linalg.norm(y) for x, y in zip(call(), exact, strict=True)
            )
            for call in calls
        ]
        ours_s, torch_s = best_times(calls, 10 if tokens < 4096 else 2)
        yield {
            "N": tokens, "D": dim, "causal": causal, "ours, ms": 1e3 * ours_s, "torch, ms": 1e3 * torch_s,
            "torch / ours": torch_s / ours_s, "error": errors[0], "PyTorch error": errors[1],
        }  # fmt: skip


def from_files() -> Iterator[dict[str, object]]:
    arrays, files = np.random.default_rng(0).standard_normal((4, *FILE_SHAPE), "f4"), [f"{x}.npy" for x in "qkvg"]
    keywords, budget = {"causal": True, "device": "cpu"}, arrays.nbytes // 10
    backward = partial(cqsa.attention_backward, **keywords)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for name, array in zip(files, arrays, strict=True):
            np.save(name, array)
        backward(*arrays[..., :100, :])
        out, lse = cqsa.attention(*files[:3], **keywords, out="out.h5"), cqsa.open("out.h5:/lse")[...]
        streamed = partial(backward, *files, forward=out, memory=budget, out="gradients.h5")
        calls = {
            "in memory": partial(backward, *arrays, forward=cqsa.BlockStatistics(out[...], lse, np.ones_like(lse))),
            f"files, {budget / 2**20:.1f} MiB": streamed,
            "the same as a durable job": partial(streamed, out="job.h5", options=cqsa.Options(durable=True)),
        }
        times = best_times(list(calls.values()), 1)
    for name, seconds in zip(calls, times, strict=True):
        yield {"call": name, "N": FILE_SHAPE[2], "D": FILE_SHAPE[3], "s": seconds, "of ours": seconds / times[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", action="store_true")
    parser.add_argument("--json")
    arguments = parser.parse_args()
    result = {"machine": report.machine(), "rows": report.table(from_files() if arguments.files else beside_torch())}
    if not arguments.files:
        import torch

        result["peer"] = f"PyTorch {torch.__version__}"
    if arguments.json:
        report.store(arguments.json, result)


if __name__ == "__main__":
    main()
