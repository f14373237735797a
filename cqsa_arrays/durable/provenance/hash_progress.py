"""Show the progress of full hashes."""

from __future__ import annotations

from collections.abc import Hashable, Mapping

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
    total_bytes = sum(known[names[0]].element_bytes for names in names_by_array.values())
    hashed: dict[str, KnownInput] = {}
    for names in names_by_array.values():
        meter = _Meter(sources[names[0]], known[names[0]].element_bytes, total_bytes, bar, check)
        hashed |= with_full_hashes({name: known[name] for name in names}, sources, meter.check)
        meter.finish()
    return hashed


class _Meter:
    """Advances ``bar`` while ``source`` is hashed, which has ``size_bytes`` of the ``total_bytes`` of all arrays."""

    def __init__(self, source: Source, size_bytes: int, total_bytes: int, bar: ShareBar, check: Check) -> None:
        self._source = source
        self._size_bytes = size_bytes
        self._total_bytes = max(1, total_bytes)
        self._bar = bar
        self._check = check
        self._read_before = source.bytes_read
        self._checks = 0
        self._shown_bytes = 0

    def check(self) -> None:
        """The ``Check`` for the hash, which calls it before each slice."""
        self._check()
        read_bytes = self._source.bytes_read - self._read_before
        if not read_bytes:  # parts and temporary copies are read through other sources
            read_bytes = self._checks * SLICE_BYTES
        self._checks += 1
        self._reach(min(read_bytes, self._size_bytes))

    def finish(self) -> None:
        self._reach(self._size_bytes)

    def _reach(self, done_bytes: int) -> None:
        if done_bytes > self._shown_bytes:
            self._bar.advance((done_bytes - self._shown_bytes) / self._total_bytes)
            self._shown_bytes = done_bytes
