"""Calls that are drawn at random, beside the fastest of PyTorch and NumPy. Needs PyTorch.

    python -m benchmarks.cpu.drawn_calls [--seeds 11 12 13] [--calls 200] [--json benchmarks/results/drawn_calls.json]

The peers are the formula in NumPy, the formula in PyTorch, and scaled_dot_product_attention where it applies. All
start from the same arrays, so converting them and making the mask count. A time is the processor time of one thread,
the best of three runs. A call with less than half the speed of its peer is measured again, and the better result
counts. A "tight" budget leaves 16 MiB besides the results. Each result must agree with NumPy's.
"""

from __future__ import annotations

import argparse
import time
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from threadpoolctl import threadpool_limits

import cqsa_arrays as cqsa
from benchmarks.cpu.call_drawing import Argument, Arrays, Call, draw_arrays, draw_bias, draw_call, draw_mask
from benchmarks.report import machine, store, table

RUNS = 3
SLOW = 0.5
SOFTCAP = 20
TIGHT_BYTES = 16 << 20
WORST_CALLS = 10
TOLERANCES = {"float32": 1e-3, "mixed": 1e-3, "float16": 3e-3, "bfloat16": 2e-2, "float64": 1e-9, "int8": 1e-9}
# A call can be of several kinds.
KINDS: dict[str, Callable[[Call], bool]] = {
    "all": lambda call: True,
    "long": lambda call: min(call.queries, call.keys) >= 48,
    "large batch": lambda call: call.batch >= 100,
    "grouped decoding": lambda call: call.queries <= 8 and call.group > 1,
    "ungrouped decoding": lambda call: call.queries <= 8 and call.group == 1,
    "few keys": lambda call: call.keys <= 16,
    "tight budget": lambda call: call.memory is not None,
    "formula": lambda call: call.mask == "formula",
    "transposed": lambda call: call.layout in ("transposed", "fortran"),
}


class Inputs(NamedTuple):
    call: Call
    arrays: Arrays
    mask: Argument
    bias: Argument


class Measurement(NamedTuple):
    call: Call
    speed: float


def by_cqsa(inputs: Inputs, memory: int | None) -> list[np.ndarray]:
    call = inputs.call
    has_tokens_first = call.layout == "bnhd"
    q, k, v, grad_output = (x.swapaxes(1, 2) if has_tokens_first else x for x in inputs.arrays)
    further = {"attention": [v], "attention_backward": [v, grad_output], "top_k": [call.count]}
    result = getattr(cqsa, call.operation)(
        q,
        k,
        *further.get(call.operation, []),
        mask=inputs.mask.ours(),
        bias=inputs.bias.ours(),
        softcap=SOFTCAP if call.score == "softcap" else None,
        memory=memory,
        layout="bnhd" if has_tokens_first else None,
        device="cpu",
        options=cqsa.Options(threads=1),
    )
    results = result if isinstance(result, tuple) else (result,)
    if call.operation == "top_k":
        results = results[:1]  # the indices of equal scores may differ
    return [x.swapaxes(1, 2) if has_tokens_first and x.ndim == 4 else x for x in results]


def loaded(array: np.ndarray, call: Call, xp: ModuleType) -> Any:
    """Return ``array`` in the library ``xp``, with the precision in which cqsa_arrays computes the call."""
    if array.dtype.name == "bfloat16":  # which PyTorch does not take from NumPy
        array = array.astype("float32", "C")
    return xp.asarray(array, dtype=xp.float64 if call.dtype in ("float64", "int8") else xp.float32)


def by_fused_kernel(inputs: Inputs) -> Sequence[Any]:
    call = inputs.call
    is_backward = call.operation == "attention_backward"
    leaves = [loaded(x, call, torch).requires_grad_(is_backward) for x in inputs.arrays[:3]]
    mask = inputs.mask.as_array()
    bias = inputs.bias.as_array()
    is_causal = call.mask == "causal" and bias is None and call.offset == 0
    added = None
    if bias is not None:
        added = loaded(bias if mask is None else np.where(mask, bias, -np.inf), call, torch)
    elif mask is not None and not is_causal:
        added = torch.asarray(mask)
    out = torch.nn.functional.scaled_dot_product_attention(*leaves, added, is_causal=is_causal, enable_gqa=True)
    if is_backward:
        return torch.autograd.grad(out, leaves, loaded(inputs.arrays.grad_output, call, torch))
    return [out]


def softmax(scores: Any) -> Any:
    if isinstance(scores, torch.Tensor):
        return scores.softmax(-1)
    weights = np.exp(scores - scores.max(-1, keepdims=True))
    return weights / weights.sum(-1, keepdims=True)


def log_sum_exp(scores: Any) -> Any:
    if isinstance(scores, torch.Tensor):
        return scores.logsumexp(-1)
    largest = scores.max(-1)
    return np.log(np.exp(scores - largest[..., None]).sum(-1)) + largest


def best_scores(scores: Any, count: int) -> Any:
    if isinstance(scores, torch.Tensor):
        return scores.topk(count).values
    indices = scores.argpartition(-count)[..., -count:]
    return np.sort(np.take_along_axis(scores, indices, -1))[..., ::-1]


def by_formula(inputs: Inputs, xp: ModuleType) -> Sequence[Any]:
    """Compute the call with NumPy or PyTorch. The query heads of a key head are the rows of one product."""
    call = inputs.call
    load = partial(loaded, call=call, xp=xp)
    scale = call.head_dim**-0.5

    def folded(x: Any) -> Any:
        return x.reshape(call.batch, call.key_heads, call.group * call.queries, -1)

    q = load(inputs.arrays.q)
    k = load(inputs.arrays.k)
    scores = (folded(q) @ k.mT).reshape(call.pairs_shape)
    scores *= scale
    if call.score == "softcap":
        scores = capped = SOFTCAP * xp.tanh(scores / SOFTCAP)
    if call.score not in (None, "softcap"):
        scores = scores + load(inputs.bias.as_array())
    if call.mask is not None:
        scores = xp.where(xp.asarray(inputs.mask.as_array()), scores, -np.inf)

    if call.operation == "top_k":
        return [best_scores(scores, call.count)]
    if call.operation == "log_sum_exp":
        return [log_sum_exp(scores)]
    if call.operation == "column_sums":
        return [softmax(scores).sum(2)]
    weights = folded(softmax(scores))
    v = load(inputs.arrays.v)
    if call.operation == "attention":
        return [(weights @ v).reshape(inputs.arrays.grad_output.shape)]

    grad_output = folded(load(inputs.arrays.grad_output))
    grad_scores = weights * (grad_output @ v.mT)
    grad_scores -= weights * grad_scores.sum(-1)[..., None]
    if call.score == "softcap":
        grad_scores *= folded(1 - (capped / SOFTCAP) ** 2)
    grad_scores *= scale
    return (grad_scores @ k).reshape(q.shape), grad_scores.mT @ folded(q), weights.mT @ grad_output


def timed(function: Callable[[], Any], rival_s: float = np.inf) -> tuple[float, Any]:
    """Return the best time of a few runs, and the result. A function that is far behind its rival runs only once."""
    seconds = []
    for _ in range(RUNS):
        start = time.process_time()
        result = function()
        seconds.append(time.process_time() - start)
        if min(seconds) > 2 * rival_s:
            break
    return min(seconds), result


def tight_budget(inputs: Inputs, results: Sequence[np.ndarray]) -> int:
    """Return ``TIGHT_BYTES`` more than the arrays that the call makes."""
    kept_bytes = sum(result.nbytes for result in results)
    if inputs.call.operation == "top_k":  # with the indices
        kept_bytes *= 4
    if inputs.call.operation == "attention_backward":  # with the results of the forward pass
        kept_bytes += 16 * inputs.arrays.grad_output.size
    return kept_bytes + TIGHT_BYTES


def relative_speed(inputs: Inputs) -> float:
    """Return the time of the fastest peer divided by ours. Raises AssertionError if our result is wrong."""
    call = inputs.call
    fused_s = np.inf
    if call.operation.startswith("attention") and call.score != "softcap":
        fused_s, _ = timed(partial(by_fused_kernel, inputs))
    torch_s, _ = timed(partial(by_formula, inputs, torch), fused_s)
    numpy_s, expected = timed(partial(by_formula, inputs, np), min(fused_s, torch_s))
    memory = tight_budget(inputs, expected) if call.memory else None
    our_s, results = timed(partial(by_cqsa, inputs, memory))
    for ours, theirs in zip(results, expected, strict=True):
        tolerance = TOLERANCES[call.dtype] * np.abs(theirs).max(where=np.isfinite(theirs), initial=1)
        assert np.allclose(ours.astype(theirs.dtype), theirs, rtol=0, atol=tolerance), f"wrong result: {call}"
    return min(fused_s, torch_s, numpy_s) / our_s


def measure(seed: int, number: int) -> Measurement:
    rng = np.random.default_rng([seed, number])
    call = draw_call(rng)
    inputs = Inputs(call, draw_arrays(call, rng), draw_mask(call, rng), draw_bias(call, rng))
    speed = relative_speed(inputs)
    if speed < SLOW:
        speed = max(speed, relative_speed(inputs))
    return Measurement(call, speed)


def summary(kind: str, speeds: Sequence[float]) -> dict[str, object]:
    return {
        "kind": kind,
        "calls": len(speeds),
        "median": round(median(speeds), 2),
        "slow calls": sum(speed < SLOW for speed in speeds),
        "worst": round(min(speeds), 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    # Do not tune the library on these seeds: they would then understate the share of slow calls.
    parser.add_argument("--seeds", type=int, nargs="+", default=[11, 12, 13])
    parser.add_argument("--calls", type=int, default=200, help="for each seed")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "The given NumPy array is not writable")
    with threadpool_limits(1):
        measurements = [measure(seed, number) for seed in arguments.seeds for number in range(arguments.calls)]

    speeds_by_kind = {kind: [m.speed for m in measurements if applies(m.call)] for kind, applies in KINDS.items()}
    rows = table(summary(kind, speeds) for kind, speeds in speeds_by_kind.items() if speeds)
    slowest = sorted(measurements, key=lambda m: m.speed)[:WORST_CALLS]
    worst = table({"speed": round(m.speed, 2), "call": str(m.call)} for m in slowest)
    if arguments.json:
        store(arguments.json, {"machine": machine(), "torch": torch.__version__, "rows": rows, "worst": worst})


if __name__ == "__main__":
    main()
