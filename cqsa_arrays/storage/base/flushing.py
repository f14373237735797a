"""Flushes a file while it is being written, so that little is left for the end.

Starting the writeback is not enough: virtual disks and file servers keep what they receive in a cache until a flush.
"""

from __future__ import annotations

import threading
from contextlib import suppress

from ...system.platforms import host

# A background flush starts once this many bytes were written since the last one started, unless that is still running.
FLUSH_BYTES = 16 << 20


class Flusher:
    """Performs all flushes of an open file, in the background or on request. Any thread may use it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._unflushed_bytes = 0
        self._flush_lock = threading.Lock()
        self._start_lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._error: OSError | None = None

    def written(self, size_bytes: int) -> None:
        """Count a write, and start a flush if one is due."""
        with self._start_lock:
            self._unflushed_bytes += size_bytes
            if self._unflushed_bytes >= FLUSH_BYTES and not (self._thread and self._thread.is_alive()):
                self._unflushed_bytes = 0
                self._thread = threading.Thread(target=self._flush_early, name="cqsa-flush")
                with suppress(RuntimeError):  # without a thread, the last flush has more to do
                    self._thread.start()

    def _flush_early(self) -> None:
        with self._flush_lock:
            try:
                host.sync_file(self._descriptor)
            except OSError as error:  # the system reports lost pages only once
                self._error = error

    def flush(self) -> None:
        """Return once everything written is on the disk. Raises OSError, also if a flush in the background failed."""
        with self._flush_lock:
            if self._error is not None:
                raise self._error
            host.sync_file(self._descriptor)

    def close(self) -> None:
        """Wait until the descriptor is no longer in use."""
        if self._thread and self._thread.is_alive():
            self._thread.join()
