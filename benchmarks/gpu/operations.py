"""Every operation on one GPU, beside its peers in the same run.

    python -m benchmarks.gpu.operations [--only forward shapes ...] [--results benchmarks/results]

Whole calls on resident arrays. After a first call, ours and the peers take turns, and the median of each counts; see
timing.py for the four times. "ratio" is our speed over that of the fastest peer in a loop of calls, and "difference"
the relative difference from its result. It needs PyTorch; the packages fa3-fwd, pykeops and fla-core add peers. A peer
that fails or computes on the CPU is left out, and a call of ours that fails gets a row with its error. Rows are stored
as they come. Each section is profiled after it has been timed, so run one section in each process, as gpu_all.py does.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any

import cupy
import numpy as np
import torch
from torch.nn import functional

import cqsa_arrays as cqsa
from benchmarks.gpu.timing import gpu_work, median_times, record_activities
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.system.devices import describe_gpu

BF16, F16, F32, F64 = torch.bfloat16, torch.float16, torch.float32, torch.float64
BACKEND_SWITCHES = {
    "cuDNN": torch.backends.cuda.enable_cudnn_sdp,
    "FlashAttention-2": torch.backends.cuda.enable_flash_sdp,
    "memory-efficient": torch.backends.cuda.enable_mem_efficient_sdp,
    "PyTorch": torch.backends.cuda.enable_math_sdp,
}
Peers = dict[str, Callable[[], Any]]
COLUMNS = "call", "ms", "TFLOP/s", "fastest peer", "peer ms", "ratio", "difference", "times"
PRINTED = "call", "ms", "fastest peer", "peer ms", "ratio", "difference", "error"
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
            if expected.device != result.device:
                raise RuntimeError(f"it computes on {expected.device}")
            differences[name] = float((result - expected).norm() / expected.norm())
        except Exception as error:  # noqa: BLE001 - not installed, not for this shape, or its compiler fails
            print(f"{case.name}: no {name}: {error!r:.200}", file=sys.stderr)
    times = median_times({"ours": case.ours} | {name: case.peers[name] for name in differences}, budget_s)
    our_ms = times["ours"]["ms"]
    peer = min(differences, key=lambda name: times[name]["ms"], default=None)
    peer_ms = peer and times[peer]["ms"]
    return {
        "call": case.name, "ms": our_ms, "TFLOP/s": case.flops / our_ms / 1e9 or None, "fastest peer": peer,
        "peer ms": peer_ms, "ratio": peer and peer_ms / our_ms, "difference": differences.get(peer), "times": times,
    }  # fmt: skip


def add_gpu_work(case: Case, row: dict[str, Any]) -> None:
    """Add the profile of our call and of each peer to the times of a row."""
    calls = {"ours": case.ours} | case.peers
    for name, times in (row["times"] or {}).items():
        times |= gpu_work(record_activities(calls[name]))


@lru_cache(maxsize=1)
def select_backend(name: str) -> None:
    """Switch only when the backend changes. A context manager in each call would slow the peer's short calls."""
    for backend, enable in BACKEND_SWITCHES.items():
        enable(backend == name)


def sdpa(tensors: list[torch.Tensor], *names: str, **keywords: Any) -> Peers:
    grouped = tensors[0].shape[1] != tensors[1].shape[1]

    def call(name: str) -> torch.Tensor:
        select_backend(name)
        return functional.scaled_dot_product_attention(*tensors, enable_gqa=grouped, **keywords)

    return {name: partial(call, name) for name in names}


def flash3(tensors: list[torch.Tensor], **keywords: Any) -> Peers:
    """The package has bfloat16 only. With ``num_splits=0`` it divides the keys of few rows."""
    tensors = [x.transpose(1, 2) for x in tensors]

    def call() -> torch.Tensor:
        from fa3_fwd_interface import flash_attn_func

        return flash_attn_func(*tensors, num_splits=int(tensors[0].shape[1] > 128), **keywords).transpose(1, 2)

    return {"FlashAttention-3": call}


def flash3_padded(tensors: list[torch.Tensor], lengths: Callable[[], torch.Tensor]) -> Peers:
    """Each batch entry has only its first ``lengths()`` keys."""
    tensors = [x.transpose(1, 2) for x in tensors]

    def call() -> torch.Tensor:
        from fa3_fwd_interface import flash_attn_with_kvcache

        return flash_attn_with_kvcache(*tensors, cache_seqlens=lengths()).transpose(1, 2)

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
    yield grouped_decoding()
    yield from padded_batch()
    yield padded_decoding()


def grouped_decoding() -> Case:
    """The cache has its tokens before its heads, as most servers keep it."""
    tensors = [normal(8, 32, 1, 128), *normal(2, 8, 8, 8192, 128)]
    stored = [x.transpose(1, 2).contiguous() for x in tensors]
    views = [x.transpose(1, 2) for x in stored]
    peers = sdpa(views, "cuDNN", "FlashAttention-2") | flash3(views)
    ours = partial(cqsa.attention, *as_cupy(*stored), layout="bnhd")
    # With one query, the results have the same order in both layouts.
    return Case("bfloat16, D = 128, 1 x 8192, batch 8, 32 heads, 8 key heads, bnhd", ours, peers)


def padded_batch() -> Iterator[Case]:
    tensors = list(normal(3, 32, 16, 1024, 64))
    batch, _, tokens, _ = tensors[0].shape
    lengths = torch.randint(tokens // 4, tokens + 1, (batch,), device=DEVICE, dtype=torch.int32)
    is_key = torch.arange(tokens, device=DEVICE) < lengths[:, None, None, None]
    peers = sdpa(tensors, "cuDNN", "memory-efficient", attn_mask=is_key) | flash3_padded(tensors, lambda: lengths)
    ours = partial(cqsa.attention, *as_cupy(*tensors))
    shape = "bfloat16, D = 64, N = 1024, batch 32, 16 heads"
    yield Case(f"padded by lengths, {shape}", partial(ours, mask=cqsa.lengths(lengths.cpu().numpy())), peers)
    yield Case(f"padded by a NumPy mask, {shape}", partial(ours, mask=is_key.cpu().numpy()), peers)


def padded_decoding() -> Case:
    """Each call gets its lengths anew from the host, as each step of decoding does."""
    tensors = [normal(64, 32, 1, 128), *normal(2, 64, 8, 4096, 128)]
    batch, _, keys, _ = tensors[1].shape
    lengths = np.random.default_rng(0).integers(keys // 4, keys + 1, batch, dtype="int32")
    arrays = as_cupy(*tensors)
    steps = itertools.count()

    def ours() -> cupy.ndarray:
        return cqsa.attention(*arrays, mask=cqsa.lengths(np.roll(lengths, next(steps))))

    peers = flash3_padded(tensors, lambda: torch.from_numpy(lengths).to(DEVICE, non_blocking=True))
    return Case("new lengths in each call, bfloat16, D = 128, 1 x 4096, batch 64, 32 heads, 8 key heads", ours, peers)


def variants() -> Iterator[Case]:
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    compiled = torch.compile(flex_attention, dynamic=False)
    torch._dynamo.config.recompile_limit = 64  # beyond it, a mask would silently run without the compiler

    def flex(visible: Callable[..., Any], score: Callable[..., Any] | None = None) -> Peers:
        blocks = cache(partial(create_block_mask, lambda b, h, i, j: visible(i, j), None, None, tokens, tokens, DEVICE))
        attend = partial(compiled, *tensors, score_mod=score)
        return {"FlexAttention": lambda: attend(block_mask=blocks())}

    def case(name: str, peers: Peers, **keywords: Any) -> Case:
        return Case(f"{name}, N = {tokens}", partial(cqsa.attention, *as_cupy(*tensors), **keywords), peers)

    tokens = length(32768)
    tensors = list(normal(3, 1, 8, tokens, 128))
    yield case("softcap, causal", flash3(tensors, causal=True, softcap=30.0), causal=True, softcap=30.0)
    yield case("window of 1024", flex(lambda i, j: (i >= j) & (i - j <= 1024)), mask=cqsa.window(1024, 0))
    peers = flex(lambda i, j: ((i - j).abs() <= 512) | (i < 4) | (j < 4))
    yield case("window of 1024 and 4 global tokens", peers, mask=cqsa.window(512, 512) | cqsa.global_tokens(4))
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


def keops_scores(x: torch.Tensor, bandwidth: float) -> Any:
    """Return the Gaussian scores of all pairs of ``x`` as a symbolic matrix of KeOps."""
    import pykeops
    from pykeops.torch import LazyTensor

    if x.is_cuda and not pykeops.config.gpu_available:  # its code for the CPU would read the GPU's addresses
        raise RuntimeError("KeOps has not found CUDA's libraries")
    return LazyTensor(x[:, None]).sqdist(LazyTensor(x[None])) * (-0.5 / bandwidth**2)


def keops_density(x: torch.Tensor, bandwidth: float) -> torch.Tensor:
    return keops_scores(x, bandwidth).logsumexp(1)


def distances() -> Iterator[Case]:
    def cdist(x: torch.Tensor, bandwidth: float) -> torch.Tensor:
        return torch.cat([(torch.cdist(a, x).square_() * (-0.5 / bandwidth**2)).logsumexp(1) for a in x.split(4096)])

    for points, dim, bandwidth in (262144, 3, 0.05), (131072, 16, 0.5), (65536, 64, 1.0), (8192, 384, 3.0):
        x = torch.rand(length(points), length(dim), device=DEVICE)
        peers = {"KeOps": partial(keops_density, x, bandwidth)} if dim <= 64 else {}
        peers |= {"cdist": partial(cdist, x, bandwidth)} if dim > 16 else {}
        ours = partial(cqsa.log_sum_exp, *as_cupy(x, x), score=cqsa.gaussian(bandwidth))
        yield Case(f"Gaussian density, float32, D = {dim}, N = {points}", ours, peers)


def kernel_matrices() -> Iterator[Case]:
    """The products of a solver, and narrow kernels, whose distant pairs only we skip."""

    def product(x: torch.Tensor, vector: torch.Tensor, bandwidth: float) -> Case:
        # Neither side is timed while it builds its matrix, which it does in the first call.
        points, weights = as_cupy(x, vector)
        ours = cache(partial(cqsa.kernel_matrix, points, score=cqsa.gaussian(bandwidth)))
        theirs = cache(lambda: keops_scores(x, bandwidth).exp())
        name = f"kernel matrix times a vector, {describe(x)}, h = {bandwidth}"
        return Case(name, lambda: ours() @ weights, {"KeOps": lambda: theirs() @ vector})

    def describe(x: torch.Tensor) -> str:
        return f"{str(x.dtype).removeprefix('torch.')}, D = {x.shape[1]}, N = {len(x)}"

    for dtype in F32, F64:
        for points, bandwidth in (16384, 0.1), (131072, 0.1), (262144, 0.002):
            x = torch.rand(length(points), 3, device=DEVICE, dtype=dtype)
            yield product(x, torch.randn(len(x), device=DEVICE, dtype=dtype), bandwidth)
        x = torch.rand(length(262144), 2, device=DEVICE, dtype=dtype)
        ours = partial(cqsa.log_sum_exp, *as_cupy(x, x), score=cqsa.gaussian(0.001))
        yield Case(f"Gaussian density, {describe(x)}, h = 0.001", ours, {"KeOps": partial(keops_density, x, 0.001)})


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
    yield Case("linear attention, float16, 8 x 262144 x 64, streamed", lambda: torch.from_numpy(streamed()), {})


def run_section(cases: Iterator[Case], budget_s: float, path: Path) -> bool:
    """Time all cases, and then profile them. Return whether all of our calls have worked."""
    origin = {"machine": machine(), "gpu": describe_gpu(0).model, "peer": f"PyTorch {torch.__version__}"}
    timed: list[Case] = []
    rows: list[dict[str, Any]] = []

    def printed_rows() -> Iterator[dict[str, object]]:
        for case in cases:
            timed.append(case)
            rows.append(row_of(case, budget_s))
            store(path, origin | {"rows": rows})
            yield {column: rows[-1][column] for column in PRINTED}

    table(printed_rows())
    for case, row in zip(timed, rows, strict=True):
        add_gpu_work(case, row)
        store(path, origin | {"rows": rows})
    return not any(row["error"] for row in rows)


def main() -> int:
    every = (
        forward, shapes, variants, backward, neighbours, general, distances, kernel_matrices, layers, linear_attention,
    )  # fmt: skip
    sections = {one.__name__: one for one in every}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=sections, default=list(sections))
    parser.add_argument("--seconds", type=float, default=0.5, help="of turns for each call; there are at least three")
    parser.add_argument("--results", type=Path, default=ROOT / "benchmarks" / "results")
    parser.add_argument("--trial", action="store_true", help="tiny sizes under the same names, to see that it works")
    arguments = parser.parse_args()
    exit_code = 0
    for name in arguments.only:
        torch.manual_seed(0)
        if not run_section(sections[name](), arguments.seconds, arguments.results / f"gpu_{name}.json"):
            exit_code = 1
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
