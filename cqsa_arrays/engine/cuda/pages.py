"""Resident blocks of one input on a GPU: copied into a fixed number of slots, or used in place."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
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
from ...storage.converted import RepeatedHeads
from ..pages import Blocks, Place
from .arena import Arena
from .transfer import BlockCopy
from .upload import Slot, UploadPipeline

# A limit on the size of a part that no part reaches.
_UNLIMITED = 1 << 62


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
        self._access, self._upload, self._in_place = access, upload, access is Access.IN_PLACE
        self._resident: OrderedDict[Place, Slot] = OrderedDict()
        self._loaded: list[Slot] = []  # since the last release
        # Every block has the strides of the longest, because one launch takes several blocks.
        _, self._heads, self._tokens, _ = buffer.shape
        self._free = [Slot(block, cupy.cuda.Event(disable_timing=True)) for block in arena.take(buffer)]

    def load(self, tokens: Range, needed: Range | None = None) -> Any:
        place = self._place(self._current, tokens)
        if self._in_place and isinstance(self._source, DeviceSource):
            return self._source.view(*place)
        if self._in_place:
            return cupy.empty((*map(len, place), 0), self._source.dtype)
        slot = self._make_resident(place)
        self._loaded.append(slot)
        return self._block(slot.memory, len(place[0]), len(place[1]), self._tokens)[:, :, : len(place[2])]

    def preload(self, group: Group, tokens: Range) -> None:
        """Start to copy a block that is needed next, unless it could only replace a block that is still to be read."""
        place, oldest = self._place(group, tokens), next(iter(self._resident.values()), None)
        if not self._in_place and (self._free or place in self._resident or oldest not in self._loaded):
            self._make_resident(place)

    def _make_resident(self, place: Place) -> Slot:
        slot = self._resident.pop(place, None)
        if slot is None:
            slot = self._free.pop() if self._free else self._resident.popitem(last=False)[1]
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
        return self._in_place or isinstance(self._source, HostSource) or self._place(group, tokens) in self._resident

    def _fill(self, slot: Slot, place: Place) -> None:
        """Start to copy a block to ``slot``."""
        slot.wait_enqueued()
        used, slot.used = tuple(slot.used.values()), {}
        slot.waiting_streams.clear()
        upload = self._upload
        if self._access in (Access.PINNED, Access.PEER):
            for event in used:
                upload.copy_stream.wait_event(event)
            for part in self._parts(place, upload.staging.buffer_bytes):
                self._copy_directly(slot, part)
            slot.arrived.record(upload.copy_stream)
        elif self._access is Access.COPIED:
            parts = self._parts(place, _UNLIMITED)
            upload.request(slot, used, [self._block_copy(slot, part) for part in parts])
        else:
            parts = self._parts(place, upload.staging.buffer_bytes)
            upload.read(slot, parts, partial(self._read, slot, used))

    def _block_copy(self, slot: Slot, part: Part) -> BlockCopy:
        """Return the copy of a part of a host array to ``slot``."""
        assert isinstance(self._source, HostSource)
        block = self._source.array[part.batch.start, part.heads.slice, part.tokens.slice]
        self._source.bytes_read += block.nbytes
        block = block.swapaxes(0, 1) if self._source.token_major else block
        return BlockCopy(block, slot.memory.data.ptr + part.offset_bytes)

    def _read(self, slot: Slot, used: tuple[cupy.cuda.Event, ...], part: Part) -> None:
        """Read a part into a staging buffer and copy it to ``slot`` after the events ``used``; for any thread."""
        upload, source = self._upload, self._source
        size_bytes = len(part.heads) * len(part.tokens) * source.shape[3] * source.dtype.itemsize
        with upload.device, upload.staging.lent() as buffer:
            buffer.wait()
            block = self._block(buffer.memory[:size_bytes].view(source.dtype), 1, len(part.heads), len(part.tokens))
            source.read(part.batch, part.heads, part.tokens, block)
            to, kind = slot.memory.data.ptr + part.offset_bytes, runtime.memcpyHostToDevice
            for event in used:  # for every part, because any may be the first
                upload.copy_stream.wait_event(event)
            runtime.memcpyAsync(to, buffer.memory.ctypes.data, size_bytes, kind, upload.copy_stream.ptr)
            buffer.done[0].record(upload.copy_stream)

    def _copy_directly(self, slot: Slot, part: Part) -> None:
        """Have the device copy a part, whose vectors may have gaps between them; all heads at once if contiguous."""
        if self._access is Access.PEER:
            block, kind = self._source.view(part.batch, part.heads, part.tokens)[0], runtime.memcpyDefault
        else:
            assert isinstance(self._source, HostSource), "only arrays are page-locked"
            block = self._source.array[part.batch.slice, part.heads.slice, part.tokens.slice][0]
            kind = runtime.memcpyHostToDevice
        tokens, dim = block.shape[1:]
        vector_bytes, pitch = dim * block.itemsize, block.strides[1]
        row_bytes = vector_bytes * (len(part.heads) if self._source.token_major else 1)
        to, stream = slot.memory.data.ptr + part.offset_bytes, self._upload.copy_stream.ptr
        if self._source.token_major and block.strides[0] == vector_bytes and (tokens == 1 or pitch >= row_bytes):
            pitch = pitch if tokens > 1 else row_bytes
            runtime.memcpy2DAsync(to, row_bytes, _address(block), pitch, row_bytes, tokens, kind, stream)
        else:
            pitch = pitch if tokens > 1 else vector_bytes
            step = vector_bytes if self._source.token_major else tokens * vector_bytes
            for h, head in enumerate(block):
                runtime.memcpy2DAsync(
                    to + h * step, row_bytes, _address(head), pitch, vector_bytes, tokens, kind, stream
                )
        if isinstance(original := unconverted(self._source), (DeviceSource, HostSource)):
            original.bytes_read += block.nbytes

    def _parts(self, place: Place, max_bytes: int) -> Iterator[Part]:
        """Yield the parts of a block, each of at most ``max_bytes``."""
        (batches, heads, tokens), vector_bytes = place, self._source.shape[3] * self._source.dtype.itemsize
        assert len(heads) * len(batches) <= self._heads
        for b, batch in enumerate(batches.split(1)):
            if self._source.token_major:
                # All heads of some tokens, or some heads of one token if all of them exceed ``max_bytes``.
                together = min(len(heads), max_bytes // vector_bytes)
                whole = together == len(heads)
                for part in tokens.split(max_bytes // (together * vector_bytes) if whole else 1):
                    row = (b * self._tokens + part.start - tokens.start) * len(heads)
                    for some in heads.split(together):
                        yield Part(batch, some, part, (row + some.start - heads.start) * vector_bytes)
                continue
            # Heads are adjacent in the slot only if the block has the full length.
            full = len(tokens) == self._tokens and not _repeats_on_gpu(self._source)
            together = max(1, max_bytes // (self._tokens * vector_bytes)) if full else 1
            for some in heads.split(together):
                for part in tokens.split(max(1, max_bytes // (vector_bytes * len(some)))):
                    head = b * len(heads) + some.start - heads.start
                    yield Part(batch, some, part, (head * self._tokens + part.start - tokens.start) * vector_bytes)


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


def _address(array: Any) -> int:
    """Return the address of the first element of an array on the host or on a GPU."""
    return int(array.ctypes.data if isinstance(array, np.ndarray) else array.data.ptr)


def _page_locked(array: np.ndarray) -> bool:
    """Whether the device can copy from ``array``, (batch, heads, tokens, head_dim), directly."""
    if min(array.strides) < 0 or (array.shape[2] > 1 and array.strides[2] < array.shape[3] * array.itemsize):
        return False  # the device copies only rows that are in order and do not overlap
    ends = (
        array.ctypes.data,
        array.ctypes.data + sum((n - 1) * s for n, s in zip(array.shape, array.strides, strict=True)),
    )
    return all(runtime.pointerGetAttributes(end).type == runtime.memoryTypeHost for end in ends)
