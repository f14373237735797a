"""Makes patches on the GPU: readers upload boxes of cells with their margins, and CuPy's strided copy repeats them."""

from __future__ import annotations

import math
from functools import partial

import cupy
import numpy as np
from cupy.cuda import Event, runtime
from numpy.lib.stride_tricks import sliding_window_view

from ...planner.patch_boxes import box_cells
from ...scoring.ranges import Range
from ...storage import TokenSource
from ...storage.base.tiles import Box
from ...storage.grids.boxes import boxes_of
from ...storage.grids.source import PatchSource, copyable_patches
from ...system.gpu_scope import select_gpu
from .patch_self_test import CopyNotStartedError, copy_passes
from .upload import Slot, UploadPipeline


class DevicePatches:
    """Fills slots with the rows of ``patches`` as ``dtype``, from boxes of at most ``max_cells``.

    The host rounds and fills the cells. The GPU only copies their bits, so its rows are those that the host would make.
    """

    def __init__(self, patches: PatchSource, dtype: np.dtype, max_cells: int, upload: UploadPipeline) -> None:
        self._patches = patches
        self._geometry = patches.geometry
        self._dtype = dtype
        self._max_cells = max_cells
        self._upload = upload

    def can_fill(self, slot: Slot, used: tuple[Event, ...], block: Range) -> bool:
        """Whether CuPy's copy works for all boxes of ``block``. A trial overwrites ``slot`` after the events ``used``.

        CuPy compiles a kernel for each size of elements and each number of axes that it cannot join. A box with at
        most two cells along each axis needs the same kernel as a longer one, and fits wherever that one fits.
        """
        geometry = self._geometry
        boxes = boxes_of(block, geometry.grid, self._max_cells)
        small_shapes = {tuple(min(len(axis), 2) for axis in box) for _, box in boxes}
        for box_shape in sorted(small_shapes):
            kind = self._dtype.itemsize, box_shape, geometry.padded_shape(box_shape)
            if not copy_passes(self._upload.device.id, kind, partial(self._trial, slot, used, box_shape)):
                return False
        return True

    def _trial(self, slot: Slot, used: tuple[Event, ...], box_shape: tuple[int, ...]) -> bool:
        """Make the patches of a box of random bits in ``slot``. Return whether they are those that NumPy makes."""
        padded_shape = self._geometry.padded_shape(box_shape)
        random_bytes = np.random.default_rng(box_shape).bytes(math.prod(padded_shape) * self._dtype.itemsize)
        padded = np.frombuffer(random_bytes, f"u{self._dtype.itemsize}").reshape(padded_shape)
        windows = sliding_window_view(padded, (*self._geometry.sizes, padded_shape[-1]))
        made = np.empty(windows.nbytes, np.uint8)

        stream = self._upload.copy_stream
        rows_start = slot.memory.data
        try:
            self._send(padded, box_shape, rows_start, used, Event(disable_timing=True))
        except Exception as error:  # CuPy passes on whatever its compiler and its cache raise
            raise CopyNotStartedError from error
        else:
            runtime.memcpyAsync(made.ctypes.data, rows_start.ptr, made.nbytes, runtime.memcpyDeviceToHost, stream.ptr)
        finally:
            stream.synchronize()  # before the host's arrays are freed; a GPU that has crashed raises its own error
        return made.tobytes() == windows.tobytes()

    def fill(self, slot: Slot, used: tuple[Event, ...], block: Range) -> None:
        """Start to write the patches of the cells ``block`` to ``slot``, after the events ``used``."""
        boxes = boxes_of(block, self._geometry.grid, self._max_cells)
        self._upload.read(slot, boxes, partial(self._read, slot, used, block))

    def _read(self, slot: Slot, used: tuple[Event, ...], block: Range, part: tuple[Range, Box]) -> None:
        """Read a box of a block into a staging buffer, and queue the copies that make its rows. Runs in any thread."""
        cells, box = part
        box_shape = tuple(map(len, box))
        row_bytes = self._geometry.row_length * self._dtype.itemsize
        rows_start = slot.memory.data + (cells.start - block.start) * row_bytes
        upload = self._upload
        select_gpu(upload.device)
        with upload.staging.lent() as buffer:
            buffer.wait()
            padded: np.ndarray = np.ndarray(self._geometry.padded_shape(box_shape), self._dtype, buffer.memory)
            self._patches.read_box(box, padded)
            self._send(padded, box_shape, rows_start, used, buffer.done[0])

    def _send(
        self,
        padded: np.ndarray,
        box_shape: tuple[int, ...],
        rows_start: cupy.cuda.MemoryPointer,
        used: tuple[Event, ...],
        sent: Event,
    ) -> None:
        """Queue the upload of a ``padded`` box, the event ``sent``, and after ``used`` the copy of its patches."""
        upload = self._upload
        stream = upload.copy_stream
        box_start = upload.box.data
        # A step to the next cell of the box and a step within a patch both lead to the next cell of ``padded``.
        *cell_strides, channel_stride = padded.strides
        strides = *cell_strides, *cell_strides, channel_stride
        shape = *box_shape, *self._geometry.sizes, padded.shape[-1]
        bits = np.dtype(f"u{padded.itemsize}")
        patches = cupy.ndarray(shape, bits, box_start, strides)
        rows = cupy.ndarray(shape, bits, rows_start)
        with upload.box_lock, stream:
            runtime.memcpyAsync(
                box_start.ptr, padded.ctypes.data, padded.nbytes, runtime.memcpyHostToDevice, stream.ptr
            )
            sent.record(stream)
            for event in used:  # threads read the boxes in any order, so each box has to wait
                stream.wait_event(event)
            rows[...] = patches


def device_patches(source: TokenSource, block_cells: int, upload: UploadPipeline) -> DevicePatches | None:
    """Return the maker of the patches of ``source``, for blocks of ``block_cells``; None if the host has to read it."""
    patches = copyable_patches(source)
    if patches is None or upload.box is None:
        return None
    max_bytes = min(upload.box.nbytes, upload.staging.buffer_bytes)
    max_cells = box_cells(patches.geometry, source.dtype.itemsize, block_cells, max_bytes)
    return DevicePatches(patches, source.dtype, max_cells, upload) if max_cells else None
