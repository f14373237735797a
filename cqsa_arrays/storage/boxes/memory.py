"""Read boxes of arrays in memory, in memory maps and on a GPU."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from ...system.gpu_capture import refuse_in_capture
from ...system.gpu_scope import is_cupy, scope_of
from ..base.dtypes import dtype_name
from ..base.overlap import share_elements
from ..base.tiles import Box, key_of
from ..libraries.host import WINDOW_BYTES, MappedInput
from ..sources.box_source import BoxSource
from ..sources.source import COPIED


class HostBoxes(BoxSource):
    """A BoxSource over a NumPy ``array`` in memory, which may be ``copied_from`` arrays of the caller."""

    def __init__(self, array: np.ndarray, label: str, copied_from: Sequence[np.ndarray] = ()) -> None:
        self.array = array
        self._copied_from = copied_from
        self.shape = array.shape
        self.dtype = array.dtype
        self.description = f"{label}, in memory, {COPIED}"
        self.identity = {"shape": list(array.shape), "dtype": dtype_name(array.dtype)}
        self.content_key = array.ctypes.data, array.strides, array.shape, array.dtype
        self.held_bytes = array.nbytes if copied_from else 0

    def read(self, box: Box) -> np.ndarray:
        elements = self.array[key_of(box)]
        self.bytes_read += elements.nbytes
        return elements

    def overlaps(self, array: np.ndarray) -> bool:
        owned = self.array, *self._copied_from
        return isinstance(array, np.ndarray) and any(share_elements(own, array) for own in owned)


class MappedBoxes(MappedInput, BoxSource):
    """A BoxSource over ``array``, which is any view of the np.memmap ``owner``."""

    def __init__(self, array: np.ndarray, label: str, owner: np.memmap) -> None:
        super().__init__(array, label, owner)
        self.shape = array.shape

    def read(self, box: Box) -> np.ndarray:
        view = self.array[key_of(box)]
        elements = np.empty(view.shape, self.dtype)
        self._copy(view, elements)
        return elements

    def staging_bytes(self, elements: int) -> int:
        """Bytes of the map that are in memory while one slice is copied, which lies within two windows."""
        return 2 * WINDOW_BYTES

    def prefetch(self, box: Box) -> Iterator[None]:
        return self._prefetch(self.array[key_of(box)])


class DeviceBoxes(BoxSource):
    """A BoxSource that copies boxes of the CuPy ``array`` to the host."""

    def __init__(self, array: Any, label: str) -> None:
        self.array = array
        self.shape = array.shape
        self.dtype = array.dtype
        self.device_index = array.data.device_id
        self.description = f"{label}, on cuda:{self.device_index}"
        self.identity = {"shape": list(array.shape), "dtype": dtype_name(array.dtype)}

    def read(self, box: Box) -> np.ndarray:
        with scope_of(self.array):
            refuse_in_capture("reads elements of its inputs on the host")
            bits = self.array[key_of(box)].view(f"u{self.dtype.itemsize}")  # CuPy cannot copy every element type
            return bits.get(order="C").view(self.dtype)

    def overlaps(self, array: Any) -> bool:
        return is_cupy(array) and share_elements(self.array, array)
