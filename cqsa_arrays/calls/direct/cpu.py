"""Run a direct call on the CPU."""

from __future__ import annotations

import sys
from contextvars import Context
from functools import lru_cache
from time import monotonic_ns
from typing import Any

import numpy as np

from ...engine.allocation import HEAP_BYTES
from ...kernels.cpu.addresses import strided
from ...planner.whole import MAX_COPIED_ELEMENTS, MAX_THREAD_BYTES, overhead_bytes
from ...storage.dtypes import SLICE_BYTES, copy_elements
from ...storage.halves import load_conversions
from ...storage.libraries.plain import empty_for
from ...system.devices import gpu_pays
from ...system.forks import preload
from ...system.gpu_health import has_cupy
from ...system.limits import machine_bytes, own_limits, processors, room_bytes
from ...system.workers import stack_bytes
from ..arguments import DEFAULT_SHARE
from .call import (
    ATTENTION,
    FLOAT32,
    FLOAT64,
    FLOAT_NAMES,
    STATISTICS,
    Call,
    DeclinedError,
    logical,
    with_axes,
)

# Small calls share a reading of the process's limits for this long: the system calls take a fifth of their overhead.
LIMITS_PERIOD_NS = 10_000_000
_BOOL = np.dtype(bool)


def run_on_cpu(call: Call, device: str, budget_bytes: int | None, threads: int | None) -> tuple[np.ndarray, ...]:
    """Return the results. Raises DeclinedError before anything is written."""
    if device != "cpu" and not (device == "auto" and (_is_small(call) or _lacks_cupy(sys.modules.get("cupy")))):
        raise DeclinedError
    real = FLOAT64 if call.dtype == FLOAT64 else FLOAT32
    q, k, v, bias, booleans, out = call.q, call.k, call.v, call.bias, call.booleans, call.out
    copied = _copied_elements(q, real) + _copied_elements(k, real) + _copied_elements(v, real)
    if bias is not None:
        copied += _copied_pairs(bias, real, k)
    if booleans is not None:
        copied += _copied_pairs(booleans, _BOOL, k)
    in_place = call.result_dtype == real and (out is None or not _copied_elements(out, real))
    if copied > MAX_COPIED_ELEMENTS or not (out is None or out.flags.writeable):
        raise DeclinedError
    # The exact bound takes a tenth of a small call, which is usually far below its budget.
    _, _, keys, value_dim = v.shape
    array_bytes = 8 * (q.size // q.shape[3] * (value_dim + 2) + copied + keys)
    if array_bytes > MAX_THREAD_BYTES:
        _limits.cache_clear()
    default_threads, default_bytes, has_ulimit = _limits(monotonic_ns() // LIMITS_PERIOD_NS)
    threads = threads or default_threads
    if has_ulimit or (threads + 4) * (MAX_THREAD_BYTES + array_bytes) > (budget_bytes or default_bytes):
        _check_budget(call, real, copied, in_place, budget_bytes, threads)
    attend = preload("cqsa_arrays.kernels.cpu.in_memory").attend
    if copied:
        load_conversions()
        q, k, v, bias = _converted((q, k, v, bias), real)
    if out is None:
        out = empty_for(call.model, call.shape, call.result_dtype)
    if call.kind == STATISTICS:
        out.fill(0)
        m, normalizer = np.full(out.shape[:-1], -np.inf, real), np.zeros(out.shape[:-1], real)
        attend(
            q, k, v, call.attention, with_axes(out, 4), with_axes(m, 3), normalizer=with_axes(normalizer, 3),
            threads=threads, bias=bias, booleans=booleans,
        )  # fmt: skip
        return out, m, normalizer
    result = out if in_place else np.empty(out.shape, real)
    acc, lse = (logical(result, call.layout), None) if call.kind == ATTENTION else (None, with_axes(result, 3))
    attend(q, k, v, call.attention, acc, lse, threads=threads, bias=bias, booleans=booleans)
    if not in_place:
        Context().run(copy_elements, out, result)  # as in the engine, without the caller's np.errstate
    return (out,)


def _is_small(call: Call) -> bool:
    """Whether a GPU would not pay even if every pair were visible; see ``placement``."""
    q, k, v = call.q, call.k, call.v
    _, _, keys, dim = k.shape
    pair_flops = 2 * (dim + v.shape[3]) + call.attention.score.extra_flops(dim)
    return not gpu_pays(q.size // dim * keys * pair_flops, (q.size + k.size + v.size) * call.dtype.itemsize)


@lru_cache(maxsize=1)
def _lacks_cupy(cupy: object) -> bool:
    """The search for CuPy takes longer than a small call; importing it starts another."""
    return not has_cupy()


@lru_cache(maxsize=1)
def _limits(period: int) -> tuple[int, float, bool]:
    """Return the default threads and budget, and whether ``ulimit`` restricts memory, as first read in ``period``."""
    return processors(), machine_bytes() * DEFAULT_SHARE, bool(own_limits())


def _copied_pairs(pairs: np.ndarray, dtype: np.dtype, k: np.ndarray) -> int:
    """``_copied_elements`` of a bias or mask. Plans count a single column once for each key."""
    return _copied_elements(pairs, dtype) if pairs.shape[3] > 1 else pairs.size * k.shape[2]


def _copied_elements(array: np.ndarray, dtype: np.dtype) -> int:
    """Return 0 if the kernel can use ``array`` as it is, or else its size."""
    is_contiguous = array.strides[-1] == array.itemsize or array.shape[-1] == 1
    return 0 if is_contiguous and array.dtype == dtype and array.flags.aligned else array.size


def _converted(arrays: tuple[Any, ...], real: np.dtype) -> list[Any]:
    """Return ``arrays`` as the kernel reads them. Copies share one block, which the C heap reuses for the next call."""
    keys = [x is not None and _copied_elements(x, real) and (strided(x), x.shape, x.dtype) for x in arrays]
    copies = {key: array for key, array in zip(keys, arrays, strict=True) if key}  # equal inputs share a copy
    block = np.empty(sum(array.size for array in copies.values()), real)
    try:
        with np.errstate(over="raise", under="ignore"):
            for key, array in copies.items():
                copies[key], block = block[: array.size].reshape(array.shape), block[array.size :]
                copy_elements(copies[key], array)
    except FloatingPointError:  # a bias beyond float32
        raise DeclinedError from None
    return [copies[key] if key else array for key, array in zip(keys, arrays, strict=True)]


def _check_budget(call: Call, real: np.dtype, copied: int, in_place: bool, budget: int | None, threads: int) -> None:
    """Decline unless the whole plan is certain to fit."""
    shape, value_dim = call.q.shape, call.v.shape[3]
    elements = shape[0] * shape[1] * shape[2] * (value_dim if call.kind == ATTENTION else value_dim + 2)
    needed = overhead_bytes(FLOAT_NAMES[real], shape, value_dim, threads)
    if call.out is None:
        needed += elements * call.result_dtype.itemsize
    if not in_place:
        needed += elements * real.itemsize
    if copied:  # and the staging of a conversion: a slice, or a row of the bias
        needed += copied * real.itemsize + 2 * SLICE_BYTES + 16 * call.k.shape[2]
    if needed > (budget or machine_bytes() * DEFAULT_SHARE):
        raise DeclinedError
    room = room_bytes()
    if room is not None and needed + threads * stack_bytes() + HEAP_BYTES > room * DEFAULT_SHARE:
        raise DeclinedError
