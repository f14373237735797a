"""Loops of small calls, and few rows against many keys, on the CPU beside PyTorch.

    python -m benchmarks.cpu.small_calls [--only loops] [--json benchmarks/results/calls_cpu.json]

The loops of both libraries take turns. A ratio is the median of PyTorch's time over ours in neighbouring loops. For few
rows, the rate is that of reading keys and values, and NumPy's sum over both arrays says how fast that can be.
"""

from __future__ import annotations

import argparse
import importlib.util
import time
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median
from typing import Any

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table

HEADS, DIM = 8, 64
TOKENS, CACHE, CALLS, ROUNDS = 64, 512, 50, 25
GROWTH = 450  # keys, after which decoding starts again
Loop = tuple[str, Callable[[int], Any], Callable[[int], Any]]


def formula(q: np.ndarray, k: np.ndarray, v: np.ndarray) -> np.ndarray:
    scores = q @ k.swapaxes(-1, -2) / q.shape[-1] ** 0.5
    weights = np.exp(scores - scores.max(-1, keepdims=True))
    return weights @ v / weights.sum(-1, keepdims=True)


def theirs(arrays: list[np.ndarray]) -> dict[str, Callable[[], Any]]:
    """What others need for the same arrays."""
    found: dict[str, Callable[[], Any]] = {}
    if min(array.shape[-2] for array in arrays) <= 2048:  # its scores take time and memory
        found["numpy"] = lambda: formula(*arrays)
    if importlib.util.find_spec("torch") is not None:
        import torch

        tensors = [torch.from_numpy(array.reshape(1, -1, *array.shape[-2:])) for array in arrays]
        found["torch"] = lambda: torch.nn.functional.scaled_dot_product_attention(*tensors)
    return found


def in_turn(calls: dict[str, Callable[[], Any]], repeats: int) -> dict[str, float]:
    """Median seconds of each call, in five rounds of ``repeats`` calls of the same kind.

    The threads of other libraries keep a core busy for a while after a call, and would slow down the next one.
    """
    taken: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(5):
        for name, call in calls.items():
            time.sleep(0.3)
            for number in range(repeats + 2):
                start = time.perf_counter()
                call()
                if number >= 2:
                    taken[name].append(time.perf_counter() - start)
    return {name: median(seconds) for name, seconds in taken.items()}


def loop_cases() -> Iterator[Loop]:
    """Yield a name, and call number i of both libraries. Inputs are NumPy arrays, which PyTorch wraps in each call."""
    import torch

    rng, tensor, ours = np.random.default_rng(0), torch.from_numpy, partial(cqsa.attention, device="cpu")

    def peer(*arrays: np.ndarray) -> Any:
        return torch.nn.functional.scaled_dot_product_attention(*map(tensor, arrays))

    for tokens, dtype in (
        (1, "float32"),
        (16, "float32"),
        (TOKENS, "float64"),
        (TOKENS, "float16"),
        (TOKENS, "float32"),
    ):
        x = list(rng.standard_normal((3, 1, HEADS, tokens, DIM)).astype(dtype))
        yield f"N = {tokens}, {dtype}", lambda _, x=x: ours(*x), lambda _, x=x: peer(*x)
    bias, seen = rng.standard_normal((TOKENS, TOKENS), "float32"), rng.random((TOKENS, TOKENS)) < 0.8
    yield "the same with `Options()`", lambda _: ours(*x, options=cqsa.Options()), lambda _: peer(*x)
    yield "the same with tensors", lambda _: ours(*map(tensor, x)), lambda _: peer(*x)
    yield "the same with a bias", lambda _: ours(*x, bias=bias), lambda _: peer(*x, bias)
    yield "the same with a boolean mask", lambda _: ours(*x, mask=seen), lambda _: peer(*x, seen)
    q, k, v = rng.standard_normal((3, 1, HEADS, CACHE + GROWTH, DIM), "float32")

    def grown(i: int) -> list[np.ndarray]:
        return [q[:, :, :1], k[:, :, : CACHE + i % GROWTH], v[:, :, : CACHE + i % GROWTH]]

    def ragged(i: int) -> list[np.ndarray]:
        return [array[:, :, : 20 + i * 37 % 211] for array in (q, k, v)]

    yield f"decoding: one more key each call, from {CACHE}", lambda i: ours(*grown(i)), lambda i: peer(*grown(i))
    shown, counts = rng.random((1, k.shape[2])) < 0.8, rng.integers(20, TOKENS, 4)
    yield (
        "the same with a boolean for each key",
        lambda i: ours(*grown(i), mask=shown[:, : CACHE + i % GROWTH]),
        lambda i: peer(*grown(i), shown[:, : CACHE + i % GROWTH]),
    )
    batch, mask = [array.repeat(len(counts), 0) for array in x], cqsa.lengths(counts)
    unpadded = np.arange(TOKENS) < counts[:, None, None, None]
    yield (
        f"batch of 4 with `lengths`, N = {TOKENS}",
        lambda _: ours(*batch, mask=mask),
        lambda _: peer(*batch, unpadded),
    )
    yield "another length each call, 20 to 230", lambda i: ours(*ragged(i)), lambda i: peer(*ragged(i))
    (a, b), weights = rng.standard_normal((2, 512, 3), "float32"), rng.standard_normal(512, "float32")
    yield (
        "Sinkhorn step: `log_sum_exp` of 512 points, D = 3",
        lambda _: cqsa.log_sum_exp(a, b, score=cqsa.gaussian(1.0), bias=weights, device="cpu"),
        lambda _: torch.logsumexp(tensor(weights) - torch.cdist(tensor(a), tensor(b)) ** 2 / 2, 1),
    )
    yield from operation_cases()


def operation_cases() -> Iterator[Loop]:
    """Yield the same for the other operations on pairs, and for attention with options that change nothing."""
    import torch

    attend, options = torch.nn.functional.scaled_dot_product_attention, cqsa.Options(sync=False)
    arrays = list(np.random.default_rng(0).standard_normal((4, 1, 4, 256, DIM), "float32"))
    q, k, v, grad = map(torch.from_numpy, arrays)
    leaves = [tensor.clone().requires_grad_() for tensor in (q, k, v)]
    yield (
        "4 heads, N = 256, with `Options(sync=False)`",
        lambda _: cqsa.attention(*arrays[:3], device="cpu", options=options),
        lambda _: attend(q, k, v),
    )
    yield (
        "the same, forward and backward",
        lambda _: cqsa.attention_backward(*arrays, device="cpu"),
        lambda _: torch.autograd.grad(attend(*leaves), leaves, grad),
    )
    yield "the same, `top_k` of 5", lambda _: cqsa.top_k(*arrays[:2], 5, device="cpu"), lambda _: (q @ k.mT).topk(5)
    yield (
        "the same, `column_sums`",
        lambda _: cqsa.column_sums(*arrays[:2], device="cpu"),
        lambda _: (q @ k.mT / DIM**0.5).softmax(-1).sum(-2),
    )


def loop_ms(call: Callable[[int], Any], turn: int) -> float:
    time.sleep(0.03)  # until the threads of the other library have stopped spinning
    start = time.perf_counter()
    for number in range(turn * CALLS, (turn + 1) * CALLS):
        call(number)
    return 1e3 * (time.perf_counter() - start) / CALLS


def loops() -> Iterator[dict[str, object]]:
    for name, *calls in loop_cases():
        ours, peer = np.transpose([[loop_ms(call, turn) for call in calls] for turn in range(ROUNDS)])
        figures = {"ours, ms": ours, "torch, ms": peer, "torch / ours": peer / ours}
        yield {"call": name} | {heading: float(f"{median(values):.3g}") for heading, values in figures.items()}


def few_rows() -> Iterator[dict[str, object]]:
    for rows, dtype in ((1, "float32"), (16, "float32"), (128, "float32"), (1, "float64"), (16, "float64")):
        keys = (1 << 29) // (2 * DIM * np.dtype(dtype).itemsize)
        rng = np.random.default_rng(0)
        q, k, v = (rng.random((count, DIM), dtype) for count in (rows, keys, keys))
        calls: dict[str, Callable[[], Any]] = {
            "ours": lambda q=q, k=k, v=v: cqsa.attention(q, k, v, device="cpu"),
            **theirs([q, k, v]),
            "sums": lambda k=k, v=v: (k.sum(), v.sum()),
        }
        taken = in_turn(calls, 3)
        yield {"call": f"{rows} row{'s' * (rows > 1)}, {keys:,} keys, {dtype}"} | {
            f"{name}, GB/s": round((k.nbytes + v.nbytes) / seconds / 1e9, 1) for name, seconds in taken.items()
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", metavar="PATH", help="two files: this one, and one that ends with _rows")
    parser.add_argument("--only", choices=["loops", "rows"])
    arguments = parser.parse_args()
    parts = {"loops": ("", loops), "rows": ("_rows", few_rows)}
    found = {end: table(rows()) for name, (end, rows) in parts.items() if arguments.only in (None, name)}
    for end, rows in found.items() if arguments.json else ():
        store(arguments.json.replace(".json", f"{end}.json"), {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
