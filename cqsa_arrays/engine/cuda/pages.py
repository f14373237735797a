"""Resident blocks of one input on a GPU: copied into a fixed number of slots, or used in place."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any

import cupy
import numpy as np
from cupy.cuda import runtime

from ...planner import Buffer, Group
from ...scoring.ranges import Range
from ...storage import DeviceSource, HostSource, TokenSource, unconverted
from ...storage.grids.boxes import whole_boxes
from ...storage.grids.source import patches_in
from ...storage.sources.converted import RepeatedHeads
from ...system.gpu_scope import select_gpu
from ..pages import BlockRanges, Blocks
from .arena import Arena
from .patches import device_patches
from .strided import contiguous_places, copy_strided, in_stored_order
from .transfer import BlockCopy, block_copies
from .upload import Slot, UploadPipeline

# A limit on the size of a part that no part reaches.
_UNLIMITED = 1 << 62
# A shorter copy takes less time than the calls that start it.
MIN_COPY_BYTES = 256 << 10


class Access(Enum):
    """How the blocks of a source get to the device."""

    IN_PLACE = "they are on the device already"
    PINNED = "the device copies them from page-locked memory itself"
    PEER = "the device copies them from another GPU, or repeats heads of its own array"
    COPIED = "copy threads pass them through staging buffers in compiled code"
    READ = "Python reads them into staging buffers"


@dataclass(frozen=True, slots=True)
class Part:
    """A part of a block that is contiguous in its slot: its ranges in the source, and its offset in the slot."""

    batch: Range
    heads: Range
    tokens: Range
    offset_bytes: int


class DevicePages(Blocks):
    """The blocks of ``source`` on the device: at most one in each slot of ``buffer``.

    ``load`` returns a block whose copy may still be in progress; ``make_stream_wait`` makes a stream wait for it.
    A slot is overwritten only after the kernels launched before ``release`` have read it.
    """

    def __init__(
        self,
        source: TokenSource,
        access: Access,
        upload: UploadPipeline,
        arena: Arena,
        buffer: Buffer,
        along: str | None,
    ) -> None:
        super().__init__(source, along)
        self._access = access
        self._upload = upload
        self._in_place = access is Access.IN_PLACE
        self._resident: OrderedDict[BlockRanges, Slot] = OrderedDict()
        self._loaded: list[Slot] = []  # since the last release
        # Every block has the strides of the longest, because one launch takes several blocks.
        _, self._heads, self._tokens, _ = buffer.shape
        self._vector_bytes = source.shape[3] * source.dtype.itemsize
        self._free = [Slot(block, cupy.cuda.Event(disable_timing=True)) for block in arena.take(buffer)]
        self._device_patches = device_patches(source, self._tokens, upload)

    def load(self, tokens: Range, needed: Range | None = None) -> Any:
        place = self._place(self._current, tokens)
        if self._in_place and isinstance(self._source, DeviceSource):
            return self._source.view(*place)
        if self._in_place:  # its vectors have no elements
            return cupy.empty((*map(len, place), 0), self._source.dtype)
        copied = self._copied_place(place)
        slot = self._make_resident(copied)
        self._loaded.append(slot)
        _, _, wanted_tokens = place
        _, _, copied_tokens = copied
        return self._in_slot(slot, copied)[:, :, wanted_tokens.within(copied_tokens)]

    def _copied_place(self, place: BlockRanges) -> BlockRanges:
        """Return what is copied for a block: more tokens, if gaps in the slot would cut it into many short copies."""
        batch, heads, tokens = place
        runs = len(batch) if self._source.token_major else len(batch) * len(heads)
        run_bytes = len(batch) * len(heads) * len(tokens) * self._vector_bytes // runs
        if runs == 1 or run_bytes >= MIN_COPY_BYTES:
            return place
        start = min(tokens.start, self._source.shape[2] - self._tokens)
        return batch, heads, Range(start, start + self._tokens)

    def _in_slot(self, slot: Slot, place: BlockRanges) -> Any:
        """Return the block of ``place`` in the memory of ``slot``."""
        batch, heads, tokens = place
        return self._block(slot.memory, len(batch), len(heads), self._tokens)[:, :, : len(tokens)]

    def preload(self, group: Group, tokens: Range) -> None:
        """Start to copy a block that is needed next, unless it could only replace a block that is still to be read."""
        if self._in_place:
            return
        place = self._copied_place(self._place(group, tokens))
        oldest = next(iter(self._resident.values()), None)
        if self._free or place in self._resident or oldest not in self._loaded:
            self._make_resident(place)

    def _make_resident(self, place: BlockRanges) -> Slot:
        slot = self._resident.pop(place, None)
        if slot is None:
            if self._free:
                slot = self._free.pop()
            else:
                _, slot = self._resident.popitem(last=False)
            assert slot not in self._loaded, "a launch needs more blocks than there are slots"
            self._fill(slot, place)
        self._resident[place] = slot
        return slot

    def make_stream_wait(self, stream: cupy.cuda.Stream) -> None:
        """Make later work on ``stream`` wait for the blocks loaded since the last ``release``.

        Returns once their copies are on the copy stream; raises the error of any read that failed.
        """
        for slot in self._loaded:
            slot.make_stream_wait(stream)

    def release(self, stream: cupy.cuda.Stream, used: cupy.cuda.Event) -> None:
        """Allow those blocks to be replaced after ``used``, an event after the kernels on ``stream`` that read them."""
        for slot in self._loaded:
            slot.used[stream.ptr] = used
        self._loaded.clear()

    def holds(self, group: Group, tokens: Range) -> bool:
        if self._in_place or isinstance(self._source, HostSource):
            return True
        return self._copied_place(self._place(group, tokens)) in self._resident

    def _fill(self, slot: Slot, place: BlockRanges) -> None:
        """Start to copy a block to ``slot``."""
        slot.wait_enqueued()
        used = tuple(slot.used.values())
        slot.used = {}
        slot.waiting_streams.clear()
        upload = self._upload
        _, _, tokens = place
        if self._access in (Access.PINNED, Access.PEER):
            for event in used:
                upload.copy_stream.wait_event(event)
            self._copy_directly(slot, place)
            slot.arrived.record(upload.copy_stream)
        elif self._access is Access.COPIED:
            parts = self._parts(place, _UNLIMITED)
            upload.request(slot, used, [copy for part in parts for copy in self._block_copies(slot, part)])
        elif self._device_patches is not None and self._device_patches.can_fill(slot, used, tokens):
            self._device_patches.fill(slot, used, tokens)
        else:
            parts = self._parts(place, upload.staging.buffer_bytes)
            read = self._read if self._vector_bytes <= upload.staging.buffer_bytes else self._read_long_vector
            upload.read(slot, parts, partial(read, slot, used))

    def _block_copies(self, slot: Slot, part: Part) -> list[BlockCopy]:
        """Return the copies of a part of a host array to ``slot``."""
        assert isinstance(self._source, HostSource)
        block = self._source.array[part.batch.slice, part.heads.slice, part.tokens.slice]
        self._source.bytes_read += block.nbytes
        block = in_stored_order(block, token_major=self._source.token_major)
        return block_copies(block, slot.memory.data.ptr + part.offset_bytes)

    def _read(self, slot: Slot, used: tuple[cupy.cuda.Event, ...], part: Part) -> None:
        """Read a part into a staging buffer and copy it to ``slot`` after the events ``used``. Runs in any thread."""
        upload = self._upload
        select_gpu(upload.device)
        with upload.staging.lent() as buffer:
            buffer.wait()
            self._read_through(buffer.memory, slot, used, part)
            buffer.done[0].record(upload.copy_stream)

    def _read_long_vector(self, slot: Slot, used: tuple[cupy.cuda.Event, ...], part: Part) -> None:
        """Like ``_read``, for a vector that no staging buffer holds: a mask or bias of all cells of a grid."""
        select_gpu(self._upload.device)
        memory = np.empty(self._vector_bytes, np.uint8)
        self._read_through(memory, slot, used, part)
        self._upload.copy_stream.synchronize()  # before the memory is freed

    def _read_through(self, memory: np.ndarray, slot: Slot, used: tuple[cupy.cuda.Event, ...], part: Part) -> None:
        """Read a part into the host's bytes ``memory``, and queue its copy from there to ``slot``.

        ``used`` are the events of the launches that still read the slot's previous block. The copy waits for them.
        """
        shape = len(part.batch), len(part.heads), len(part.tokens)
        size_bytes = math.prod(shape) * self._vector_bytes
        elements = memory[:size_bytes].view(self._source.dtype)
        self._source.read(part.batch, part.heads, part.tokens, self._block(elements, *shape))

        stream = self._upload.copy_stream
        for event in used:  # threads read the parts in any order, so each part has to wait
            stream.wait_event(event)
        target = slot.memory.data.ptr + part.offset_bytes
        runtime.memcpyAsync(target, memory.ctypes.data, size_bytes, runtime.memcpyHostToDevice, stream.ptr)

    def _copy_directly(self, slot: Slot, place: BlockRanges) -> None:
        """Have the device copy a block, whose vectors may have gaps between them."""
        source = self._source
        in_slot = self._in_slot(slot, place)
        kind = runtime.memcpyDefault
        parts: Iterable[tuple[slice, Any]]  # some heads of the block, and their elements
        if isinstance(source, RepeatedHeads):
            parts = source.views(*place)
        elif self._access is Access.PEER:
            parts = [(slice(None), source.view(*place))]
        else:
            assert isinstance(source, HostSource), "only arrays are page-locked"
            parts = [(slice(None), source.array[tuple(axis.slice for axis in place)])]
            kind = runtime.memcpyHostToDevice
        for heads, block in parts:
            target = in_stored_order(in_slot[:, heads], token_major=source.token_major)
            copy_strided(target, in_stored_order(block, token_major=source.token_major), kind, self._upload.copy_stream)
            original = unconverted(source)
            if isinstance(original, (DeviceSource, HostSource)):
                original.bytes_read += block.nbytes

    def _parts(self, place: BlockRanges, max_bytes: int) -> Iterator[Part]:
        """Yield the parts of a block, each of at most ``max_bytes``."""
        batch, heads, tokens = place
        assert len(heads) * len(batch) <= self._heads
        patches = patches_in(self._source)
        if patches is not None and len(batch) == len(heads) == 1:
            # A part that began and ended within lines of the grid would be read as three boxes, not one.
            for cells in whole_boxes(tokens, patches.geometry.grid, max(1, max_bytes // self._vector_bytes)):
                yield Part(batch, heads, cells, (cells.start - tokens.start) * self._vector_bytes)
            return
        token_major = self._source.token_major
        has_gaps = len(tokens) < self._tokens
        for part in contiguous_places(place, self._vector_bytes, max_bytes, token_major=token_major, has_gaps=has_gaps):
            entry, head, token = (inner.start - outer.start for inner, outer in zip(part, place, strict=True))
            if token_major:
                vector = (entry * self._tokens + token) * len(heads) + head
            else:
                vector = (entry * len(heads) + head) * self._tokens + token
            yield Part(*part, vector * self._vector_bytes)


def access_to(source: TokenSource, *, in_place: bool) -> Access:
    """Return how blocks of ``source`` get to the device; ``in_place``: they are there already."""
    if in_place or not source.shape[3]:  # nothing to copy: values of a log-sum-exp
        return Access.IN_PLACE
    if isinstance(source, DeviceSource) or _repeats_on_gpu(source):
        return Access.PEER
    if not isinstance(source, HostSource) or not source.vectors_together:
        return Access.READ
    return Access.PINNED if _page_locked(source.array) else Access.COPIED


def _repeats_on_gpu(source: TokenSource) -> bool:
    return isinstance(source, RepeatedHeads) and source.is_on_gpu


def _page_locked(array: np.ndarray) -> bool:
    """Whether the device can copy from ``array``, (batch, heads, tokens, head_dim), directly."""
    if min(array.strides) < 0 or (array.shape[2] > 1 and array.strides[2] < array.shape[3] * array.itemsize):
        return False  # the device copies only rows that are in order and do not overlap
    first = array.ctypes.data
    last = first + sum((length - 1) * stride for length, stride in zip(array.shape, array.strides, strict=True))
    return all(runtime.pointerGetAttributes(address).type == runtime.memoryTypeHost for address in (first, last))
