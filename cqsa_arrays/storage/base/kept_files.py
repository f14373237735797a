"""Keep the files that a call opens, and what it has learnt from them: each opening costs a round trip to a disk.

Each use compares the status of the file, so a call sees what it would see if it opened the file again.
A file closes with its last reference, and not by force, because another thread may just have asked for it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from threading import get_ident
from typing import Any, NamedTuple

from ...system.platforms import host
from .output_names import JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX

# An open file takes a descriptor and about 1 MiB, and a fact a few KiB.
MAX_FILES = 16
MAX_FACTS = 128
# Of the paths that differ only in their numbers, this many count. So parts leave room for other inputs.
MAX_ALIKE = 8
_NUMBERS = re.compile(r"[0-9]+")
# A job writes, locks, renames and removes these files, so they are never kept.
_OF_JOB = re.compile(rf"({'|'.join(map(re.escape, (PART_SUFFIX, JOB_SUFFIX, PASSES_SUFFIX)))})([\\/]|$)")
# Asks for a file however it is locked.
ANY_LOCKING = "any"


class _Kept(NamedTuple):
    value: Any
    version: Hashable
    locking: object = None


class _Call:
    """What a call keeps. While it computes, it keeps only the ``needed`` files, which its threads share."""

    def __init__(self) -> None:
        self.files: dict[str, _Kept] = {}
        self.facts: dict[Hashable, _Kept] = {}
        self.alike: dict[str, set[str]] = {}
        self.is_stopped = False
        self.needed: Collection[str] | None = None

    def admits(self, path: str) -> bool:
        alike = self.alike.setdefault(_NUMBERS.sub("", path), set())
        if len(alike) < MAX_ALIKE and not _OF_JOB.search(path):
            alike.add(path)
        return path in alike and not self.is_stopped


# By the thread that has made the call. There is no lock, because a caller may hold that of h5py.
_CALLS: dict[int, _Call] = {}
host.at_fork(after_in_child=_CALLS.clear)


def keeps_files[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Return ``function`` as a call that keeps the files that it opens, and closes them when it ends."""

    @wraps(function)
    def keeping(*args: P.args, **kwargs: P.kwargs) -> T:
        thread = get_ident()
        if thread in _CALLS:
            return function(*args, **kwargs)
        call = _Call()
        try:
            _CALLS[thread] = call
            return function(*args, **kwargs)
        finally:
            _CALLS.pop(thread, None)
            call.files.clear()  # a traceback would keep them

    return keeping


@contextmanager
def keeping_only(paths: Collection[str]) -> Iterator[None]:
    """Close all other files of this call, and keep no others in this block. They would hold their locks and memory."""
    call = _CALLS.get(get_ident()) or _Call()
    earlier = call.needed
    try:
        call.needed = set(paths)
        for path in set(call.files) - call.needed:
            call.files.pop(path, None)
        yield
    finally:
        call.needed = earlier


def stop_keeping_files() -> None:
    """Close the files that this call keeps, and let it keep no more."""
    call = _CALLS.get(get_ident()) or _Call()
    call.is_stopped = True
    call.files.clear()


def kept_file[T](path: str, locking: object, open_file: Callable[[], T]) -> T | None:
    """Return the file at ``path`` that a call keeps, after opening it if necessary; None if no call would keep it."""
    keeper = _keeper_of(path)
    if keeper is None:
        return None
    call, path, version = keeper
    kept = call.files.get(path)
    if kept is None or kept.version != version or locking not in (kept.locking, ANY_LOCKING):
        del kept
        call.files.pop(path, None)  # first, or HDF5 would go on using what it has read
        if len(call.files) >= MAX_FILES:
            return None
        kept = call.files[path] = _Kept(open_file(), version, locking)
    file: T = kept.value
    return file


def remembered[T](path: str, question: Hashable, find_out: Callable[[], T]) -> T:
    """Return ``find_out()``, which answers a ``question`` about the file at ``path`` alone. A call asks only once."""
    keeper = _keeper_of(path)
    if keeper is None:
        return find_out()
    call, path, version = keeper
    kept = call.facts.get((path, question))
    if kept is None or kept.version != version:
        kept = _Kept(find_out(), version)
        if len(call.facts) < MAX_FACTS:
            call.facts[path, question] = kept
    answer: T = kept.value
    return answer


def _keeper_of(path: str) -> tuple[_Call, str, Hashable] | None:
    """Return the call that may keep a file, its absolute path, and a value that changes with the file."""
    with suppress(OSError, ValueError):  # its reader explains why it cannot be reached
        absolute = os.path.abspath(os.fsdecode(path))
        call = _CALLS.get(get_ident())
        if call is None or call.needed is not None:
            call = next((other for other in list(_CALLS.values()) if absolute in (other.needed or ())), None)
        if call is not None and call.admits(absolute):
            status = os.stat(path)
            return call, absolute, (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return None
