"""The host-to-device pipeline: threads fill page-locked staging buffers, and a stream copies them to device slots."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import cupy

from ...system.gpu_scope import select_gpu
from ...system.workers import Batch, Workers
from .arena import StagingPool
from .copy_threads import CopyThreads
from .transfer import BlockCopy, CopyRequest


@dataclass(slots=True, eq=False)
class Slot:
    """Device memory for one block, with the events that order copies to it and kernels that read it.

    ``arrived`` is recorded after the block's last copy, once nothing is ``pending``. The ``waiting_streams`` already
    wait for it. ``used`` has, for each stream, the event after the last kernel that reads the slot.
    """

    memory: Any
    arrived: cupy.cuda.Event
    waiting_streams: set[int] = field(default_factory=set)
    used: dict[int, cupy.cuda.Event] = field(default_factory=dict)
    pending: Callable[[], None] | None = None  # waits for the threads that queue its copies

    def make_stream_wait(self, stream: cupy.cuda.Stream) -> None:
        """Make later work on ``stream`` wait for the block; return once all its copies are on the copy stream."""
        self.wait_enqueued()
        if stream.ptr not in self.waiting_streams:  # each driver call gives up Python's lock
            stream.wait_event(self.arrived)
            self.waiting_streams.add(stream.ptr)

    def wait_enqueued(self) -> None:
        """Wait until all copies of the block are on the copy stream."""
        if self.pending is not None:
            self.pending()
            self.pending = None


class _Upload(NamedTuple):
    """The ``blocks`` that are copied to ``slot`` after the events ``after``."""

    slot: Slot
    after: tuple[cupy.cuda.Event, ...]
    blocks: list[BlockCopy]


@dataclass(slots=True)
class UploadPipeline:
    """Copies blocks to the device while the caller continues.

    ``copy_threads`` copy blocks of arrays in memory: ``request`` collects them, and ``submit`` sends them together.
    ``readers`` read the blocks of other sources part by part.

    ``box`` is device memory for one box of cells, if the plan has room for it. A reader holds ``box_lock`` while it
    queues the upload of a box and the copy that reads it, so that no other box comes between them on the stream.
    """

    device: cupy.cuda.Device
    staging: StagingPool
    copy_stream: cupy.cuda.Stream
    copy_threads: CopyThreads | None
    readers: Workers | None
    requested: list[_Upload] = field(default_factory=list)
    reading: list[Batch] = field(default_factory=list)
    box: Any = None
    box_lock: threading.Lock = field(default_factory=threading.Lock)

    def request(self, slot: Slot, after: tuple[cupy.cuda.Event, ...], blocks: list[BlockCopy]) -> None:
        """Add ``blocks``, which go to ``slot`` after the events ``after``, to the next ``submit``."""
        self.requested.append(_Upload(slot, after, blocks))

    def submit(self) -> None:
        """Start to copy what was requested, after earlier requests."""
        uploads = self.requested
        self.requested = []
        if not uploads:
            return
        assert self.copy_threads is not None, "blocks of host arrays need copy threads"
        blocks = [block for upload in uploads for block in upload.blocks]
        distinct_events = {id(event): event for upload in uploads for event in upload.after}
        arrived = [upload.slot.arrived for upload in uploads]
        request = CopyRequest(blocks, list(distinct_events.values()), arrived, self.staging.buffer_bytes // 2)
        self.copy_threads.send(request)
        for upload in uploads:
            upload.slot.pending = partial(self.copy_threads.wait, request)

    def read[T](self, slot: Slot, parts: Iterable[T], read_part: Callable[[T], None]) -> None:
        """Have readers call ``read_part`` for every part of a block; each call puts its copies on the copy stream."""
        assert self.readers is not None, "blocks that Python reads need reader threads"
        # It refers neither to the slot nor to this object. The collector would free a cycle late, and in any thread.
        arrived = partial(_record, self.device, slot.arrived, self.copy_stream)
        batch = self.readers.start(parts, read_part, arrived)
        slot.pending = batch.wait
        self.reading = [other for other in self.reading if not other.over] + [batch]

    def close(self) -> None:
        """Start no further copy or read, and wait for those in progress."""
        if self.copy_threads is not None:
            self.copy_threads.end()
        try:
            for batch in self.reading:
                batch.drop()
        finally:
            if self.copy_threads is not None:
                self.copy_threads.close()


def _record(device: cupy.cuda.Device, event: cupy.cuda.Event, stream: cupy.cuda.Stream) -> None:
    """Record ``event`` on ``stream``, in a reader thread."""
    select_gpu(device)
    event.record(stream)
