"""Notice input files that change during a call that is not durable: its result would mix old and new data.

Sizes and times tell, which unlike samples cover every byte. Files that the caller has open for writing get new times
without new data, so they are sampled.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from ..system.disks import is_local
from ..system.errors import StorageError
from ..system.platforms import host
from .content import sampled_hash
from .conventions import library_of
from .converted import unconverted
from .inputs import Inputs
from .libraries.views import viewed_dataset
from .source import TokenSource

ZARR_METADATA = ("zarr.json", ".zarray")
# Their members are opened by the first read.
ARCHIVES = (".npz", ".zip")


class ChangeWatch:
    """Remembers the state of input files. ``stack`` closes what it holds open."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._statuses: dict[str, os.stat_result] = {}
        self._samples: dict[str, str] = {}
        self._checks: dict[object, tuple[str, str, Callable[[], bool]]] = {}

    def add(self, inputs: Inputs) -> None:
        """Watch the files of ``inputs``, which are just opened. Raises StorageError if one is not the file it was."""
        # Samples are read from open sources, and those of an earlier pass are closed.
        self._checks = {key: check for key, check in self._checks.items() if isinstance(key, str)}
        for name, converted in inputs.named.items():
            source = unconverted(converted)
            path, array = source.identity.get("path"), getattr(source, "array", None)
            try:
                # A variable of netCDF4 does not tell whether its file is open for writing.
                if getattr(source, "is_writable", False) or library_of(array) == "netCDF4":
                    self._watch_samples(name, str(path or "its file"), source)
                elif isinstance(path, str) and os.path.basename(path) in ZARR_METADATA:
                    self._watch_name(name, os.path.dirname(path))
                elif isinstance(path, str):
                    self._watch_open_file(name, path, source)
                    if path.lower().endswith(ARCHIVES):
                        self._watch_name(name, path)
                else:
                    for path in filter(os.path.exists, _files_of(array)):
                        self._watch_name(name, os.path.abspath(path))
            except FileNotFoundError:
                raise _changed_error(name, str(path)) from None

    def check(self) -> None:
        """Raise StorageError if data that was read may have changed since ``add``."""
        for name, path, is_unchanged in self._checks.values():
            if not is_unchanged():
                raise _changed_error(name, path)

    def _watch_open_file(self, name: str, path: str, source: TokenSource) -> None:
        """The source keeps reading the old file after a rename or removal, so that alone does no harm."""
        if path not in self._statuses:
            descriptor = host.open_for_status(path)
            self._stack.callback(os.close, descriptor)
            self._statuses[path] = before = os.fstat(descriptor)
            changed_ns = host.change_time_ns(descriptor)
            self._checks[path] = name, path, partial(_is_unwritten, descriptor, path, before, changed_ns)
        before, opened = self._statuses[path], (source.identity["size"], source.identity["mtime_ns"])
        if opened != (before.st_size, before.st_mtime_ns) or not os.path.samestat(before, os.stat(path)):
            raise _changed_error(name, path)

    def _watch_name(self, name: str, path: str) -> None:
        """For libraries that open files by name while they read."""
        if (key := f"by name: {path}") not in self._checks:
            before = _state(path)
            self._checks[key] = name, path, lambda: _state(path) == before

    def _watch_samples(self, name: str, path: str, source: TokenSource) -> None:
        before = self._samples.setdefault(name, now := sampled_hash(source))
        if now != before:
            raise _changed_error(name, path)
        self._checks[name, path] = name, path, lambda: sampled_hash(source) == before


def _is_unwritten(descriptor: int, path: str, before: os.stat_result, changed_ns: int) -> bool:
    try:
        has_changed = host.change_time_ns(descriptor) != changed_ns
        now = os.fstat(descriptor)
    except OSError:  # another machine has removed it
        return False
    if (now.st_size, now.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
        return False
    # A writer can set the time of modification back, but not that of the last change, which these also renew.
    facts = [(one.st_nlink, one.st_mode, one.st_uid, one.st_gid) for one in (before, now)]
    with suppress(OSError):
        if facts[0] == facts[1] and os.path.samestat(now, os.stat(path)):
            return not has_changed or not is_local(path)
    return True


def _state(path: str) -> int:
    """Return a number that changes if the file, or any file in the folder, is written, replaced, added or removed."""
    files = (os.path.join(folder, name) for folder, _, names in os.walk(path, followlinks=True) for name in names)
    total = 0
    for file in files if os.path.isdir(path) else (path,):
        with suppress(OSError):
            status = os.stat(file)
            total += hash((file, status.st_size, status.st_mtime_ns))
    return total


def _files_of(array: Any) -> Iterator[str]:
    """Yield the local files and folders from which an array of another library reads, as far as they can be traced."""
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        match library_of(array):
            case "zarr":
                yield os.path.join(array.store.root, array.path)
            case "tensorstore" if array.kvstore.url.startswith("file://"):
                yield array.kvstore.path
            case "netCDF4":
                yield array.group().filepath()
            case "h5py" if (dataset := viewed_dataset(array)) is not None:
                yield from _files_of(dataset)
            case "h5py" if array.file.mode == "r":
                yield array.file.filename
            case "dask":  # it stores what it slices under these keys
                for key in (key for key in array.dask.layers if key.startswith("original-")):
                    yield from _files_of(array.dask[key])
            case "xarray" if hasattr(array, "variable"):
                yield from _files_of(array.variable._data)
            case "xarray":  # lazy indexers around the array of a backend
                yield from _files_of(array.get_array() if hasattr(array, "get_array") else array.array)
            case "h5netcdf":
                yield from _files_of(array._h5ds)


def _changed_error(name: str, path: str) -> StorageError:
    return StorageError(
        f"{name}: {path} was replaced or written to during the call, so the result could mix old and new data. Repeat"
        " the call when nothing writes to it."
    )
