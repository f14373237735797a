"""Limit how often a step is repeated because another process seems to have come between."""

from __future__ import annotations

import time

from ...system.disks import is_local
from ...system.errors import StorageError
from ..records.folder import MAX_RETRIES

# A client of a network file system may cache for this long that a name does not exist.
NAME_CACHE_S = 60.0
POLL_S = 0.05


class Retries:
    """The attempts at one step with the files at ``path``. ``failure`` says what goes wrong if they never succeed."""

    def __init__(self, path: str, failure: str) -> None:
        self._path = path
        self._failure = failure
        self._attempts = 0
        self._began = time.monotonic()

    def count(self) -> None:
        """Count an attempt. After MAX_RETRIES, raise StorageError; on a shared disk, first wait for its caches."""
        self._attempts += 1
        if self._attempts <= MAX_RETRIES:
            return
        if is_local(self._path) or time.monotonic() - self._began > NAME_CACHE_S:
            raise StorageError(
                f"{self._path}: {self._failure}, after {self._attempts - 1} attempts. Check the disk, and that no other"
                " program changes files there."
            )
        time.sleep(POLL_S)
