"""Calls that the fast paths of a GPU were made for, and a switch for each path. ``fast_paths`` times them.

A switch patches the private name that selects its path. The call then takes what it would take if the path were
removed, which need not be the general kernel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple

import cupy
import cupyx
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.fast_paths import NEVER, replacing
from benchmarks.gpu.preparation import normal
from benchmarks.gpu.timing import Call
from cqsa_arrays.engine.cuda.pages import Access, access_to
from cqsa_arrays.kernels.cuda.forward import forward_variant
from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.kernels.cuda.variants import choose_variant
from cqsa_arrays.operations.linear_attention.variants import chunks_variant

DECODED_KEYS = 1 << 22  # in all heads together
ON_GPU: dict[str, Any] = {"device": "cuda:0", "options": cqsa.Options(progress=False)}

Shape = tuple[int, ...]


class Case(NamedTuple):
    """A call that takes a fast ``path``, except while ``switched_off`` is entered. ``make_call`` makes its inputs."""

    path: str
    description: str
    make_call: Callable[[], Call]
    switched_off: AbstractContextManager[Any]


def resident(function: Callable[..., Any], dtype: str, shapes: list[Shape], **keywords: Any) -> Callable[[], Call]:
    """Return the ``make_call`` of a ``function`` whose inputs are on the GPU."""

    def make_call() -> Call:
        arrays = [normal(shape, dtype, seed, cupy) for seed, shape in enumerate(shapes)]
        return partial(function, *arrays, **keywords, **ON_GPU)

    return make_call


def attention(dtype: str, queries: Shape, keys: Shape | None = None, **keywords: Any) -> Callable[[], Call]:
    """The values have the shape of the keys, which by default is that of the queries."""
    keys = keys or queries
    return resident(cqsa.attention, dtype, [queries, keys, keys], **keywords)


def gradients(dtype: str, shape: Shape) -> Callable[[], Call]:
    """The forward pass is computed beforehand, because its time would dilute the gain."""

    def make_call() -> Call:
        q, k, v, grad_output = (normal(shape, dtype, seed, cupy) for seed in range(4))
        forward = cqsa.statistics(q, k, v, **ON_GPU)
        return partial(cqsa.attention_backward, q, k, v, grad_output, forward=forward, **ON_GPU)

    return make_call


def decoding(dtype: str, query_heads: int, key_heads: int) -> Callable[[], Call]:
    """The keys are so many that the GPU's time exceeds the host's, which would otherwise hide the gain."""
    return attention(dtype, (query_heads, 1, 128), (key_heads, DECODED_KEYS // key_heads, 128))


def top_10(queries: Shape, keys: Shape) -> Callable[[], Call]:
    return resident(lambda q, k, **rest: cqsa.top_k(q, k, 10, **rest), "float32", [queries, keys])


def product_of_matrix(points: int, bandwidth: float) -> Call:
    matrix = cqsa.kernel_matrix(normal((points, 3), "float32"), score=cqsa.gaussian(bandwidth), **ON_GPU)
    vector = normal((points,), "float32", seed=1, xp=cupy)
    return lambda: matrix @ vector


def page_locked(array: np.ndarray) -> np.ndarray:
    copy = cupyx.empty_like_pinned(array)
    copy[...] = array
    return copy


def from_host(tokens: int, *, is_page_locked: bool) -> Call:
    """Return a call of 16 queries that does little but upload its keys, which are also its values."""
    queries = normal((16, 64), "float16")
    keys = normal((tokens, 64), "float16", seed=1)
    if is_page_locked:
        queries = page_locked(queries)
        keys = page_locked(keys)
    return partial(cqsa.attention, queries, keys, keys, **ON_GPU)


def non_local_means() -> Call:
    volume = normal((32, 512, 512), "float32")
    patches = cqsa.patches(volume, 3)
    keywords = {"score": cqsa.gaussian(5.0), "mask": cqsa.grid_window(volume.shape, 2)}
    return partial(cqsa.attention, patches, patches, cqsa.patches(volume, 1), **keywords, **ON_GPU)


def replays() -> Iterator[Case]:
    calls = {
        "float16, 8 heads of 512 tokens, causal": attention("float16", (8, 512, 64), causal=True),
        "float16, 8 heads of 4096 tokens, causal": attention("float16", (8, 4096, 64), causal=True),
        "float16, 1 query in 32 heads, 4096 keys in 8": attention("float16", (32, 1, 128), (8, 4096, 128)),
        "float16 gradients, 8 heads of 1024 tokens": gradients("float16", (8, 1024, 64)),
        "top 10 of 10,000 keys for 100 queries": top_10((100, 64), (10_000, 64)),
    }
    switched_off = replacing("calls.whole_call._with_replays", lambda steps, host_room_bytes: steps)
    for description, make_call in calls.items():
        yield Case("replays", description, make_call, switched_off)

    switched_off = replacing("operations.kernel_matrix.cuda_multiplier.record", lambda run, arrays: run())
    yield Case("replays", "a kernel matrix of 10,000 points", partial(product_of_matrix, 10_000, 1.0), switched_off)


def uploads() -> Iterator[Case]:
    def read_by_python(source: Any, *, in_place: bool) -> Access:
        access = access_to(source, in_place=in_place)
        return Access.READ if access is Access.COPIED else access

    for tokens, size in {1 << 19: "64 MiB", 1 << 22: "512 MiB"}.items():
        description = f"16 queries, {size} of keys"
        switched_off = replacing("engine.cuda.resident.access_to", read_by_python)
        yield Case("copy threads", description, partial(from_host, tokens, is_page_locked=False), switched_off)
        switched_off = replacing("engine.cuda.pages._page_locked", lambda array: False)
        yield Case("page-locked inputs", description, partial(from_host, tokens, is_page_locked=True), switched_off)

    switched_off = replacing("planner.spare.MAX_BOX_BYTES", 0)
    yield Case("patches", "non-local means of 32 x 512 x 512 cells", non_local_means, switched_off)

    switched_off = replacing("operations.kernel_matrix.products.Products._product_on_gpu", lambda *_: None)
    for points, bandwidth in {10_000: 1.0, 200_000: 0.05}.items():
        description = f"{points:,} points in 3-D, bandwidth {bandwidth}"
        yield Case("kernel matrix", description, partial(product_of_matrix, points, bandwidth), switched_off)


def kernel_families() -> Iterator[Case]:
    def not_hopper(*problem: Any, aligned: bool, scored: bool) -> Any:
        return choose_variant(*problem, aligned=False, scored=scored)

    switched_off = replacing("kernels.cuda.variants.choose_variant", not_hopper)
    yield Case("hopper.cu", "float16, 8 heads of 8192 tokens", attention("float16", (8, 8192, 128)), switched_off)

    switched_off = replacing("kernels.cuda.variants.choose_variant", lambda *problem, **_: forward_variant(*problem))
    problems = {
        "half.cu": ("float16", 768),  # up to 512, hopper.cu would take the call
        "split.cu": ("float32", 64),
        "split_wide.cu": ("float32", 256),
        "double.cu": ("float64", 64),
    }
    for source, (dtype, dim) in problems.items():
        make_call = attention(dtype, (8, 4096, dim))
        yield Case(source, f"{dtype}, 8 heads of 4096 tokens, D = {dim}", make_call, switched_off)

    switched_off = replacing("kernels.cuda.variants.few_variant", lambda *_: None)
    for source, dtype in {"few.cu": "float16", "few_plain.cu": "float32"}.items():
        yield Case(source, f"{dtype}, 1 query and 2^19 keys in 8 heads", decoding(dtype, 8, 8), switched_off)

    switched_off = replacing("kernels.cuda.variants._prefers_rows", lambda *_: False)
    make_call = attention("float32", (50_000, 3), score=cqsa.gaussian(1.0))
    yield Case("rows.cu", "50,000 points in 3-D", make_call, switched_off)

    switched_off = replacing("operations.attention.reduction._gpu_obstacle", lambda problem: "it is switched off")
    make_call = attention("float32", (64**3, 8), mask=cqsa.grid_window((64, 64, 64), 2))
    yield Case("window.cu", "a window of 5^3 in 64^3 cells, D = 8", make_call, switched_off)

    switched_off = replacing("operations.backward.cuda.GradientsVariant.max_group_dim", 0)
    make_call = gradients("float16", (8, 4096, 128))
    yield Case("wgmma in gradients", "float16, 8 heads of 4096 tokens", make_call, switched_off)

    def without_tensor_cores(*problem: Any, general: bool) -> Any:
        return chunks_variant(*problem, general=True)

    switched_off = replacing("operations.linear_attention.reduction.chunks_variant", without_tensor_cores)
    make_call = resident(cqsa.linear_attention, "float16", [(8, 1 << 16, 64)] * 3, causal=True)
    yield Case("tensor cores in linear attention", "float16, 8 heads of 65,536 tokens", make_call, switched_off)


def launches() -> Iterator[Case]:
    switched_off = replacing("kernels.cuda.parts.ENOUGH_BLOCKS", 1)
    yield Case("divided keys", "float16, 1 query and 2^19 keys in 8 heads", decoding("float16", 8, 8), switched_off)
    switched_off = replacing("engine.cuda.tiled.max_parts", lambda columns, width: 1)
    yield Case("divided keys", "top 10 of 500,000 keys for 16 queries", top_10((16, 64), (500_000, 64)), switched_off)

    switched_off = replacing("kernels.cuda.call._fold_heads", lambda entry, arrays: None)
    for key_heads in (8, 1):
        description = f"float16, 1 query in 32 heads, {DECODED_KEYS // key_heads:,} keys in {key_heads}"
        yield Case("folded heads", description, decoding("float16", 32, key_heads), switched_off)

    switched_off = replacing("kernels.cuda.mask_tiling.is_scattered", lambda mask: False)
    mask = cqsa.block_sparse(np.random.default_rng(0).random((128, 128)) < 0.1, 128)
    make_call = attention("float16", (8, 128 * 128, 64), mask=mask)
    yield Case("scattered blocks", "float16, 8 heads, a tenth of 128 x 128 blocks of 128", make_call, switched_off)

    switched_off = replacing("kernels.cuda.parts.resident_pairs", lambda heads, rows, keys: 0)
    yield Case("stored scores", "float32, 8192 tokens, D = 768", attention("float32", (8192, 768)), switched_off)
    switched_off = replacing("operations.backward.cuda._MAX_RECOMPUTED_DIM", NEVER)
    make_call = gradients("float32", (4, 4096, 768))
    yield Case("stored scores", "float32 gradients, 4 heads of 4096 tokens, D = 768", make_call, switched_off)


def scores() -> Iterator[Case]:
    def without_small_branch(path: str) -> str:
        return flattened(path).replace("!__any_sync(~0u, largest >= SMALL_TANH_LIMIT)", "false")

    switched_off = replacing("kernels.cuda.cubin.flattened", without_small_branch)
    make_call = attention("float16", (8, 8192, 128), softcap=50.0)
    yield Case("softcap", "float16, 8 heads of 8192 tokens, a cap of 50", make_call, switched_off)

    switched_off = replacing("operations.top_k.cuda.MIN_SCREENED_DIM", NEVER)
    make_call = top_10((16_384, 128), (200_000, 128))
    yield Case("screen of top_k", "top 10 of 200,000 keys for 16,384 queries, D = 128", make_call, switched_off)


CASES = (*replays(), *uploads(), *kernel_families(), *launches(), *scores())
