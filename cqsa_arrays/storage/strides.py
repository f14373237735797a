"""Split an array with any strides into slices whose elements are close together."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from ..scoring.ranges import Range
from .dtypes import SLICE_BYTES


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
    # Grow a slice from one element, innermost axis first. ``steps`` is its shape; it spans ``span_bytes``.
    steps = [1] * len(shape)
    span_bytes = itemsize
    for axis in reversed(axes):
        stride = abs(strides[axis])
        gap_bytes = stride - span_bytes
        if gap_bytes <= max_gap_bytes:
            max_steps = 1 + (max_bytes - span_bytes) // max(1, stride)
            steps[axis] = max(1, min(shape[axis], max_steps))
            span_bytes += (steps[axis] - 1) * stride
    for parts in itertools.product(*(Range(0, shape[axis]).split(steps[axis]) for axis in axes)):
        yield tuple(parts[axes.index(axis)].slice for axis in range(len(shape)))
