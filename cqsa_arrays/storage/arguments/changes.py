"""Detect input files that change during a call that is not durable: its result would mix old and new data.

``file_state`` has the rule for files. A file that the caller has open for writing can get new times without new data,
so only its elements are sampled.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from typing import NamedTuple

from ...system.disks import absolute_path
from ...system.errors import StorageError
from ...system.platforms import host
from ..base.kept_files import keeping_only
from ..integrity.byte_samples import own_bytes
from ..integrity.content import sampled_hash
from ..libraries.sliced import SlicedInput
from ..lookup.file_state import (
    Change,
    FileState,
    note_new_metadata,
    state_at,
    state_of_open_file,
    status_of_open_file,
    with_part_samples,
)
from ..parts.sources import MAX_OPEN, PartsInput
from ..sources.inputs import Inputs
from ..sources.source import Source
from ..sources.stored_array import VIRTUAL, StoredArray
from ..zarr.store import ZARR_METADATA
from .places import files_mapped_by, files_read_by

# Members of these archives are opened by name, and only at the first read.
ARCHIVES = (".npz", ".zip")


class _Check(NamedTuple):
    """Tells whether the file ``path`` of the input ``name`` is unchanged."""

    name: str
    path: str
    is_unchanged: Callable[[], bool]


class ChangeWatch:
    """Remembers the state of input files. ``stack`` closes what it holds open.

    Unless it ``takes_samples``, it sees only sizes and times, and nothing of a file that is open for writing.
    """

    def __init__(self, stack: ExitStack, *, takes_samples: bool = True) -> None:
        self._stack = stack
        self._takes_samples = takes_samples
        self._descriptors: dict[str, int] = {}
        self._samples: dict[str, str] = {}
        self._watched_parts: dict[int, object] = {}
        # Checks of files have a string as their key; checks of samples have (name, path).
        self._checks: dict[str | tuple[str, str], _Check] = {}

    def add(self, inputs: Inputs) -> None:
        """Watch the files of ``inputs``, which were just opened. Raises StorageError if one has already changed."""
        # Drop the checks of samples: they read from the sources of an earlier pass, which are closed.
        self._checks = {key: check for key, check in self._checks.items() if isinstance(key, str)}
        samples: dict[Hashable, str] = {}  # by content: an array that serves as several inputs is sampled once
        for name, converted in inputs.named.items():
            source = converted.innermost
            path = source.identity.get("path")
            array = getattr(source, "array", None)
            try:
                if isinstance(source, PartsInput):
                    self._watch_parts(name, source)
                elif _may_be_open_for_writing(source):
                    if self._takes_samples:
                        self._watch_samples(name, str(path or "its file"), source, samples)
                elif isinstance(path, str) and os.path.basename(path) in ZARR_METADATA:  # its chunks are in that folder
                    self._watch_name(name, os.path.dirname(path))
                elif isinstance(path, str):
                    self._watch_open_file(name, path, source)
                    if path.lower().endswith(ARCHIVES):
                        self._watch_name(name, path)
                else:  # an array in memory, or one that another library reads from files
                    for path in files_read_by(array):
                        self._watch_name(name, absolute_path(path))
            except FileNotFoundError:
                raise _changed_error(name, str(path)) from None

    def check(self) -> None:
        """Raise StorageError if data that was read may have changed since ``add``."""
        for name, path, is_unchanged in self._checks.values():
            if not is_unchanged():
                raise _changed_error(name, path)

    def _watch_state(self, name: str, path: str, key: str, state_now: Callable[[], FileState]) -> None:
        """Watch the state of a file, unless the check of that ``key`` exists. Raises OSError."""
        if key in self._checks:
            return
        before = state_now()

        def is_unchanged() -> bool:
            try:
                change = state_now().change_since(before)
            except OSError:  # it was removed
                return False
            if change is Change.METADATA and self._takes_samples and not before.is_fully_sampled:
                note_new_metadata(path)
            return change < Change.POSSIBLE

        self._checks[key] = _Check(name, path, is_unchanged)

    def _watch_open_file(self, name: str, path: str, source: Source) -> None:
        """Watch a file that ``source`` holds open. Renaming or removing it is harmless: the source still reads it."""
        if path not in self._descriptors:
            self._descriptors[path] = host.open_file(path, os.O_RDONLY)
            self._stack.callback(os.close, self._descriptors[path])
        descriptor = self._descriptors[path]
        if self._takes_samples:
            elements = own_bytes(source)
            self._watch_state(name, path, f"{path}: {elements}", partial(state_of_open_file, descriptor, elements))
        else:
            self._watch_state(name, path, path, partial(status_of_open_file, descriptor))
        status = os.fstat(descriptor)
        when_opened = source.identity["size"], source.identity["mtime_ns"]
        if when_opened != (status.st_size, status.st_mtime_ns) or not os.path.samestat(status, os.stat(path)):
            raise _changed_error(name, path)

    def _watch_parts(self, name: str, source: PartsInput) -> None:
        """Watch the parts by name, because they are opened only while they are read."""
        array = source.files.array
        if self._watched_parts.get(id(array)) is array:
            return
        self._watched_parts[id(array)] = array
        files = [file for part in array.parts for file in part.files]
        with suppress(OSError):  # ``check_unchanged`` names the file
            for file in files:
                if file.kind == "zarr":
                    self._watch_name(name, os.path.dirname(file.path))
                else:
                    key = f"part: {file.path}: {file.offset}"
                    self._watch_state(name, file.path, key, partial(_state_of_part, file, len(files)))
        array.check_unchanged()

    def _watch_name(self, name: str, path: str) -> None:
        """Watch whatever file or folder is at ``path``, for libraries that open files by name while they read."""
        key = f"by name: {path}"
        if key not in self._checks:
            before = _fingerprint(path)
            self._checks[key] = _Check(name, path, lambda: _fingerprint(path) == before)

    def _watch_samples(self, name: str, path: str, source: Source, samples: dict[Hashable, str]) -> None:
        """Watch the sampled hash of ``source``. It must also equal that of the same input in earlier passes.

        ``samples`` has the hashes of the arrays that this pass watches already.
        """
        content = source.content_key or id(source)
        if content not in samples:
            samples[content] = sampled_hash(source)
            self._checks[name, path] = _Check(name, path, lambda: sampled_hash(source) == samples[content])
        if self._samples.setdefault(name, samples[content]) != samples[content]:
            raise _changed_error(name, path)


def files_behind(source: Source) -> tuple[str, ...]:
    """Return the local files and folders that hold the elements of ``source``, as far as they can be traced."""
    if isinstance(source, PartsInput):
        paths = [file.path for file in source.files.array.files if file.kind != VIRTUAL]
    elif "path" in source.identity:
        paths = [str(source.identity["path"])]
    else:
        array = getattr(source, "array", None)
        paths = [absolute_path(path) for path in (*files_read_by(array), *files_mapped_by(array))]
    return tuple(dict.fromkeys(paths))


def releasing_idle_files(sources: Iterable[Source]) -> AbstractContextManager[None]:
    """Let a call keep only the files that libraries hold open for ``sources`` anyway, and unlock the rest."""
    paths: list[str] = []
    for converted in sources:
        source = converted.innermost
        if isinstance(source, PartsInput):
            parts = source.files.array.parts
            if len(parts) <= MAX_OPEN:
                paths += [part.path for part in parts if part.offset is None]
        elif own_bytes(source) is None:
            paths += files_behind(source)
    return keeping_only(paths)


def _may_be_open_for_writing(source: Source) -> bool:
    if isinstance(source, SlicedInput):
        return source.is_watched_by_samples
    return source.is_writable


def _state_of_part(part: StoredArray, files: int) -> FileState:
    return with_part_samples(state_at(part.path), part, files)


def _fingerprint(path: str) -> int:
    """Return a number that changes if the file, or any file in the folder, is written, replaced, added or removed."""
    files: Iterable[str] = (path,)
    if os.path.isdir(path):
        files = (os.path.join(folder, name) for folder, _, names in os.walk(path, followlinks=True) for name in names)
    total = 0
    for file in files:
        with suppress(OSError):
            status = os.stat(file)
            total += hash((file, status.st_size, status.st_mtime_ns))
    return total


def _changed_error(name: str, path: str) -> StorageError:
    return StorageError(
        f"{name}: {path} was replaced or written to during the call, so the result could mix old and new data. Repeat"
        " the call when nothing writes to it."
    )
