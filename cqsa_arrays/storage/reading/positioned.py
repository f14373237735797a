"""Read any indices of contiguous data by position, for slices on a disk that has no memory maps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing

import numpy as np

from ...scoring.ranges import Range
from ..base.placement import Indices
from ..base.tiles import shape_of
from ..sources.stored_array import StoredArray
from .contiguous_boxes import ContiguousBoxes

# The largest box that is read for only some of its elements.
MAX_SPARSE_BYTES = 64 << 10


def read_by_position(stored: StoredArray, wanted: Sequence[Indices]) -> np.ndarray:
    """Return a copy of the elements at the ``wanted`` indices of every axis, for an array that has an offset."""
    elements = np.empty([len(indices) for indices in wanted], stored.dtype)
    with closing(ContiguousBoxes(stored)) as boxes:
        _fill(elements, boxes, wanted, is_fortran=stored.fortran)
    return elements


def _fill(out: np.ndarray, boxes: ContiguousBoxes, wanted: Sequence[Indices], *, is_fortran: bool) -> None:
    """Read the box around the ``wanted`` indices. If that is large and has gaps, read each half of them instead."""
    box = tuple(Range(int(indices[0]), int(indices[-1]) + 1) for indices in wanted)
    if shape_of(box) == out.shape:
        boxes.read_into(box, out)
        return
    if math.prod(shape_of(box)) * out.itemsize <= MAX_SPARSE_BYTES:
        out[...] = picked(boxes.read(box), wanted)
        return
    long_axes = [axis for axis, length in enumerate(out.shape) if length > 1]
    slowest = long_axes[-1] if is_fortran else long_axes[0]
    middle = out.shape[slowest] // 2
    for half in (slice(None, middle), slice(middle, None)):
        key = [slice(None)] * out.ndim
        key[slowest] = half
        wanted_half = [indices[part] for indices, part in zip(wanted, key, strict=True)]
        _fill(out[tuple(key)], boxes, wanted_half, is_fortran=is_fortran)


def picked(box: np.ndarray, wanted: Sequence[Indices]) -> np.ndarray:
    """Return a copy of the ``wanted`` elements, given the smallest ``box`` around them."""
    return box[np.ix_(*(np.subtract(indices, indices[0]) for indices in wanted))]
