"""The files that this process has compared with a full hash.

A job's record is written once, so it keeps the old times of a file that was touched or copied since. A worker that
takes one lane in each call would hash that file for every lane.
"""

from __future__ import annotations

from collections.abc import Hashable

from ...storage.sources.source import Source
from .inputs import Hints, KnownInput

# For each array and hash, the inode and times with which the array last had that hash.
_HINTS: dict[Hashable, Hints] = {}


def note_compared(known: KnownInput) -> None:
    """Note that an input has just been found to have the full hash of ``known``. Its hints are from before that."""
    if known.path is not None and known.hints is not None:
        _HINTS[_key(known, known.full)] = known.hints


def was_compared(known: KnownInput, full: str) -> bool:
    """Whether the input ``known`` was found to have the hash ``full``, and has had the same inode and times since."""
    return known.hints is not None and _HINTS.get(_key(known, full)) == known.hints


def times_show_writes(source: Source) -> bool:
    """False for a copy-on-write map, and for a map or dataset that is open for writing."""
    return not source.is_writable and getattr(source, "is_shared", True)


def _key(known: KnownInput, full: str | None) -> Hashable:
    return known.path, known.dataset, known.layout, known.transposed, known.quirks, known.sample, full
