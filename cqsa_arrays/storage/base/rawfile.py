"""Positioned reads and writes on one open file. Partial reads and writes are continued until they are complete."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Self

import numpy as np
from deflate import crc32  # several times as fast as that of zlib

from ...system.disks import require_progress
from ...system.errors import StorageError, as_storage_error
from ...system.maps import heap_bytes
from ...system.platforms import host
from .flushing import Flusher

READ_AHEAD_BYTES = 4 << 20
"""Bytes read ahead by one call."""

WRITE_BACK_BYTES = 256 << 10
"""A write of at least this many bytes starts its writeback to disk at once."""

CHECKSUM_BYTES = 64 << 10
"""Bytes that a checksum reads at a time. They fit in the memory that plans count for each thread."""


class RawFile:
    """An open file, accessed without HDF5. Any thread may use it.

    ``label`` names the file and dataset in errors. If ``is_temporary`` is set, the file is never flushed. Otherwise,
    if ``flushes_early`` is set, it is also flushed in the background while it is being written.
    ``archives.UnpackedFile`` extends it to compressed members of archives.
    """

    is_temporary = flushes_early = False

    def __init__(self, path: str, label: str, *, write: bool = False) -> None:
        try:
            self._attach(host.open_file(path, os.O_RDWR if write else os.O_RDONLY), label)
        except OSError as error:
            raise StorageError(f"{label}: cannot open {path}: {error.strerror}") from error

    @classmethod
    def of_descriptor(cls, descriptor: int, label: str) -> Self:
        """Wrap a file that is already open. ``close`` closes the descriptor."""
        file = cls.__new__(cls)
        file._attach(descriptor, label)
        return file

    def _attach(self, descriptor: int, label: str) -> None:
        self.descriptor = descriptor
        self.closed = False
        self.label = label
        self._flusher = Flusher(descriptor)
        # One counter per thread, without a lock: one held by another thread would stay locked in a forked child.
        self._bytes_by_thread: dict[int, int] = {}

    @property
    def bytes_read(self) -> int:
        """Bytes read by all threads."""
        return sum(list(self._bytes_by_thread.values()))

    def read_into(self, array: np.ndarray, position: int) -> None:
        """Fill C-contiguous ``array`` with the bytes from ``position`` on.

        Raises StorageError if the file ends too early or the disk fails.
        """
        target = _bytes_of(array)
        done = 0
        while done < len(target):
            try:
                count = host.read_at(self.descriptor, target[done:], position + done)
            except OSError as error:
                raise StorageError(f"{self.label}: cannot read at byte {position + done}: {error.strerror}") from error
            if count == 0:
                size = os.fstat(self.descriptor).st_size
                raise StorageError(
                    f"{self.label}: the file ends at byte {size}, but {len(target)} bytes were expected at byte"
                    f" {position}. It is truncated: copy or write it again."
                )
            done += count
        self.count_read(done)

    def read_pieces(self, array: np.ndarray, positions: Sequence[int]) -> None:
        """Fill C-contiguous ``array`` with one piece of equal size from each position. Raises as ``read_into``."""
        target = _bytes_of(array)
        size = len(target) // len(positions)
        done = 0
        with suppress(OSError):
            for position in positions:
                if host.read_at(self.descriptor, target[done : done + size], position) != size:
                    break
                done += size
        self.count_read(done)
        for number in range(done // size, len(positions)):  # these reads continue a short one, or explain an error
            self.read_into(np.frombuffer(target, np.uint8, size, number * size), positions[number])

    def count_read(self, size_bytes: int) -> None:
        """Add to ``bytes_read``."""
        thread = threading.get_ident()
        self._bytes_by_thread[thread] = self._bytes_by_thread.get(thread, 0) + size_bytes

    def checksum(self, position: int, size_bytes: int, piece_bytes: int = CHECKSUM_BYTES) -> int:
        """CRC-32 of ``size_bytes`` bytes at ``position``. Any thread may call this."""
        buffer = heap_bytes(min(size_bytes, piece_bytes))
        checksum = 0
        for offset in range(0, size_bytes, piece_bytes):
            part = buffer[: min(piece_bytes, size_bytes - offset)]
            self.read_into(part, position + offset)
            checksum = crc32(part.data, checksum)
        return checksum

    def write_from(self, array: np.ndarray, position: int) -> None:
        """Write C-contiguous ``array`` at ``position``. Raises StorageError if the disk is full or fails."""
        source = _bytes_of(array)
        done = 0
        while done < len(source):
            try:
                done += require_progress(host.write_at(self.descriptor, source[done:], position + done))
            except OSError as error:
                raise StorageError(f"{self.label}: cannot write at byte {position + done}: {error.strerror}") from error
        self._start_writeback(position, done)
        if self.flushes_early and not self.is_temporary:
            self._flusher.written(done)

    def write_strided(self, vectors: np.ndarray, position: int, stride: int) -> None:
        """Write ``vectors``, the first at ``position``, the next ones ``stride`` bytes apart. Raises as write_from."""
        for number, vector in enumerate(vectors):
            self.write_from(vector, position + number * stride)

    def read_ahead(self, spans: Iterable[tuple[int, int]]) -> Iterator[None]:
        """Read the bytes ``start <= p < stop`` of each span into the page cache, at most 4 MiB per iteration.

        The bytes are discarded, not mapped. POSIX_FADV_WILLNEED would return at once, but it would queue hundreds of
        megabytes ahead of other reads and writes, in an order that the disk chooses.
        """
        with suppress(OSError):  # reading the data will raise any error
            for start, stop in spans:
                for position in range(start, stop, READ_AHEAD_BYTES):
                    host.read_into_cache(self.descriptor, position, min(READ_AHEAD_BYTES, stop - position))
                    yield

    def _start_writeback(self, position: int, size_bytes: int) -> None:
        """Start to flush large writes to disk at once. Otherwise all of a result stays in memory until ``sync``.

        Linux does so when it is told that the pages are not needed. Pages that are still dirty stay in memory.
        """
        if size_bytes >= WRITE_BACK_BYTES and not self.is_temporary:
            host.drop_from_cache(self.descriptor, position, size_bytes)

    def sync(self) -> None:
        """Return once everything written is on the disk."""
        if not self.is_temporary:
            with as_storage_error(f"{self.label}: cannot flush it to disk"):
                self._flusher.flush()

    def is_at(self, path: str) -> bool:
        """Whether ``path`` still names this file."""
        try:
            return os.path.samestat(os.stat(path), os.fstat(self.descriptor))
        except FileNotFoundError:
            return False

    @property
    def is_linked(self) -> bool:
        """Whether the file still has a name in any directory, according to the system."""
        try:
            return os.fstat(self.descriptor).st_nlink > 0
        except OSError:  # a network file system reports that the file was removed
            return False

    def close(self) -> None:
        """Close the file; closing again does nothing."""
        if not self.closed:
            self._flusher.close()
            self.closed = True
            os.close(self.descriptor)


def _bytes_of(array: np.ndarray) -> memoryview:
    """The memory of C-contiguous ``array``, of any element type, as bytes."""
    return array.reshape(-1).view(np.uint8).data


def coalesce(spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Spans in order of position, with adjacent and overlapping ones joined.

    >>> coalesce([(8, 12), (0, 4), (4, 8), (20, 24)])
    [(0, 12), (20, 24)]
    """
    joined: list[tuple[int, int]] = []
    for start, stop in sorted(spans):
        if joined and start <= joined[-1][1]:
            last_start, last_stop = joined[-1]
            joined[-1] = last_start, max(stop, last_stop)
        else:
            joined.append((start, stop))
    return joined
