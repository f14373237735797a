"""Token sources for arrays on a GPU: used in place there, and copied to other GPUs."""

from __future__ import annotations

from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.gpu_capture import refuse_in_capture
from ...system.gpu_scope import is_cupy, scope_of, synchronize
from ..base.chunk_grid import ChunkGrid
from ..base.dtypes import copy_elements
from ..base.layout import Layout
from ..base.overlap import share_elements
from .source import MemorySource


class DeviceSource(MemorySource):
    """A TokenSource over the CuPy ``array`` in ``layout``. Only GPUs can use it."""

    in_place = True
    column_unit = 1
    device_index: int

    def __init__(self, array: Any, layout: Layout, label: str) -> None:
        view = with_usual_strides(layout.logical(array))
        self.array = view
        self.layout = layout
        self.shape = view.shape
        self.dtype = view.dtype
        self.device_index = array.data.device_id
        if self.shape[3] > 1 and view.strides[3] != view.itemsize:
            found = "a GPU array whose vectors are not contiguous"
            remedy = f"Pass cupy.ascontiguousarray({label}), made on its GPU, or {label}.contiguous() for a tensor."
            sentence = "it is a GPU array whose last axis is not contiguous"
            raise ArgumentError(label, found, "contiguous vectors", remedy, sentence=sentence)
        self.description = f"{label}, on cuda:{self.device_index}"

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """One box on the host if the elements are converted. Otherwise nothing is read."""
        return 0 if compute_dtype == self.dtype else self._grid.box_bytes

    @property
    def _grid(self) -> ChunkGrid:
        return ChunkGrid(self.shape, None, self.dtype.itemsize, token_major=self.token_major)

    def synchronize(self) -> None:
        """Wait for the caller's stream, which computes the array, so that other threads can ``read`` it."""
        synchronize(self.array)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        with scope_of(self.array):
            refuse_in_capture("reads elements of its inputs on the host")
            for box, target in self._grid.targets(batch, heads, tokens, out):
                bits = self.view(*box).view(f"u{self.dtype.itemsize}")  # CuPy cannot copy every element type
                copy_elements(target, bits.get(order="C").view(self.dtype))

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        with scope_of(self.array):
            refuse_in_capture("reads elements of its inputs on the host")
            bits = self.view(batch, heads, tokens).view(f"u{self.dtype.itemsize}")
            return bits[..., columns.slice].get(order="C").view(self.dtype)

    @property
    def in_order(self) -> bool:
        """Whether tokens follow each other in memory and do not overlap, so that other GPUs can copy them."""
        return self.array.shape[2] == 1 or self.array.strides[2] >= self.array.shape[3] * self.array.itemsize

    def overlaps(self, array: Any) -> bool:
        return is_cupy(array) and share_elements(self.array, array)


def with_usual_strides(array: Any) -> Any:
    """Return ``array`` with the strides of C order on its axes of length 1.

    Libraries give these any stride; PyTorch's DLPack gives one element. The fast kernels need multiples of 16 bytes.
    """
    strides = list(array.strides)
    if (strides[0] | strides[1] | strides[2]) % 16 == 0:  # all three are multiples of 16
        return array
    for axis in (2, 1, 0):
        if array.shape[axis] == 1 and strides[axis] % 16:
            strides[axis] = array.shape[axis + 1] * strides[axis + 1]
    if tuple(strides) == array.strides or any(stride % 16 for stride in strides[:3]):
        return array
    import cupy

    return cupy.lib.stride_tricks.as_strided(array, strides=tuple(strides))
