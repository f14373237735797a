"""Journals: what each attempt at a lane has written of the output.

Two machines must not write to the same page of a file: a client of a network file system may write back the whole page,
with stale bytes from its neighbours. So lanes write only whole pages to the output, and journal their positions and
checksums. Bytes of partial pages go to the journal itself. At the end, ``committed`` composes the pages on borders from
the journals of all lanes.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from deflate import crc32

from ...storage import RawFile
from ...system.arithmetic import round_up
from ...system.atomic_files import create_unique
from ...system.errors import OR_START_OVER, StorageError, as_storage_error
from ...system.platforms import host
from .record_file import damaged

PAGE = 4096
# Position, size in bytes, stride, count (0: the bytes are in the output, not in the journal) and CRC-32; see Entry.
_ENTRY = struct.Struct("<QQQII")
_BUFFER_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class JournalExtent:
    """The committed part of the journal of ``attempt``: its first ``size_bytes`` bytes, and their CRC-32."""

    attempt: str
    size_bytes: int
    checksum: int


class Entry(NamedTuple):
    """An entry of a journal: ``vectors`` of ``size_bytes`` bytes each, stored in the journal from ``offset`` on.

    They belong between ``position`` and ``stop`` of the output, at distances of ``stride`` bytes. An entry without
    vectors stands for whole pages that were written to the output, with their ``checksum``.
    """

    position: int
    stop: int
    size_bytes: int
    stride: int
    vectors: int
    checksum: int
    offset: int


class Journal:
    """The journal of an attempt, to which any thread may append."""

    def __init__(self, path: str, attempt: str) -> None:
        self.attempt = attempt
        self._path = path
        self._file: RawFile | None = None  # created by the first write
        self._lock = threading.Lock()
        self._buffer = bytearray()
        self._size = self._checksum = 0

    def add_pages(self, position: int, pages: memoryview) -> None:
        """Record that ``pages`` were written to the output at ``position``."""
        self._append(_ENTRY.pack(position, len(pages), 0, 0, crc32(pages)))

    def add_bytes(self, position: int, parts: np.ndarray, stride: int = 0) -> None:
        """Store the rows of ``parts``, (count, bytes); they belong at ``position`` and every ``stride`` bytes after."""
        count, size_bytes = parts.shape
        if parts.size:
            self._append(_ENTRY.pack(position, size_bytes, stride, count, 0), parts.data)

    def _append(self, *pieces: bytes | memoryview) -> None:
        with self._lock:
            for piece in pieces:
                self._buffer += memoryview(piece).cast("B")
            if len(self._buffer) >= _BUFFER_BYTES:
                self._flush()

    def _flush(self) -> None:
        if not self._buffer:
            return
        if self._file is None:
            with as_storage_error(self._path, "The job keeps its files there."):
                self._file = RawFile.of_descriptor(create_unique(self._path), self._path)
        self._file.write_from(np.frombuffer(self._buffer, np.uint8), self._size)
        self._checksum = crc32(self._buffer, self._checksum)
        self._size += len(self._buffer)
        self._buffer = bytearray()

    def seal(self) -> JournalExtent:
        """Write the buffer to the file, and return the extent of everything appended so far."""
        with self._lock:
            self._flush()
            return JournalExtent(self.attempt, self._size, self._checksum)

    def sync(self) -> None:
        if self._file is not None:
            self._file.sync()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class PagedFile:
    """Writes whole pages to ``file``, and the bytes before and after them to ``journal``.

    Without a ``file``, the pages are in place already.
    """

    def __init__(self, file: RawFile | None, journal: Journal) -> None:
        self._file = file
        self._journal = journal

    def write_from(self, array: np.ndarray, position: int) -> None:
        """Write ``array`` at ``position``, like ``RawFile.write_from``."""
        source = array.reshape(-1).view(np.uint8)
        # The bytes of the file from ``pages_start`` to ``pages_stop`` are whole pages.
        pages_start = round_up(position, PAGE)
        pages_stop = (position + len(source)) // PAGE * PAGE
        if pages_start >= pages_stop:
            self._journal.add_bytes(position, source[None])
            return
        pages = source[pages_start - position : pages_stop - position]
        if self._file is not None:
            self._file.write_from(pages, pages_start)
        self._journal.add_pages(pages_start, pages.data)
        self._journal.add_bytes(position, source[None, : pages_start - position])
        self._journal.add_bytes(pages_stop, source[None, pages_stop - position :])

    def write_strided(self, vectors: np.ndarray, position: int, stride: int) -> None:
        """Like ``RawFile.write_strided``. All bytes go to the journal: other lanes own those between the vectors."""
        self._journal.add_bytes(position, vectors.reshape(len(vectors), -1).view(np.uint8), stride)


def read_entries(path: str, extent: JournalExtent) -> Iterator[Entry]:
    """Yield the entries of the committed part of a journal. Raises StorageError if its checksum does not match."""
    checksum = offset = 0

    def read(size_bytes: int) -> bytes:
        """Read on in ``file``, which is opened below, and add the bytes to the checksum."""
        nonlocal checksum, offset
        data = file.read(size_bytes)
        checksum = crc32(data, checksum)
        offset += len(data)
        if len(data) < size_bytes or offset > extent.size_bytes:
            raise damaged(path, f"its committed part ends within an entry, at byte {min(offset, extent.size_bytes)}")
        return data

    try:
        with open(path, "rb", buffering=_BUFFER_BYTES, opener=host.open_file) as file:
            while offset < extent.size_bytes:
                position, size_bytes, stride, vectors, pages_checksum = _ENTRY.unpack(read(_ENTRY.size))
                vectors_start = offset
                vectors_stop = offset + size_bytes * vectors
                while offset < vectors_stop:  # read the vectors only for the journal's checksum
                    read(min(vectors_stop - offset, _BUFFER_BYTES))
                stop = position + stride * max(0, vectors - 1) + size_bytes
                if vectors <= 1:  # these entries need no stride, and may store 0, but readers divide by it
                    stride = size_bytes
                yield Entry(position, stop, size_bytes, stride, vectors, pages_checksum, vectors_start)
    except StorageError:  # it is an OSError, too, but has its message already
        raise
    except OSError as error:
        remedy = (" If you have a copy, put it back. ", OR_START_OVER) if isinstance(error, FileNotFoundError) else ()
        raise StorageError(f"{path}: {error.strerror}.", *remedy) from error
    if checksum != extent.checksum:
        raise damaged(path, "it differs from what was committed")
