"""The space that the temporary files of decoded chunks may take, and the warning if that space is RAM."""

from __future__ import annotations

import logging
import math
import tempfile
import threading
from functools import cache

from ...system.disks import is_in_ram
from ...system.units import format_bytes

logger = logging.getLogger("cqsa_arrays")
# A file takes at most this share of the free space.
DISK_SHARE = 0.5

SCRATCH_ADVICE = "Name a folder on a disk with Options(scratch=...), or with --scratch in a command"


class DiskAllowance:
    """The space in ``folder`` that all caches of one pass may take together. Any thread may use it.

    If they are going to hold more than ``budget_bytes`` in a folder that lies in RAM, it warns.
    """

    def __init__(self, size_bytes: int, folder: str | None = None, budget_bytes: int | None = None) -> None:
        self._left_bytes = max(0, size_bytes)
        self._folder = folder
        self._budget_bytes = budget_bytes
        self._expected_bytes = 0
        self._lock = threading.Lock()

    def take(self, slots: int, slot_bytes: int, *, prefers_all: bool = False) -> int:
        """Take the space of at most ``slots``, and return their number.

        Leaves room for other caches if it can, unless the caller ``prefers_all`` slots and these fit.
        """
        with self._lock:
            fitting = self._left_bytes // slot_bytes
            if not (prefers_all and slots <= fitting):
                slots = min(slots, math.ceil(fitting * DISK_SHARE))
            self._left_bytes -= slots * slot_bytes
            return slots

    def expect(self, size_bytes: int) -> None:
        """Note that a cache is going to fill this much more of the space that it has taken."""
        with self._lock:
            self._expected_bytes += size_bytes
            if self._budget_bytes is not None and self._expected_bytes > self._budget_bytes:
                warn_if_in_ram(
                    "decoded chunks of the inputs", self._folder or tempfile.gettempdir(), self._budget_bytes
                )

    def give_back(self, size_bytes: int, expected_bytes: int = 0) -> None:
        """Return the space of a removed file, of which ``expected_bytes`` were to be filled."""
        with self._lock:
            self._left_bytes += size_bytes
            self._expected_bytes -= expected_bytes


@cache
def warn_if_in_ram(contents: str, folder: str, budget_bytes: int) -> None:
    """Warn once if the temporary files with these ``contents`` take RAM."""
    if is_in_ram(folder):
        logger.warning(
            "%s are kept in %s, which is itself in RAM, and may outgrow the budget of %s. %s",
            contents, folder, format_bytes(budget_bytes), SCRATCH_ADVICE,
        )  # fmt: skip
