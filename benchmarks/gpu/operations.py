"""Every operation on one GPU, beside its peers in the same run.

    python -m benchmarks.gpu.operations [--only forward shapes ...] [--results benchmarks/results]

Whole calls on resident arrays, from the call until the GPU is idle. After a first call, ours and the peers take turns,
and the median of each counts. "ratio" is our speed over that of the fastest peer, and "difference" the relative
difference from its result. It needs PyTorch; the packages fa3-fwd, pykeops and fla-core add peers. A peer that fails
or computes on the CPU is left out, and a call of ours that fails gets a row with its error. Rows are stored as they
come.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import median
from typing import Any

import cupy
import numpy as np
import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

import cqsa_arrays as cqsa
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.system.devices import describe_gpu

BF16, F16, F32, F64 = torch.bfloat16, torch.float16, torch.float32, torch.float64
BACKENDS = {
    "cuDNN": SDPBackend.CUDNN_ATTENTION, "FlashAttention-2": SDPBackend.FLASH_ATTENTION,
    "memory-efficient": SDPBackend.EFFICIENT_ATTENTION, "PyTorch": SDPBackend.MATH,
}  # fmt: skip
Peers = dict[str, Callable[[], Any]]
COLUMNS = "call", "ms", "TFLOP/s", "fastest peer", "peer ms", "ratio", "difference", "peers"
# On the mock of CUDA, PyTorch has no GPU.
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
IS_TRIAL = "--trial" in sys.argv
TRIAL_TOKENS = 128  # at most, and as many numbers in a vector


@dataclass(frozen=True)
class Case:
    name: str
    ours: Callable[[], Any]
    peers: Peers
    flops: float = 0


def length(tokens: int) -> int:
    return min(tokens, TRIAL_TOKENS) if IS_TRIAL else tokens


def normal(*shape: int, dtype: torch.dtype = BF16) -> torch.Tensor:
    if IS_TRIAL and len(shape) > 1:
        *leading, tokens, dim = shape
        shape = *(min(count, 3) for count in leading), length(tokens), length(dim)
    return torch.randn(*shape, device=DEVICE, dtype=dtype)


def as_cupy(*tensors: torch.Tensor) -> list[cupy.ndarray]:
    arrays = []
    for tensor in tensors:
        bits = tensor.detach().view(torch.uint16) if tensor.dtype is BF16 else tensor.detach()
        array = cupy.from_dlpack(bits) if bits.is_cuda else cupy.asarray(bits.numpy())
        arrays.append(array.view("bfloat16") if tensor.dtype is BF16 else array)
    return arrays


def flat(result: Any) -> torch.Tensor:
    """Return the first array of a result as float64."""
    x = result[0] if isinstance(result, tuple) else result
    if isinstance(x, cupy.ndarray):
        bits = x.view("uint16") if x.dtype == "bfloat16" else x
        tensor = torch.from_dlpack(bits if DEVICE == "cuda" else bits.get())
        x = tensor.view(BF16) if x.dtype == "bfloat16" else tensor
    return x.detach().flatten().double()


def seconds(call: Callable[[], Any]) -> float:
    cupy.cuda.Device().synchronize()
    began = time.perf_counter()
    call()
    cupy.cuda.Device().synchronize()
    return time.perf_counter() - began


def row_of(case: Case, budget_s: float) -> dict[str, object]:
    try:
        return measured(case, budget_s) | {"error": None}
    except Exception as error:  # noqa: BLE001 - the other cases are still measured
        traceback.print_exc()
        return dict.fromkeys(COLUMNS) | {"call": case.name, "error": repr(error)}


def measured(case: Case, budget_s: float) -> dict[str, object]:
    result, differences = flat(case.ours()), {}
    for name, call in case.peers.items():
        try:
            expected = flat(call())
            if expected.device.type != DEVICE:
                raise RuntimeError(f"it computes on {expected.device}")
            differences[name] = float((result - expected).norm() / expected.norm())
        except Exception as error:  # noqa: BLE001 - not installed, not for this shape, or its compiler fails
            print(f"{case.name}: no {name}: {error!r:.200}", file=sys.stderr)
    calls = {"ours": case.ours} | {name: case.peers[name] for name in differences}
    times, began = {name: [] for name in calls}, time.perf_counter()
    while (turn := len(times["ours"])) < 3 or (turn < 51 and time.perf_counter() - began < budget_s):
        for name in list(calls)[:: -1 if turn % 2 else 1]:  # a call heats the GPU for the next
            times[name].append(seconds(calls[name]))
    medians = {name: median(each) for name, each in times.items()}
    ours = medians.pop("ours")
    peer = min(medians, key=medians.get, default=None)
    return {
        "call": case.name, "ms": 1e3 * ours, "TFLOP/s": case.flops / ours / 1e12 or None, "fastest peer": peer,
        "peer ms": peer and 1e3 * medians[peer], "ratio": peer and medians[peer] / ours,
        "difference": differences.get(peer), "peers": {name: round(1e3 * s, 3) for name, s in medians.items()},
    }  # fmt: skip


def sdpa(tensors: list[torch.Tensor], *names: str, **keywords: Any) -> Peers:
    def call(name: str) -> torch.Tensor:
        with sdpa_kernel(BACKENDS[name]):
            grouped = tensors[0].shape[1] != tensors[1].shape[1]
            return functional.scaled_dot_product_attention(*tensors, enable_gqa=grouped, **keywords)

    return {name: partial(call, name) for name in names}


def flash3(tensors: list[torch.Tensor], **keywords: Any) -> Peers:
    """The package has bfloat16 only. With ``num_splits=0`` it divides the keys of few rows."""
    tensors = [x.transpose(1, 2) for x in tensors]

    def call() -> torch.Tensor:
        from fa3_fwd_interface import flash_attn_func

        return flash_attn_func(*tensors, num_splits=int(tensors[0].shape[1] > 128), **keywords).transpose(1, 2)

    return {"FlashAttention-3": call}


def dense(rows: int, dim: int, dtype=BF16, *, causal=False, batch=1, heads=8, keys=None, key_heads=None) -> Case:
    keys, key_heads = keys or rows, key_heads or heads
    tensors = [normal(batch, heads, rows, dim, dtype=dtype), *normal(2, batch, key_heads, keys, dim, dtype=dtype)]
    names = ["PyTorch"] if dtype is F64 else ["memory-efficient"] if dtype is F32 or dim > 256 else ["cuDNN"]
    peers = sdpa(tensors, *names, *["FlashAttention-2"] * (dtype is BF16 and rows <= 2048), is_causal=causal)
    if dtype is BF16 and dim <= 256:
        peers |= flash3(tensors, causal=causal)
    name = [
        str(dtype).removeprefix("torch."), f"D = {dim}", f"N = {rows}" if rows == keys else f"{rows} x {keys}",
        *[f"batch {batch}"] * (batch > 1), *[f"{heads} heads"] * (heads != 8),
        *[f"{key_heads} key heads"] * (key_heads < heads), *["causal"] * causal,
    ]  # fmt: skip
    flops = 4 * batch * heads * rows * keys * dim / (1 + causal)
    return Case(", ".join(name), partial(cqsa.attention, *as_cupy(*tensors), causal=causal), peers, flops)


def forward() -> Iterator[Case]:
    for dim in 64, 128:
        yield from (dense(tokens, dim, causal=causal) for tokens in (16384, 131072) for causal in (False, True))
        yield dense(65536, dim, F16, causal=True)
    yield from (dense(32768, dim) for dim in (8, 32, 96, 192, 256, 512))
    yield from (dense(16384, dim, F32) for dim in (64, 128, 384))
    yield dense(4096, 768, F32, heads=1)
    yield dense(8192, 64, F64)


def shapes() -> Iterator[Case]:
    yield from (dense(rows, 128, keys=1 << 20) for rows in (1, 16, 128))
    yield dense(1, 128, batch=8, heads=32, keys=8192, key_heads=8)
    yield dense(16384, 128, causal=True, heads=32, key_heads=4)
    yield dense(512, 64, batch=64, heads=16)
    yield dense(2048, 64, causal=True, batch=16, heads=16)
    yield dense(128, 64, causal=True)


def variants() -> Iterator[Case]:
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    compiled = torch.compile(flex_attention, dynamic=False)

    def flex(visible: Callable[..., Any], score: Callable[..., Any] | None = None) -> Peers:
        blocks = cache(partial(create_block_mask, lambda b, h, i, j: visible(i, j), None, None, tokens, tokens, DEVICE))
        return {"FlexAttention": lambda: compiled(*tensors, block_mask=blocks(), score_mod=score)}

    def case(name: str, peers: Peers, **keywords: Any) -> Case:
        return Case(f"{name}, N = {tokens}", partial(cqsa.attention, *as_cupy(*tensors), **keywords), peers)

    tokens = length(32768)
    tensors = list(normal(3, 1, 8, tokens, 128))
    yield case("softcap, causal", flash3(tensors, causal=True, softcap=30.0), causal=True, softcap=30.0)
    yield case("window of 1024", flex(lambda i, j: (i >= j) & (i - j <= 1024)), mask=cqsa.window(1024, 0))
    peers = flex(lambda i, j: (i >= j) & (i // 2048 == j // 2048))
    yield case("16 segments, causal", peers, causal=True, mask=cqsa.segments(np.arange(tokens) // 2048))
    peers = flex(lambda i, j: i >= j, lambda score, b, h, i, j: score - 0.01 * (i - j))
    yield case("ALiBi, causal", peers, causal=True, bias=cqsa.alibi([0.01] * tensors[0].shape[1]))
    shown = (torch.rand(tokens // 128, tokens // 128, device=DEVICE) < 0.125).fill_diagonal_(True)
    peers = flex(lambda i, j: shown[i // 128, j // 128])
    yield case("1 block in 8", peers, mask=cqsa.block_sparse(shown.cpu().numpy(), 128))
    tokens = length(8192)
    tensors = list(normal(3, 1, 8, tokens, 128))
    booleans, bias = torch.rand(tokens, tokens, device=DEVICE) < 0.5, normal(1, 1, tokens, tokens)
    ids, backends = torch.randint(10, (tokens,), device=DEVICE), ("cuDNN", "memory-efficient")
    yield case("boolean array", sdpa(tensors, *backends, attn_mask=booleans), mask=as_cupy(booleans)[0])
    yield case("bias array", sdpa(tensors, *backends, attn_mask=bias), bias=as_cupy(bias)[0])
    peers = flex(lambda i, j: (i - j) % 3 == 0)
    yield case("every third key", peers, mask=cqsa.visible(lambda query, key: (query - key) % 3 == 0))
    peers = sdpa(tensors, *backends, attn_mask=ids[:, None] == ids)
    yield case("10 scattered labels", peers, mask=cqsa.segments(ids.cpu().numpy()))


def backward() -> Iterator[Case]:
    def our_gradients(arrays: list[cupy.ndarray], state: Callable[[], Any], causal: bool) -> Any:
        return cqsa.attention_backward(*arrays, forward=state(), causal=causal)

    def peer_gradients(out: Callable[[], Any], tensors: list[torch.Tensor], gradient: torch.Tensor) -> Any:
        return torch.autograd.grad(out(), tensors, gradient, retain_graph=True)

    for dtype, tokens, dim, causal, backend in (
        (BF16, 32768, 64, True, "cuDNN"), (BF16, 32768, 128, False, "cuDNN"), (BF16, 4096, 64, True, "cuDNN"),
        (F32, 8192, 64, False, "memory-efficient"), (F64, 4096, 64, False, "PyTorch"),
        (BF16, 2048, 1536, False, "memory-efficient"),
    ):  # fmt: skip
        *tensors, gradient = (normal(1, 8, tokens, dim, dtype=dtype).requires_grad_() for _ in range(4))
        arrays = as_cupy(*tensors, gradient)
        # The forward passes are not timed. They run in the first call, where a failure is caught.
        state = cache(partial(cqsa.statistics, *arrays[:3], causal=causal))
        out = cache(sdpa(tensors, backend, is_causal=causal)[backend])
        yield Case(
            f"gradients, {str(dtype).removeprefix('torch.')}, D = {dim}, N = {tokens}" + ", causal" * causal,
            partial(our_gradients, arrays, state, causal), {backend: partial(peer_gradients, out, tensors, gradient)},
            80 * tokens**2 * dim / (1 + causal),
        )  # fmt: skip
    q, k = normal(2, 1, 8, 32768, 64)
    peers = {"PyTorch": lambda: sum((rows @ k.mT).softmax(3).sum(2, dtype=F32) for rows in (q / 8).split(4096, 2))}
    yield Case("column sums, bfloat16, D = 64, N = 32768", partial(cqsa.column_sums, *as_cupy(q, k)), peers)


def neighbours() -> Iterator[Case]:
    def top_k(q: torch.Tensor, k: torch.Tensor, count: int) -> torch.Tensor:
        return torch.cat([(rows @ k.T).topk(count)[0] for rows in q.split(1024)])

    def nearest(q: torch.Tensor, k: torch.Tensor) -> torch.Tensor:
        return -torch.cat([torch.cdist(rows, k).topk(10, largest=False)[0] for rows in q.split(1024)])

    for dtype, rows, keys, dim, count in (
        (F16, 16384, 1 << 20, 128, 10), (F32, 16384, 1 << 20, 128, 10), (F32, 4096, 1 << 18, 768, 100),
        (F16, 100, 1 << 20, 128, 10), (F32, 100, 1 << 20, 768, 10), (F16, 4096, 1 << 18, 1536, 10),
        (F32, 4096, 1 << 16, 4096, 10),
    ):  # fmt: skip
        q, k = normal(rows, dim, dtype=dtype), normal(keys, dim, dtype=dtype)
        name = f"top {count}, {str(dtype).removeprefix('torch.')}, D = {dim}, {rows} x {keys}"
        peers = {"matmul and topk": partial(top_k, q, k, count)}
        yield Case(name, partial(cqsa.top_k, *as_cupy(q, k), count, scale=1.0), peers, 2 * rows * keys * dim)
    for dim in 64, 2000:
        q, k = normal(8192, dim, dtype=F32), normal(1 << 17, dim, dtype=F32)
        ours = partial(cqsa.top_k, *as_cupy(q, k), 10, score=cqsa.laplacian(1.0))
        yield Case(f"10 nearest, float32, D = {dim}, 8192 x {len(k)}", ours, {"cdist and topk": partial(nearest, q, k)})


def general() -> Iterator[Case]:
    """Problems of forward.cu."""

    def density(x: torch.Tensor) -> torch.Tensor:
        x = x.to(torch.promote_types(x.dtype, F32))
        return torch.cat([(torch.cdist(a, x).square_() / -2).logsumexp(1) for a in x.split(4096)])

    yield from (dense(8192, dim, dtype, heads=2) for dim, dtype in ((768, F32), (1536, BF16), (4096, BF16), (512, F64)))
    for points, dim, dtype in (65536, 64, F16), (32768, 384, F32), (16384, 4096, F32), (32768, 64, F64):
        x = normal(points, dim, dtype=dtype) / dim**0.5
        name = f"Gaussian density, {str(dtype).removeprefix('torch.')}, D = {dim}, N = {points}"
        ours = partial(cqsa.log_sum_exp, *as_cupy(x, x), score=cqsa.gaussian(1.0))
        yield Case(name, ours, {"cdist": partial(density, x)}, 2 * points**2 * dim)


def distances() -> Iterator[Case]:
    def keops(x: torch.Tensor, bandwidth: float) -> torch.Tensor:
        import pykeops
        from pykeops.torch import LazyTensor

        if x.is_cuda and not pykeops.config.gpu_available:  # its code for the CPU would read the GPU's addresses
            raise RuntimeError("KeOps has not found CUDA's libraries")
        return (LazyTensor(x[:, None]).sqdist(LazyTensor(x[None])) * (-0.5 / bandwidth**2)).logsumexp(1)

    def cdist(x: torch.Tensor, bandwidth: float) -> torch.Tensor:
        return torch.cat([(torch.cdist(a, x).square_() * (-0.5 / bandwidth**2)).logsumexp(1) for a in x.split(4096)])

    for points, dim, bandwidth in (262144, 3, 0.05), (131072, 16, 0.5), (65536, 64, 1.0), (8192, 384, 3.0):
        x = torch.rand(length(points), length(dim), device=DEVICE)
        peers = {"KeOps": partial(keops, x, bandwidth)} if dim <= 64 else {}
        peers |= {"cdist": partial(cdist, x, bandwidth)} if dim > 16 else {}
        ours = partial(cqsa.log_sum_exp, *as_cupy(x, x), score=cqsa.gaussian(bandwidth))
        yield Case(f"Gaussian density, float32, D = {dim}, N = {points}", ours, peers)


def layers() -> Iterator[Case]:
    def case(name: str, ours: Callable[..., Any], peer: Callable[..., Any], *tensors: torch.Tensor) -> Case:
        name = f"{name}, {str(tensors[0].dtype).removeprefix('torch.')}, 131072 x 1024"
        return Case(name, partial(ours, *as_cupy(*tensors)), {"PyTorch": partial(peer, *tensors)})

    def feed_forward(x: torch.Tensor, up: torch.Tensor, down: torch.Tensor) -> torch.Tensor:
        return functional.linear(functional.gelu(functional.linear(x, up)), down)

    def swiglu(x: torch.Tensor, up: torch.Tensor, down: torch.Tensor, gate: torch.Tensor) -> torch.Tensor:
        return functional.linear(functional.silu(functional.linear(x, gate)) * functional.linear(x, up), down)

    def gated(x: cupy.ndarray, up: cupy.ndarray, down: cupy.ndarray, gate: cupy.ndarray) -> cupy.ndarray:
        return cqsa.feed_forward(x, up, down, gate=gate, activation="silu")

    def rotary(x: torch.Tensor) -> torch.Tensor:
        """As transformers does it, with tables that are made beforehand."""
        return x * cosines + torch.cat([-x[..., 64:], x[..., :64]], -1) * sines

    x, up, down = normal(131072, 1024), normal(4096, 1024) / 32, normal(1024, 4096) / 64
    yield case("linear to 4096", cqsa.linear, functional.linear, x, up)
    yield case("linear to 4096", cqsa.linear, functional.linear, x.float(), up.float())
    yield case("feed-forward through 4096", cqsa.feed_forward, feed_forward, x, up, down)
    yield case("layer norm", cqsa.layer_norm, partial(functional.layer_norm, normalized_shape=x.shape[1:]), x)
    yield case("linear to 4096 with a bias", cqsa.linear, functional.linear, x, up, normal(len(up)))
    yield case("SwiGLU through 4096", gated, swiglu, x, up, down, up.flip(0))
    yield case("RMS norm", cqsa.rms_norm, lambda x, weight: functional.rms_norm(x, x.shape[1:], weight, 1e-5), x, x[0])
    steps = torch.arange(len(x), device=DEVICE, dtype=F64)
    angles = torch.outer(steps, 10000 ** (-steps[:64] / 64)).repeat(1, 2)
    cosines, sines = angles.cos().to(BF16), angles.sin().to(BF16)
    yield case("rotary of 8 heads", cqsa.rotary, rotary, x.view(-1, len(x), 128))


def linear_attention() -> Iterator[Case]:
    def flash_linear(tensors: torch.Tensor) -> torch.Tensor:
        from fla.ops.linear_attn import chunk_linear_attn

        return chunk_linear_attn(*tensors, scale=1.0, normalize=False)

    ours = partial(cqsa.linear_attention, causal=True, feature_map="identity", normalize=False, layout="bnhd")
    for dtype, tokens, heads, dim in (BF16, 32768, 8, 64), (BF16, 8192, 16, 128), (F32, 8192, 16, 128):
        tensors = normal(3, 1, heads, tokens, dim, dtype=dtype).transpose(2, 3).contiguous()
        name = f"linear attention, {str(dtype).removeprefix('torch.')}, {heads} x {tokens} x {dim}, causal"
        yield Case(name, partial(ours, *as_cupy(*tensors)), {"flash-linear-attention": partial(flash_linear, tensors)})
    host = normal(3, 1, 8, 1 << 18, 64, dtype=F16).transpose(2, 3).contiguous().cpu()
    streamed = partial(ours, *host.numpy(), device="cuda:0")
    peers = {"its copies alone": lambda: host.to(DEVICE)[0].cpu()}
    yield Case("linear attention, float16, 8 x 262144 x 64, streamed", lambda: torch.from_numpy(streamed()), peers)


def main() -> int:
    every = forward, shapes, variants, backward, neighbours, general, distances, layers, linear_attention
    sections = {one.__name__: one for one in every}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=sections, default=list(sections))
    parser.add_argument("--seconds", type=float, default=0.5, help="of turns for each call; there are at least three")
    parser.add_argument("--results", type=Path, default=ROOT / "benchmarks" / "results")
    parser.add_argument("--trial", action="store_true", help="tiny sizes under the same names, to see that it works")
    arguments = parser.parse_args()
    origin = {"machine": machine(), "gpu": describe_gpu(0).model, "peer": f"PyTorch {torch.__version__}"}
    rows = []
    for name in arguments.only:
        torch.manual_seed(0)
        path = arguments.results / f"gpu_{name}.json"
        rows += table(
            (row_of(case, arguments.seconds) for case in sections[name]()),
            keep=lambda rows, path=path: store(path, origin | {"rows": rows}),
        )
    return int(any(row["error"] for row in rows))


if __name__ == "__main__":
    sys.exit(main())
