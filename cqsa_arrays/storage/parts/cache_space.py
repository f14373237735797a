"""Keep the temporary files of decoded chunks out of the disk space that a call needs for its own files."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from contextlib import suppress

from ...system.disks import free_disk_bytes
from ..reading.chunk_cache import DiskAllowance
from ..source import Source
from .sources import JoinedInput

# Room for headers, records and partly filled blocks of the file system.
MARGIN_BYTES = 1 << 20


def leave_disk_space(sources: Iterable[Source], folder: str | None, needed_bytes: int) -> None:
    """Let the caches of ``sources`` leave ``needed_bytes`` of the space that is now free in ``folder``.

    A ``folder`` of None is the system's temporary one.
    """
    stored = [source.innermost for source in sources]
    caches = [source.chunk_cache for source in stored if source.chunk_cache is not None]
    joined = [source for source in stored if isinstance(source, JoinedInput)]
    if not (caches or joined):
        return
    free_bytes = None
    with suppress(OSError):  # without a temporary folder, there are no caches either
        free_bytes = free_disk_bytes(folder or tempfile.gettempdir())
    if free_bytes is None:
        return
    allowance = DiskAllowance(free_bytes - needed_bytes - MARGIN_BYTES)
    for cache in caches:
        cache.allowance = allowance
    for source in joined:
        source.allowance = allowance
