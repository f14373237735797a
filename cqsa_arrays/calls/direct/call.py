"""The arguments of a direct call, as the kernels take them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from ...scoring.attention import Attention
from ...storage import LAYOUTS, overlaps_itself, share_elements
from ...storage.dtypes import SUPPORTED

# The kinds of the reductions.
ATTENTION, STATISTICS, LOG_SUM_EXP = KINDS = "attention", "attention.statistics", "attention.log_sum_exp"
FLOAT_NAMES = {dtype: name for name, dtype in SUPPORTED.items()}  # ``dtype.name`` takes microseconds
FLOAT32, FLOAT64 = SUPPORTED["float32"], SUPPORTED["float64"]
_NEW_AXES = {1: np.s_[None, None, :, None], 2: np.s_[None, None], 3: np.s_[None]}


class DeclinedError(Exception):
    """The call is left to the general path."""


@dataclass(slots=True)
class Call:
    """Arrays of NumPy, or of CuPy, with four axes. Without values, the vectors of ``v`` have no elements.

    ``dtype`` is the common type of q, k and v. ``shape`` and ``result_dtype`` are those of the first result, which is
    ``out`` or a new array for the library of ``model``.
    """

    kind: str
    q: Any
    k: Any
    v: Any
    bias: Any
    booleans: Any
    attention: Attention
    dtype: np.dtype
    shape: tuple[int, ...]
    result_dtype: np.dtype
    layout: str | None
    out: Any
    model: Any

    def check_out(self) -> None:
        """Decline an ``out`` that cannot take the result."""
        out, inputs = self.out, (self.q, self.k, self.v, self.bias, self.booleans)
        if out.shape != self.shape or out.dtype != self.result_dtype:
            raise DeclinedError
        if not out.flags.c_contiguous and overlaps_itself(out):
            raise DeclinedError
        for array in inputs:
            if array is not None and _may_overlap(array, out) and share_elements(array, out):
                raise DeclinedError


def _may_overlap(one: Any, other: Any) -> bool:
    if type(one) is np.ndarray:
        return np.may_share_memory(one, other)
    first, second = (one, other) if one.data.ptr <= other.data.ptr else (other, one)
    reach = first.itemsize + sum((n - 1) * abs(stride) for n, stride in zip(first.shape, first.strides, strict=True))
    return bool(min(second.strides) < 0 or first.data.ptr + reach > second.data.ptr)


def logical(array: Any, layout: str | None) -> Any:
    """Return ``array`` with the axes (batch, heads, tokens, dim)."""
    if (rank := 0 if array is None else array.ndim) != 4:
        if rank not in _NEW_AXES:
            raise DeclinedError
        array = array[_NEW_AXES[rank]]
    if layout is None:
        return array
    if type(layout) is not str or layout not in LAYOUTS or len(layout) != rank:
        raise DeclinedError
    return array.swapaxes(1, 2) if "nh" in layout else array


def with_axes(array: Any, rank: int) -> Any:
    """Return ``array`` with leading axes of length 1, up to ``rank`` axes."""
    return array[(None,) * (rank - array.ndim)]
