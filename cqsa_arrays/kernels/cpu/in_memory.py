"""A whole problem in memory as one call of the CPU kernel, without a plan and without a state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from ...scoring.attention import Attention
from ...scoring.masking.condition import Condition
from ...scoring.ranges import Range
from .code import host_tile
from .descriptor import DTYPE_NAMES, Descriptor
from .driver import compute
from .rows import suits
from .segments import LEAST_KEYS
from .self_test import require_sound
from .tiles import GROUP_PANELS, room_panels

# An interrupt waits for the work items that have begun. One of this many multiply-adds takes about half a second.
MAX_ITEM_PRODUCTS = 1 << 34


def attend(
    q: np.ndarray,
    k: np.ndarray,
    v: np.ndarray | None,
    attention: Attention,
    out: np.ndarray | None,
    lse: np.ndarray | None = None,
    *,
    threads: int,
    bias: np.ndarray | None = None,
    booleans: np.ndarray | None = None,
    normalizer: np.ndarray | None = None,
    done: Callable[[Range], None] | None = None,
    needs_panels: bool = False,
) -> None:
    """Write the output to ``out`` (B, H, Nq, Dv), and the log-sum-exp to any ``lse`` (B, H, Nq).

    ``q`` is (B, H, Nq, D), ``k`` (B or 1, Hk, Nk, D) and ``v`` (B or 1, Hk, Nk, Dv). Without values, ``v`` and ``out``
    are None. ``bias`` and ``booleans`` broadcast to (B, H, Nq, Nk); the booleans select within the layers of the mask,
    in the place of any condition. All numbers are float32, or all float64. The caller has checked shapes and dtypes.
    Strides are free, but ``q``, ``k``, ``v`` and ``out`` are copied if their last axis is not contiguous.

    With a ``normalizer``, (out, lse, normalizer) are instead acc, m and l of a state, which is updated. ``done`` is as
    for ``CpuKernel``. A thread takes up to ``tiles.largest_scratch_bytes``, and ``panels.LAYER_BYTES`` a layer.
    ``needs_panels`` rules out the row kernel. Raises KernelError if the kernel does not compile or fails its self-test.
    """
    if v is None or out is None:
        v, out = k[..., :0], q[..., :0]
    (batches, heads, rows, head_dim), (_, _, keys, value_dim), mask, acc = q.shape, v.shape, attention.mask, out
    if booleans is None and type(mask) is Condition:
        raise ValueError("a condition needs its booleans")
    if not batches * heads * rows:
        return
    if (mask.by_batch or mask.by_head) and (keys >= LEAST_KEYS or type(mask) is Condition):
        arrays = {"q": q, "k": k, "v": v, "out": out, "lse": lse, "normalizer": normalizer}
        for name, pairs in (("bias", bias), ("booleans", booleans)):
            arrays[name] = None if pairs is None else pairs[(None,) * (4 - pairs.ndim)]
        _attend_each_mask(arrays, attention, threads=threads, done=done, needs_panels=needs_panels)
        return
    if not q.strides[3] == k.strides[3] == v.strides[3] == out.strides[3] == q.itemsize:
        q, k, v, acc = (x if x.shape[3] < 2 or x.strides[3] == x.itemsize else x.copy() for x in (q, k, v, out))
    dtype, max_panels = DTYPE_NAMES[q.dtype], 0
    biased = bias is not None or booleans is not None or attention.bias is not None
    by_rows = not needs_panels and suits(dtype, rows, head_dim, value_dim, keys, biased) and attention.score.is_product
    require_sound(dtype, by_rows, attention, head_dim, bias is not None, booleans is not None)
    if rows * keys * (head_dim + value_dim) > GROUP_PANELS * MAX_ITEM_PRODUCTS:
        tile, row_keys = host_tile(dtype), 1 + mask.work(Range(0, rows), Range(0, keys)) // rows
        max_panels = 1 + MAX_ITEM_PRODUCTS // (tile.rows * row_keys * (head_dim + value_dim))
        max_panels = min(max_panels, room_panels(tile, rows, head_dim, value_dim))
    inputs = Descriptor(q, 0, ((0, k, v),), attention, bias, booleans, 0, by_rows)
    compute(inputs, (acc, lse, normalizer), threads, (rows, keys), done, max_panels)
    if acc is not out:
        out[...] = acc


def _attend_each_mask(arrays: dict[str, Any], attention: Attention, **keywords: Any) -> None:
    """Make a call for each group of heads of a plan: segments of keys, and so the bits, depend on a call's heads."""
    (batches, heads), mask = arrays["q"].shape[:2], attention.mask

    def part(array: np.ndarray, b: int, h: int) -> Any:
        b, h = b * array.shape[0] // batches, h * array.shape[1] // heads
        return array[slice(b, b + 1), slice(h, h + 1 if mask.by_head else None)]

    for b, h in np.ndindex(batches, heads if mask.by_head else 1):
        own = attention.of(b, Range(h, h + 1 if mask.by_head else heads))
        parts = {name: part(array, b, h) for name, array in arrays.items() if array is not None}
        attend(**parts, attention=own, **keywords)
