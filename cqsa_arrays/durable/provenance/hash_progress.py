"""Show the progress of full hashes."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from itertools import count

from ...engine.progress import ShareBar
from ...storage.base.dtypes import SLICE_BYTES
from ...storage.integrity.content import Check
from ...storage.sources.source import Source
from .inputs import KnownInput, array_key, with_full_hashes


def hash_with_bar(
    known: Mapping[str, KnownInput], sources: Mapping[str, Source], check: Check, bar: ShareBar
) -> dict[str, KnownInput]:
    """Like ``with_full_hashes``, and advance ``bar`` from 0 to 1 meanwhile."""
    names_by_array: dict[Hashable, list[str]] = {}
    for name, record in known.items():
        names_by_array.setdefault(array_key(record, sources[name]), []).append(name)
    total_bytes = max(1, sum(known[names[0]].element_bytes for names in names_by_array.values()))
    hashed: dict[str, KnownInput] = {}
    done_bytes = 0

    def show(read_bytes: int) -> None:
        bar.reach((done_bytes + read_bytes) / total_bytes)

    for names in names_by_array.values():
        size_bytes = known[names[0]].element_bytes
        showing_check = _showing(check, sources[names[0]], size_bytes, show)
        hashed |= with_full_hashes({name: known[name] for name in names}, sources, showing_check)
        show(size_bytes)
        done_bytes += size_bytes
    return hashed


def _showing(check: Check, source: Source, size_bytes: int, show: Callable[[int], None]) -> Check:
    """Return a ``check`` that also shows how much of ``source`` has been read. A hash calls it before each slice."""
    read_before = source.bytes_read
    slices = count()

    def check_and_show() -> None:
        check()
        estimated_bytes = next(slices) * SLICE_BYTES  # parts and temporary copies are read through other sources
        read_bytes = source.bytes_read - read_before
        show(min(read_bytes or estimated_bytes, size_bytes))

    return check_and_show
