"""Keep the temporary files of decoded chunks out of the disk space that a call needs for its own files."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from contextlib import suppress

from ...system.disks import free_disk_bytes
from ..parts.sources import JoinedInput
from ..source import Source
from .chunk_cache import ChunkCache, DiskAllowance

# Room for headers, records and partly filled blocks of the file system.
MARGIN_BYTES = 1 << 20


def leave_disk_space(sources: Iterable[Source], folder: str | None, needed_bytes: int) -> None:
    """Let the caches of ``sources`` leave ``needed_bytes`` of the space that is now free in ``folder``.

    A ``folder`` of None is the system's temporary one. Caches that have a file already keep it only if it fits.
    """
    stored = [source.innermost for source in sources]
    joined = [source for source in stored if isinstance(source, JoinedInput)]
    caches = _caches_of(stored)
    if not (caches or joined):
        return
    spare_bytes = _spare_bytes(folder, needed_bytes, caches)
    if spare_bytes is not None and spare_bytes < 0:
        clear_caches(stored)
        spare_bytes = _spare_bytes(folder, needed_bytes, caches)
    if spare_bytes is None:
        return
    allowance = DiskAllowance(spare_bytes)
    for cache in caches:
        cache.allowance = allowance
    for source in joined:
        source.allowance = allowance


def clear_caches(sources: Iterable[Source]) -> None:
    """Give back the disk space that the caches of ``sources`` have taken. They can still be read."""
    for cache in _caches_of(source.innermost for source in sources):
        cache.clear()


def _caches_of(stored: Iterable[Source]) -> set[ChunkCache]:
    caches: set[ChunkCache] = set()  # inputs may share one
    for source in stored:
        if isinstance(source, JoinedInput):
            caches.update(source.chunk_caches())
        if source.chunk_cache is not None:
            caches.add(source.chunk_cache)
    return caches


def _spare_bytes(folder: str | None, needed_bytes: int, caches: Iterable[ChunkCache]) -> int | None:
    """Return the space that is left if the files of ``caches`` grow by their whole size; None if it is unknown."""
    free_bytes = None
    with suppress(OSError):  # without a temporary folder, there are no caches either
        free_bytes = free_disk_bytes(folder or tempfile.gettempdir())
    if free_bytes is None:
        return None
    return free_bytes - needed_bytes - MARGIN_BYTES - sum(cache.max_file_bytes for cache in caches)
