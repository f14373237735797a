"""Arrays in files, as users see them: open("qkv.h5").q can be sliced, and passed as an input of attention."""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from ..system.errors import ArgumentError, StorageError, as_storage_error, one_line
from ..system.forks import preload
from ..system.tables import grid_drawing, html_table
from ..system.units import format_bytes
from . import flat
from .archives import open_data
from .contiguous import ContiguousSource, TransposedSource
from .converted import with_missing
from .layout import Layout
from .libraries.sliced import read_slice
from .signatures import refuse_other_format
from .source import TokenSource
from .stored_array import StoredArray
from .zarr import store as zarr_store

if TYPE_CHECKING:
    import h5py

Locking = bool | str | None
"""h5py's ``locking``: True, False, "best-effort", or None for HDF5's default. Locks hang on some network disks."""

SPELLINGS = (("Q", "K", "V"), ("query", "key", "value"), ("queries", "keys", "values"))
"""Other names of q, k and v. They count only as a whole set, in a file that has none of q, k and v."""


class DiskArray:
    """An array in a file, read when it is sliced. The file does not stay open.

    Indexing works as in NumPy; arrays in Zarr stores take the keys that zarr takes. Slices of contiguous data are
    read-only views of a memory map; slices of other data are copies. Pickling stores the location of the data, a few
    hundred bytes, so that an array can be sent to other processes that see the same file. Reading raises StorageError
    if the file was removed or changed after it was opened; of a Zarr array, only its metadata are watched.

    >>> q = open_file("qkv.h5").q                                     # doctest: +SKIP
    >>> q.shape, q.dtype, q[0, 0, :2].shape                           # doctest: +SKIP
    ((1, 8, 4096, 64), dtype('float16'), (2, 64))
    """

    def __init__(self, stored: StoredArray, locking: Locking = None) -> None:
        self.stored = stored
        self.locking = locking  # passed to h5py whenever the file is opened
        self._map: np.memmap | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        """Lengths of the axes, in the order of ``layout``."""
        return self.stored.shape

    @property
    def dtype(self) -> np.dtype:
        """Element type. For bfloat16 this is the type of ml_dtypes, however the elements are stored."""
        return self.stored.dtype

    @property
    def ndim(self) -> int:
        return len(self.stored.shape)

    @property
    def layout(self) -> Layout:
        """The order of the axes."""
        return self.stored.layout

    @property
    def nbytes(self) -> int:
        """Bytes of all elements."""
        return math.prod(self.shape) * self.dtype.itemsize

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, key: Any) -> np.ndarray:
        if self.stored.offset is not None:
            return self._mapped().view(np.ndarray)[key]
        self._check_readable()
        if self.stored.kind in zarr_store.KINDS:
            array = zarr_store.open_array(self.stored.path, self.stored.name, self.stored.label)
            return read_slice(array, key, self.stored.label)
        from .h5.indexing import read_selection
        from .h5.links import encoded

        with opened(self.stored.path, self.locking) as file:
            return read_selection(file[encoded(self.stored.name)], key, self.dtype)

    def __array__(self, dtype: np.dtype | None = None, copy: bool | None = None) -> np.ndarray:
        return np.array(self[...], dtype=dtype, copy=copy)

    def __repr__(self) -> str:
        if self.stored.unreadable is not None:
            how = f"not readable: {self.stored.unreadable}"
        elif self.stored.offset is not None:
            how = "memory-mapped"
        else:
            how = f"read by blocks: {self.stored.not_mapped}"
        return f"<DiskArray {one_line(self.stored.label)} {self.layout}{self.shape} {self.dtype.name}, {one_line(how)}>"

    def _repr_html_(self) -> str:
        """A table with a drawing of the chunks, for notebooks."""
        stored = self.stored
        how = "memory-mapped" if stored.offset is not None else f"read by blocks: {stored.not_mapped}"
        rows = [
            ("axes", stored.layout.axes), ("shape", " x ".join(map(str, self.shape))), ("type", self.dtype.name),
            ("size", format_bytes(self.nbytes)), ("storage", stored.unreadable or how),
        ]  # fmt: skip
        if not stored.chunks:
            return html_table(stored.label, rows)
        rows.append(("chunks", " x ".join(map(str, stored.chunks))))
        return html_table(stored.label, rows) + grid_drawing(self.shape, stored.chunks)

    def __reduce__(self) -> tuple[type[DiskArray], tuple[StoredArray, Locking]]:
        """Pickle the location of the array without its elements: another process opens the file again."""
        return type(self), (self.stored, self.locking)

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Read a pickle of dc534db, which holds the attributes."""
        DiskArray.__init__(self, state["stored"], state["_locking"])

    def in_layout(self, layout: Layout) -> DiskArray:
        """The same array, with its axes interpreted as ``layout``."""
        return DiskArray(replace(self.stored, layout=layout), self.locking)

    def source(self) -> TokenSource:
        """Open a token source for this array; the caller closes it. Raises StorageError if the file has changed."""
        self._check_readable()
        return with_missing(self._open_source(), self.stored.missing_marks, self.stored.label)

    def _open_source(self) -> TokenSource:
        if self.stored.offset is not None:
            has_rows = self.layout.has_rows and not self.stored.fortran
            return ContiguousSource(self.stored) if has_rows else TransposedSource(self.stored)
        if self.stored.kind in zarr_store.KINDS:
            return zarr_store.source(self.stored)
        from .h5.chunked import open_chunked

        return open_chunked(self.stored, self.locking)

    def _mapped(self) -> np.memmap:
        """A memory map of the whole data set, created on first use."""
        if self._map is None:
            self._check_readable()
            assert self.stored.offset is not None
            order: Literal["C", "F"] = "F" if self.stored.fortran else "C"
            path = self.stored.path
            member = self.stored.compressed_member
            with as_storage_error(f"{self.stored.label}: cannot be mapped"), open_data(path, member) as file:
                self._map = np.memmap(file, self.dtype, "r", self.stored.offset, self.shape, order)
        return self._map

    def _check_readable(self) -> None:
        """Raise StorageError if a filter is missing, or if the file has changed: offsets may be out of date."""
        self.stored.check_readable()
        with as_storage_error(self.stored.label, "The file is no longer accessible."):
            status = os.stat(self.stored.path)
        if (status.st_size, status.st_mtime_ns) != (self.stored.file_size, self.stored.file_mtime_ns):
            raise StorageError(f"{self.stored.label}: the file has changed since it was opened. Open it again.")


def dataset(
    reference: str,
    *,
    layout: str | None = None,
    locking: Locking = None,
    argument: str = "array",
    follow_links: bool = False,
) -> DiskArray:
    """Open one array: "file.h5:/path", "file.safetensors:name", "file.npy", "store.zarr/name", or a raw file.

    Raises as open_file does, naming ``argument``.

    >>> dataset("model.h5:/layers/0/q")                               # doctest: +SKIP
    """
    path, name = resolve_reference(reference, argument)
    return dataset_in(path, name, layout=layout, locking=locking, argument=argument, follow_links=follow_links)


def resolve_reference(reference: str, argument: str) -> tuple[str, str]:
    """Return the file and the name of an array. Except in HDF5, the only array of a file needs no name."""
    path, name = split_reference(reference)
    if name is not None:
        return path, name
    if not os.path.exists(path):
        remedy = "Check the path, and name a data set after its file, such as file.h5:/q."
        raise ArgumentError(argument, f"{reference!r}, which does not exist", "an existing file", remedy)
    names = array_names(path)
    if names is not None:
        if len(names) == 1:
            return path, names[0]
        return path, flat.only_name(path) or ""  # opening "" raises an error that lists the names
    refuse_other_format(path)
    remedy = f"Name the data set after the file, such as file.h5:/q, or say what a raw file holds: {flat.raw.EXAMPLE}."
    raise ArgumentError(argument, repr(reference), "an existing file and a data set in it", remedy)


def array_names(path: str) -> list[str] | None:
    """Return the names of all arrays of a file; None if it may be an HDF5 file."""
    shards = flat.read_index(path)
    if shards is not None:
        return list(shards)
    header = flat.flat_file(path)
    if header is not None:
        return list(header.arrays)
    return zarr_store.names(path)


def input_names(path: str, locking: Locking) -> dict[str, str]:
    """Map each of "q", "k" and "v" that a file has in its root to its name there. See ``SPELLINGS``."""
    candidates = set("qkv").union(*SPELLINGS)
    if zarr_store.is_group(path):  # its arrays may be symbolic links, which are not listed
        names = [name for name in candidates if zarr_store.metadata_file(path, name) is not None]
    elif (listed := array_names(path)) is not None:
        names = listed
    else:
        with opened(path, locking) as file:
            root = file["/"]
            names = [name for name in candidates if root.id.links.exists(name.encode())]
    usual = {name: name for name in "qkv" if name in names}
    complete = [spelling for spelling in SPELLINGS if set(spelling) <= set(names)]
    if not usual and len(complete) == 1:
        return dict(zip("qkv", complete[0], strict=True))
    return usual


def dataset_in(
    path: str,
    name: str,
    *,
    layout: str | Layout | None = None,
    locking: Locking = None,
    argument: str = "array",
    follow_links: bool = False,
    undecoded: bool = False,
) -> DiskArray:
    """Open the array ``name`` of the file ``path``, which may contain any characters. Raises as open_file does.

    The sources of an ``undecoded`` array give the stored values, and ignore scales, offsets and fill values.
    """

    def inspect_array(path: str, name: str) -> StoredArray:
        """Find the array through an index of shards or external links, and return its properties."""
        visited: list[str] = []  # the files that lead to the one with the array
        shard = flat.shard_of(path, name, argument)
        if shard != path:
            visited.append(os.path.abspath(path))
            path = shard
        # Try the flat formats (.npy, safetensors, ...), then Zarr. Each returns None for a file of another format.
        stored = flat.stored(path, name, argument, layout)
        if stored is None:
            stored = zarr_store.stored(path, name, argument, layout, undecoded)
        while stored is None:  # HDF5: each iteration opens one file
            with opened(path, locking) as file:
                from .h5.links import External, find, follow
                from .h5.stored import inspect

                target = find(file, name, argument)
                if isinstance(target, External):
                    visited.append(os.path.abspath(path))
                    path = follow(target, path, visited, anywhere=follow_links)
                    name = target.name
                else:
                    stored = inspect(target, argument, layout, undecoded)
        return replace(stored, linked_from=tuple(visited))

    try:
        return DiskArray(inspect_array(path, name), locking)
    except ArgumentError:
        # The file may spell q, k and v differently, such as "query".
        usual = name.lstrip("/")
        if usual not in ("q", "k", "v"):
            raise
        spelled = input_names(path, locking).get(usual, usual)
        if spelled == usual:
            raise
    return DiskArray(inspect_array(path, f"/{spelled}"), locking)


def split_reference(reference: str) -> tuple[str, str | None]:
    """Split "file.h5:/path" into file and data set. The data set is None if the text is itself the name of a file.

    Either part may contain colons: the longest text before a colon that names a file is used.

    >>> split_reference("missing.h5:/q")
    ('missing.h5', '/q')
    """
    if _is_store(reference):
        return reference, None
    colons = [i for i, letter in enumerate(reference) if letter == ":"]
    for i in reversed(colons):
        if _is_store(reference[:i]):
            # On Windows, a Path turns the slashes of the data set's name into backslashes.
            return reference[:i], reference[i + 1 :].replace(os.sep, "/")
    drive, rest = os.path.splitdrive(reference)  # on Windows, the colon of "C:" names no data set
    path, colon, name = rest.rpartition(":")
    return (drive + path, name) if colon else (reference, None)


def _is_store(path: str) -> bool:
    return os.path.isfile(path) or zarr_store.is_store(path)


def check_locking(locking: object, argument: str = "locking") -> None:
    """Raise ArgumentError if h5py does not accept ``locking``."""
    if not (locking is None or isinstance(locking, bool) or locking == "best-effort"):
        remedy = "Pass False for files on disks without locks."
        raise ArgumentError(argument, repr(locking), "True, False, 'best-effort' or None", remedy)


@contextmanager
def opened(path: str, locking: Locking) -> Iterator[h5py.File]:
    """Open the file at ``path`` for reading in h5py. Errors of h5py are raised as StorageError."""
    for name in ("links", "slabs", "stored", "chunked"):
        preload(f"cqsa_arrays.storage.h5.{name}")
    from .h5.slabs import open_for_reading

    check_locking(locking)
    with as_storage_error(path, "Check the path.", (OSError, ValueError)):  # a null character or a lone surrogate
        mode = os.stat(path).st_mode
    if not stat.S_ISREG(mode):
        what = "a directory" if stat.S_ISDIR(mode) else "not a regular file"
        raise StorageError(f"{path} is {what}; expected an HDF5 file. Name the file itself.")
    with as_storage_error(f"{path} is damaged", kinds=(OSError, RuntimeError)), open_for_reading(path, locking) as file:
        yield file
