"""Keep the temporary files of decoded chunks small, and out of the disk space that a call needs for its own files."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Collection, Iterable
from contextlib import suppress

from ...scoring.ranges import Range
from ...system.disks import free_disk_bytes
from ..boxes.copied import TemporaryCopy
from ..grids.source import copied_arrays
from ..parts.sources import JoinedInput
from ..sources.chunk_cache import ChunkCache
from ..sources.disk_allowance import DiskAllowance
from ..sources.source import Source

# Room for headers, records and partly filled blocks of the file system.
MARGIN_BYTES = 1 << 20

DiskCache = ChunkCache | TemporaryCopy


def may_have_caches(sources: Collection[Source]) -> bool:
    """Whether reading ``sources`` may create temporary files."""
    return any(source.innermost.has_cache for source in sources) or any(copied_arrays(sources))


def leave_disk_space(
    sources: Collection[Source], folder: str | None, needed_bytes: int, budget_bytes: int | None = None
) -> None:
    """Let the caches of ``sources`` leave ``needed_bytes`` of the space that is now free in ``folder``.

    A ``folder`` of None is the system's temporary one. Caches that have a file already keep it only if it fits.
    ``budget_bytes`` is the call's budget in RAM, as ``DiskAllowance`` takes it.
    """
    caches = _caches_of(sources)
    spare_bytes = _spare_bytes(folder, needed_bytes, caches)
    if spare_bytes < 0:
        clear_caches(sources)
        spare_bytes = _spare_bytes(folder, needed_bytes, caches)
    allowance = DiskAllowance(spare_bytes, folder, budget_bytes)
    for cache in caches:
        cache.allowance = allowance
        allowance.expect(cache.expected_bytes)
    for source in sources:
        if isinstance(source.innermost, JoinedInput):
            source.innermost.allowance = allowance


def clear_caches(sources: Collection[Source]) -> None:
    """Give back the disk space that the caches of ``sources`` have taken. They can still be read."""
    for cache in _caches_of(sources):
        cache.clear()


def release_heads_before(source: Source, batch: Range, first_head: int) -> None:
    """Do what ``ChunkCache.release_heads_before`` does, in all caches of ``source``."""
    for cache in _chunk_caches_of(source.innermost):
        cache.release_heads_before(batch, first_head)


def _caches_of(sources: Collection[Source]) -> set[DiskCache]:
    caches: set[DiskCache] = {copied.copy for copied in copied_arrays(sources)}  # inputs may share one
    for source in sources:
        caches.update(_chunk_caches_of(source.innermost))
    return caches


def _chunk_caches_of(stored: Source) -> list[ChunkCache]:
    if isinstance(stored, JoinedInput):
        return stored.chunk_caches()
    return [] if stored.chunk_cache is None else [stored.chunk_cache]


def _spare_bytes(folder: str | None, needed_bytes: int, caches: Iterable[DiskCache]) -> int:
    """Return the space that is left when the files of ``caches`` have grown. It is unlimited if it is unknown."""
    if not needed_bytes:  # each file takes only a share of the free space anyway
        return sys.maxsize
    free_bytes = None
    with suppress(OSError):  # without a temporary folder, there are no caches either
        free_bytes = free_disk_bytes(folder or tempfile.gettempdir())
    if free_bytes is None:
        return sys.maxsize
    return free_bytes - needed_bytes - MARGIN_BYTES - sum(cache.max_growth_bytes for cache in caches)
