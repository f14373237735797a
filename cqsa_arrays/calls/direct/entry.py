"""Recognize a direct call, and hand it to the CPU or the GPU."""

from __future__ import annotations

from typing import Any

import numpy as np

from ...planner.whole import MAX_DIRECT_DIM
from ...scoring.attention import Attention
from ...scoring.scores.bias import BiasSum
from ...storage import common_dtype
from ...storage.libraries.plain import plain_array, plain_like
from ...system.errors import ArgumentError, KernelError
from ...system.gpu_scope import synchronize
from ...system.units import parse_bytes
from ..arguments import MAX_THREADS, resolve_dtype
from ..options import DEFAULTS, Options
from ..prepare import MANY_HEADS, warn_of_many_heads
from ..request import Request
from .call import ATTENTION, FLOAT32, FLOAT64, FLOAT_NAMES, KINDS, LOG_SUM_EXP, Call, DeclinedError, logical
from .cpu import run_on_cpu
from .definition import bias_of, mask_of, plain_attention, score_of
from .gpu import run_on_gpu

_DIRECT_OPTIONS = frozenset({"threads", "overwrite", "follow_links"})


def run_request_directly(request: Request) -> dict[str, Any] | None:
    """Return the results of ``request`` by name, or None if it is not a direct call."""
    r = request
    if r.reduction.kind not in KINDS or r.attention is not None:
        return None
    bias = r.bias if r.distance_bias is None else BiasSum(r.distance_bias, r.bias)
    out = r.out[0] if type(r.out) is tuple and len(r.out) == 1 and r.out[0] is not None else r.out
    results = run_directly(
        r.reduction.kind, r.q, r.k, r.v, r.causal, r.mask, r.scale, r.softcap, r.score, bias, r.layout, r.memory,
        r.device, r.dtype, out, r.options,
    )  # fmt: skip
    return None if results is None else dict(zip(r.reduction.returns, results, strict=True))


def run_directly(
    kind: str, q: Any, k: Any, v: Any, causal: Any, mask: Any, scale: Any, softcap: Any, score: Any, bias: Any,
    layout: Any, memory: Any, device: Any, dtype: Any, out: Any, options: Any,
) -> tuple[Any, ...] | None:  # fmt: skip
    """Return the results of the reduction ``kind``, or None if it is not a direct call."""
    try:
        if type(causal) is not bool or type(device) is not str:
            return None
        threads = None if options is DEFAULTS else _threads(options)
        budget_bytes = None if memory is None else parse_bytes(memory, "memory")
        call = _call(kind, q, k, v, causal, mask, scale, softcap, score, bias, layout, dtype, out)
        if type(call.q) is np.ndarray:
            results = run_on_cpu(call, device, budget_bytes, threads)
        else:
            results = run_on_gpu(call, device, budget_bytes)
            # Other libraries may reuse the memory of their arrays on other streams.
            if not type(call.q) is type(q) is type(k) is type(k if v is None else v):
                synchronize(call.q)
    except (DeclinedError, ArgumentError, KernelError, MemoryError):  # the general path explains it, or has a remedy
        return None
    if layout is None and call.q.shape[1] >= MANY_HEADS:
        warn_of_many_heads(*call.q.shape[1:3])
    return results if type(call.model) is type(call.q) else (plain_like(results[0], call.model),)


def _threads(options: Any) -> int | None:
    """Return the number of threads, if the ``options`` ask for nothing that needs the engine."""
    if type(options) is not Options:
        raise DeclinedError
    for name, value in vars(options).items():
        if name not in _DIRECT_OPTIONS and value is not getattr(DEFAULTS, name):
            raise DeclinedError
    if (threads := options.threads) is not None and not (type(threads) is int and 1 <= threads <= MAX_THREADS):
        raise DeclinedError
    return threads


def _call(
    kind: str, model: Any, k: Any, v: Any, causal: bool, mask: Any, scale: Any, softcap: Any, score: Any, bias: Any,
    layout: Any, dtype: Any, out: Any,
) -> Call:  # fmt: skip
    queries = plain_array(model)
    q, k = logical(queries, layout), logical(plain_array(k), layout)
    v = k[..., :0] if kind == LOG_SUM_EXP else logical(plain_array(v), layout)
    (batch, heads, rows, dim), (_, key_heads, keys, value_dim), common = q.shape, v.shape, q.dtype
    if not (
        type(q) is type(k) is type(v) and k.shape == (batch, key_heads, keys, dim) and len(v) == batch
        and q.size and k.size and (value_dim or kind == LOG_SUM_EXP) and not heads % key_heads
        and dim <= MAX_DIRECT_DIM and value_dim <= MAX_DIRECT_DIM and (out is None or type(out) is type(q))
    ):  # fmt: skip
        raise DeclinedError
    if not (common == k.dtype == v.dtype and common in FLOAT_NAMES):
        if not FLOAT_NAMES.keys() >= (dtypes := {common, k.dtype, v.dtype}):
            raise DeclinedError
        common = common_dtype(dtypes)

    is_plain = score is softcap is None and (scale is None or type(scale) is float)
    attention = plain_attention(dim, causal, scale if is_plain else None)
    mask, booleans = (attention.mask, None) if mask is None else mask_of(mask, causal, q, k, kind == ATTENTION)
    by_distance, bias = (None, None) if bias is None else bias_of(bias, q, k)
    if not (is_plain and mask is attention.mask and by_distance is None):
        score = attention.score if is_plain else score_of(score, scale, softcap, q, k, common)
        attention = Attention(mask, score, by_distance)

    if kind != ATTENTION or out is not None:
        model = q
    if kind == ATTENTION:
        shape = (*(queries.shape[:-1] or (rows,)), value_dim)
        dtype = resolve_dtype(dtype, common if out is None else out.dtype)
        if dtype not in FLOAT_NAMES or (type(model) is not type(q) and dtype != q.dtype):  # its library may lack it
            raise DeclinedError
    else:
        shape = (batch, heads, rows, value_dim)[min(4 - queries.ndim, 2) : 3 if kind == LOG_SUM_EXP else 4]
        dtype, layout = FLOAT64 if common == FLOAT64 else FLOAT32, None
    call = Call(kind, q, k, v, bias, booleans, attention, common, shape, dtype, layout, out, model)
    if out is not None:
        call.check_out()
    return call
