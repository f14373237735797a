"""The tasks of linear attention on a GPU, and their check at first use."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import cupy
import numpy as np

from ...engine.cuda.kernel import CupyKernel
from ...engine.cuda.self_test import require_cupy_passed, upload
from ...planner import Problem
from ...planner.reduction import Part, Slots
from ...scoring.state_layout import State
from ..blocks import Tasks
from ..exact import unit_roundoff
from .products import Products, scratch_elements

# The check has several blocks of tokens. Its error may be so many roundings; TF32 would err by thousands.
PROBE_TOKENS, PROBE_DIM, PROBE_ROUNDINGS = 256, 32, 64


class DeviceTasks(CupyKernel):
    """Computes one task after the other."""

    def __init__(self, problem: Problem, tasks: Tasks, slots_of: Slots) -> None:
        super().__init__(problem)
        self._tasks, self._scratch, self._temporaries = tasks, slots_of("scratch")[0], slots_of("temporaries")[0]

    def launch(self, part: Part, state: State) -> None:
        with _allocating_in(self._temporaries):
            for task in self._tasks(part, state):
                task(self._scratch)


@contextmanager
def _allocating_in(buffer: cupy.ndarray) -> Iterator[None]:
    """Let CuPy take the temporary arrays of the current stream from ``buffer``."""
    # Without an owner: CuPy's pools keep free blocks in cycles that are never collected, and would keep ``buffer``.
    memory = cupy.cuda.UnownedMemory(buffer.data.ptr, buffer.nbytes, None, buffer.device.id)
    pool = cupy.cuda.MemoryPool(lambda size: cupy.cuda.MemoryPointer(memory, 0))
    pool.set_limit(size=buffer.nbytes)
    pool.malloc(buffer.nbytes)  # is free again at once, and then split
    try:
        with cupy.cuda.using_allocator(pool.malloc):
            yield
    finally:
        pool.free_all_blocks()


def require_sound(feature_map: str, dtype: str) -> None:
    """Raise DeviceError unless the current GPU computes linear attention as NumPy does."""
    require_cupy_passed("linear attention", (feature_map, dtype), lambda: _mismatch(feature_map, dtype))


def _mismatch(feature_map: str, dtype: str) -> str:
    """Compute a causal and a full sequence, and say how they differ from those of NumPy in float64."""

    def attend(xp: Any, qkv: Any, out: Any, scratch: Any) -> None:
        q, k, v, products = *([one] for one in qkv), Products(xp, scratch, feature_map, True, np.array([0.99]))
        replace(products).attend_to_sums(q, replace(products).sums(k, v, (), PROBE_TOKENS), [out[0]])
        products.attend_causally(q, products.prepare(k, v, [None], PROBE_TOKENS), [out[1]], [0])

    qkv = np.random.default_rng(0).random((3, 1, 1, PROBE_TOKENS, PROBE_DIM)).astype(dtype)
    qkv[2] -= 0.5  # a mean of positive values would hide wrong weights
    expected = np.full(qkv[:2].shape, np.nan)
    sizes = scratch_elements(PROBE_TOKENS, PROBE_DIM, PROBE_DIM + 1, gpu=True)
    given, out, scratch, temporaries = upload(qkv, expected.astype(dtype), *(np.empty(size, dtype) for size in sizes))
    with _allocating_in(temporaries):
        attend(cupy, given, out, scratch)
    attend(np, qkv.astype(np.float64), expected, np.empty(sizes[0]))
    error = np.linalg.norm(out.get() - expected) / np.linalg.norm(expected)
    return "" if error <= PROBE_ROUNDINGS * unit_roundoff(dtype) else f"its relative error is {error:.2g}"
