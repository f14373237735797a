"""Split an array with any strides into slices whose elements are close together, and copy such slices."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence

import numpy as np

from ...system.arithmetic import ceil_div
from .dtypes import SLICE_BYTES, copy_elements
from .tiles import Shape, key_of, split, whole

# Reading this many unwanted bytes takes about as long as another call.
MAX_GAP_BYTES = 32 << 10
# A block of this size is transposed within the processor's cache.
TRANSPOSED_BYTES = 64 << 10
# The first and last axis of such a block are about this many times as long as the others.
END_AXIS_RATIO = 16


def compact_slices(
    shape: Sequence[int],
    strides: Sequence[int],
    itemsize: int,
    max_gap_bytes: int = SLICE_BYTES,
    max_bytes: int = SLICE_BYTES,
) -> Iterator[tuple[slice, ...]]:
    """Yield slices that span at most ``max_bytes``, without gaps over ``max_gap_bytes``, in the order of storage.

    >>> list(compact_slices((100, 2), (4, 4_000_000), 4))
    [(slice(0, 100, None), slice(0, 1, None)), (slice(0, 100, None), slice(1, 2, None))]
    """
    axes = sorted(range(len(shape)), key=lambda axis: -abs(strides[axis]))  # outermost first
    # Grow a slice from one element, innermost axis first. It spans ``span_bytes``.
    slices_by_axis = []
    span_bytes = itemsize
    for axis in reversed(axes):
        stride = abs(strides[axis])
        length = shape[axis]
        step = 1
        gap_bytes = stride - span_bytes  # unused bytes between two neighbours on this axis
        if gap_bytes <= max_gap_bytes:  # else a slice has a single index of this axis
            step = max(1, min(length, 1 + (max_bytes - span_bytes) // max(1, stride)))
            span_bytes += (step - 1) * stride
        slices_by_axis.append([slice(start, min(start + step, length)) for start in range(0, length, step)])
    places = [axes.index(axis) for axis in range(len(shape))]
    for slices in itertools.product(*reversed(slices_by_axis)):
        # ``slices`` is in the order of storage; put it back into the order of ``shape``.
        yield tuple(map(slices.__getitem__, places))


def in_c_order(array: np.ndarray) -> np.ndarray:
    """Like ``np.ascontiguousarray``, but several times as fast for a large array in Fortran order.

    NumPy would load another line of the cache for each element.
    """
    if not _needs_transposing(array):
        return np.ascontiguousarray(array)
    block = _cached_block_shape(array.shape, array.itemsize)
    out = np.empty(array.shape, array.dtype)
    for where in map(key_of, split(whole(array.shape), block)):
        out[where] = array[where].copy(order="K")  # compact, so that its rows do not evict each other
    return out


def _needs_transposing(array: np.ndarray) -> bool:
    """Whether neighbours along the last axis lie farther apart in memory than those along the first."""
    if array.ndim < 2 or array.flags.c_contiguous:
        return False
    return abs(array.strides[-1]) > abs(array.strides[0])


def _cached_block_shape(shape: Sequence[int], itemsize: int) -> Shape:
    """Halve the axes of ``shape`` until a block fits the cache.

    The first axis is contiguous in the source and the last in the target, so the axes between them are halved first.
    """
    weights = [1, *[END_AXIS_RATIO] * (len(shape) - 2), 1]
    block = list(shape)
    while math.prod(block) * itemsize > TRANSPOSED_BYTES:
        weighted_lengths = [(length - 1) * weight for length, weight in zip(block, weights, strict=True)]
        longest = weighted_lengths.index(max(weighted_lengths))
        block[longest] = ceil_div(block[longest], 2)
    return tuple(block)


def copy_rows(out: np.ndarray, block: np.ndarray) -> None:
    """Like ``copy_elements``, but faster for the rows of a few elements that h5py's default chunks have."""
    if out.dtype == block.dtype and out.strides[-1] == block.strides[-1] == out.itemsize:
        row = np.dtype((np.void, out.shape[-1] * out.itemsize))
        out.view(row)[...] = block.view(row)
    else:
        copy_elements(out, block)
