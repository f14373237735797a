"""The result of ``cqsa.open``: the arrays of a file, by name."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from ...system.errors import ArgumentError, MissingArrayError, StorageError, one_line
from ...system.tables import html_table
from ...system.units import format_bytes
from ...system.wording import type_phrase
from .. import flat
from ..lookup.inspection import Locking, input_names
from ..parts.patterns import is_pattern
from ..sources.stored_array import WHOLE_FILE, StoredArray
from ..zarr import store as zarr_store
from .disk_array import DiskArray
from .named import Opener
from .references import Reference, parse_reference


class FolderMark(NamedTuple):
    """What identifies a working directory after it was renamed.

    Its inode alone does not, because a new folder may get that of a removed one. So a file that it leads to counts too.
    """

    folder_id: tuple[int, int]  # device and inode
    file: str
    file_inode: int
    file_mtime_ns: int


class OpenedFile:
    """The arrays in a file or in several files, returned by `open`. It keeps no file open itself.

    Get a `DiskArray` as an attribute, such as ``file.q``, or by its path, such as ``file["/group/name"]``. An unknown
    name raises an AttributeError that lists the arrays in the file. ``name in file`` tells whether the file has such an
    array, or each of its parts does. If the file or a link in it cannot be read, that raises StorageError.

    A relative path keeps referring to the folder in which it was opened, also after ``os.chdir`` or pickling. If
    that folder is gone, as on a worker with another mount, asking for a further array raises StorageError.
    """

    # The files of a list, or the one file or pattern. Pickles of earlier releases have only the path.
    _files: Sequence[Reference] = ()
    # The working directory in which they were opened. Pickles of earlier releases lack it, and use the present one.
    _folder: str | None = None
    # Inodes mean nothing on another machine, so a pickle has no mark.
    _folder_mark: FolderMark | None = None

    def __init__(
        self, path: str, arrays: Mapping[str, DiskArray], layout: str | None, locking: Locking, follow_links: bool,
        files: Sequence[Reference] = (), folder_mark: FolderMark | None = None,
    ) -> None:  # fmt: skip
        self.path = path
        self._files = files
        self._folder = _working_directory()
        self._folder_mark = folder_mark
        self._arrays = dict(arrays)
        self._layout = layout
        self._locking = locking
        self._follow_links = follow_links

    def __getattr__(self, name: str) -> DiskArray:
        if name.startswith("_"):  # Python and notebooks look for such names
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return self[name]

    def __getitem__(self, name: str) -> DiskArray:
        name = name.lstrip("/")
        if name not in self._arrays:
            try:
                opener = Opener(self._layout, self._locking, name, self._follow_links)
                self._arrays[name] = _open(opener, self._references(), f"/{name}")
            except ArgumentError as error:
                raise MissingArrayError.like(error) from error
        return self._arrays[name]

    def __contains__(self, name: object) -> bool:
        if not isinstance(name, str):
            return False
        name = name.lstrip("/")
        if name in self._arrays:
            return True
        opener = Opener(self._layout, self._locking, name, self._follow_links)
        return all(opener.finds(file.path, f"/{name}") for file in self._references())

    def __getstate__(self) -> dict[str, Any]:
        state = {**vars(self), "_folder": self._present_folder()}
        state.pop("_folder_mark", None)
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)

    def __iter__(self) -> Iterator[str]:
        """Yield those of "q", "k" and "v" that the file has, and the names of other arrays that were accessed."""
        return iter(self._arrays)

    def __dir__(self) -> list[str]:
        return sorted(["path", *self._arrays])

    def _present_folder(self) -> str | None:
        """Return the folder in which it was opened. If that is still the working directory, its name may be new."""
        mark = self._folder_mark
        if mark is not None and mark == _mark_working_directory(mark.file):
            return _working_directory()
        return self._folder

    def _references(self) -> Sequence[Reference]:
        """Return its files as the user has named them, or by absolute paths if the working directory has changed."""
        files = self._files or [Reference(self.path, None, False)]
        folder = self._present_folder()
        if folder is None or folder == _working_directory():
            return files
        is_relative = not all(os.path.isabs(file.path) for file in files)
        if is_relative and not os.path.isdir(folder):  # as a pattern, its name might match another folder
            raise StorageError(f"{self.path} was opened in {folder}, which no longer exists. Open it again.")
        return [file._replace(path=os.path.join(folder, file.path)) for file in files]

    def _described(self) -> dict[str, StoredArray]:
        return {name: array.stored for name, array in self._arrays.items()}

    def _repr_html_(self) -> str:
        rows = [
            (name, array.layout, " x ".join(map(str, array.shape)), array.dtype.name, format_bytes(array.nbytes))
            for name, array in self._described().items()
        ]
        return html_table(self.path, rows, ("name", "layout", "shape", "type", "size"))

    def __repr__(self) -> str:
        shown = [f"{name} {array.layout}{array.shape} {array.dtype.name}" for name, array in self._described().items()]
        return f"<OpenedFile {one_line(self.path)}: {', '.join(shown) or 'no q, k or v in its root'}>"


def _working_directory() -> str | None:
    """Return the working directory; None if it was removed."""
    try:
        return os.getcwd()
    except OSError:
        return None


def _working_directory_id() -> tuple[int, int] | None:
    """Return the device and the inode of the working directory; None if the system does not tell."""
    try:
        status = os.stat(os.curdir)
    except OSError:
        return None
    return (status.st_dev, status.st_ino) if status.st_ino else None


def _mark_working_directory(file: str) -> FolderMark | None:
    """Return the mark of the working directory, with the help of ``file``; None if the system does not tell."""
    folder_id = _working_directory_id()
    if folder_id is None:
        return None
    try:
        status = os.stat(file)
    except OSError:
        return None
    return FolderMark(folder_id, file, status.st_ino, status.st_mtime_ns)


Paths = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]
"""A file, a pattern, or a list of these."""


def open_file(
    path: Paths, *, layout: str | None = None, locking: Locking = None, follow_links: bool = False,
    output: str | None = None,
) -> OpenedFile | DiskArray:  # fmt: skip
    """Open the arrays of a file, or a single one: that of an .npy file, or the one that ``path`` names.

    A pattern or a list names the parts of these arrays. No pattern matches the file ``output``.

    No elements are read, and the file does not stay open.

    External links are followed to files in the same folder or below it; with ``follow_links``, to any file. Raises
    ArgumentError if /q, /k or /v exists but cannot be an input of attention, and StorageError for a file that cannot be
    read. Warns about filters that are not installed: arrays that need them cannot be read.
    """
    files = [parse_reference(text, locking) for text in _texts(path)]
    opener = Opener(layout, locking, "path", follow_links, output)
    first = files[0].path
    if files[0].name is None and is_pattern(first):
        first = opener.first_input(first)
    if any(file.name is not None for file in files) or _is_one_array(first):
        return _open(opener, files, None)
    arrays = {
        name: _open(opener._replace(argument=name), files, f"/{spelled}")
        for name, spelled in input_names(first, locking).items()
    }
    # Warn once for each reason, and name the first array that has it.
    label_by_reason = {array.stored.unreadable: array.stored.label for array in reversed(arrays.values())}
    for reason, label in label_by_reason.items():
        if reason is not None:
            warnings.warn(one_line(f"{label} cannot be read: {reason}."), stacklevel=5)
    return OpenedFile(files[0].path, arrays, layout, locking, follow_links, files, _mark_working_directory(first))


def _texts(path: Paths) -> list[str]:
    """Return the items of a list of paths, or the only one. Raises ArgumentError for other lists."""
    if isinstance(path, (Iterator, Set)):  # such as ``Path.glob``, whose order depends on the disk
        remedy = 'Pass a list, or a pattern such as "run/part-*.h5".'
        raise ArgumentError("path", type_phrase(path), "the names of the parts in their order", remedy)
    if isinstance(path, (str, bytes, os.PathLike)):
        return [os.fspath(path)]
    if getattr(path, "ndim", None) == 1 and hasattr(path, "tolist"):  # as from np.sort, or a column of a table
        path = path.tolist()
    if not isinstance(path, (list, tuple)):
        expected = "the name of a file, a pattern, or a list of these"
        raise ArgumentError("path", type_phrase(path), expected, "Pass arrays to the operations directly.")
    others = [item for item in path if not isinstance(item, (str, os.PathLike))]
    if others or not path:
        found = f"a list that contains {type_phrase(others[0])}" if others else "an empty list"
        raise ArgumentError("path", found, "the names of the parts", 'Pass a list such as ["a.h5:/x", "b.h5:/x"].')
    return list(map(os.fspath, path))


def _is_one_array(path: str) -> bool:
    return flat.only_name(path) is not None or (
        not zarr_store.is_group(path) and zarr_store.names(path) == [WHOLE_FILE]
    )


def _open(opener: Opener, files: Sequence[Reference], name: str | None) -> DiskArray:
    """Open the array of these files. ``name`` is that in the files whose reference has none."""
    references = [file._replace(name=name) if file.name is None else file for file in files]
    return opener.array(references[0]) if len(references) == 1 else opener.listed(references)


def open_raw(
    path: Paths,
    shape: int | Sequence[int] | None,
    dtype: Any,
    *,
    offset: int | None = None,
    layout: str | None = None,
) -> DiskArray:
    """Open a file of plain elements, in C order from byte ``offset`` on.

    Raises ArgumentError unless they are an array of that ``shape`` and ``dtype``, and StorageError if the file is
    shorter.
    """
    lengths = (shape,) if isinstance(shape, int) else tuple(shape or ())
    with suppress(TypeError):
        dtype = np.dtype(dtype or "V").name
    name = flat.raw.name_of(lengths, str(dtype), offset or 0)
    if flat.raw.described(name) is None:
        found = f"shape {shape}, dtype {dtype!r}, offset {offset!r}"
        expected = "lengths, the name of a type such as 'float16', and bytes to skip"
        sentence = f"shape {shape}, dtype {dtype!r} and offset {offset!r} do not describe a raw file"
        remedy = "Pass the lengths, a type such as 'float16', and the bytes to skip. For other files, leave them out."
        raise ArgumentError("shape", found, expected, remedy, sentence=sentence)
    return _open(Opener(layout, argument="path"), [Reference(text, None, False) for text in _texts(path)], name)
