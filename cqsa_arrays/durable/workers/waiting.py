"""Wait for other processes or for a shared disk, and say so."""

from __future__ import annotations

import logging
import time

from ...system.disks import is_local
from .claims import BEAT_S, STALE_S
from .retries import NAME_CACHE_S, POLL_S

logger = logging.getLogger("cqsa_arrays")
# A wait is logged after this time. The heartbeat of a live worker comes sooner, so ordinary starts log nothing.
NOTICE_S = 2 * BEAT_S
FOR_WORKER = f"a sign of life from another process; after {STALE_S:.0f} s without one, it counts as dead"


class Wait:
    """A wait in the job of ``out``. If it takes long, it logs once ``what`` it waits for."""

    def __init__(self, out: str, what: str) -> None:
        self._out = out
        self._what = what
        self._began = time.monotonic()
        self._is_logged = False

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began

    def sleep(self, seconds: float = POLL_S) -> None:
        if not self._is_logged and self.elapsed_s >= NOTICE_S:
            self._is_logged = True
            logger.warning("%s: waiting for %s", self._out, self._what)
        time.sleep(seconds)


class NameWait(Wait):
    """A wait for a missing file, which a shared disk may show late."""

    def __init__(self, out: str, path: str) -> None:
        super().__init__(out, f"{path}, which is missing; a shared disk can hide a file for {NAME_CACHE_S:.0f} s")
        self._path = path
        self._is_last_look = False

    def goes_on(self) -> bool:
        """Sleep and return True if the caller should look again; return False once the wait has timed out.

        The caller always gets one more look, even on a local disk, because a file may be renamed between its checks.
        """
        if self._is_last_look:
            return False
        self._is_last_look = self.elapsed_s > NAME_CACHE_S or is_local(self._path)
        self.sleep()
        return True
