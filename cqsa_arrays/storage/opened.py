"""The result of ``cqsa.open``: the arrays of a file, by name."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from ..system.errors import ArgumentError, MissingArrayError, one_line
from ..system.tables import html_table
from ..system.units import format_bytes
from . import flat
from .disk_array import DiskArray, Locking, dataset, dataset_in, input_names, split_reference
from .stored_array import WHOLE_FILE
from .zarr import store as zarr_store


class OpenedFile:
    """The arrays in one file: ``file.q`` or, for any name, ``file["/group/name"]``.

    An unknown name raises AttributeError, which lists the arrays of the file. The file does not stay open.
    """

    def __init__(
        self, path: str, arrays: Mapping[str, DiskArray], layout: str | None, locking: Locking, follow_links: bool
    ) -> None:
        self.path = path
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
                self._arrays[name] = dataset_in(
                    self.path, f"/{name}", layout=self._layout, locking=self._locking, argument=name,
                    follow_links=self._follow_links,
                )  # fmt: skip
            except ArgumentError as error:
                raise MissingArrayError(error.argument, error.found, error.expected, error.remedy) from error
        return self._arrays[name]

    def __iter__(self) -> Iterator[str]:
        """Yield those of "q", "k" and "v" that the file has, and the names of other arrays that were accessed."""
        return iter(self._arrays)

    def __dir__(self) -> list[str]:
        return sorted(["path", *self._arrays])

    def _repr_html_(self) -> str:
        rows = [
            (name, array.layout, " x ".join(map(str, array.shape)), array.dtype.name, format_bytes(array.nbytes))
            for name, array in self._arrays.items()
        ]
        return html_table(self.path, rows, ("name", "layout", "shape", "type", "size"))

    def __repr__(self) -> str:
        shown = [f"{name} {array.layout}{array.shape} {array.dtype.name}" for name, array in self._arrays.items()]
        return f"<OpenedFile {one_line(self.path)}: {', '.join(shown) or 'no q, k or v in its root'}>"


def open_file(
    path: str | os.PathLike[str], *, layout: str | None = None, locking: Locking = None, follow_links: bool = False
) -> OpenedFile | DiskArray:
    """Open the arrays of a file, or a single one: that of an .npy file, or the one that ``path`` names.

    No elements are read, and the file does not stay open.

    External links are followed to files in the same folder or below it; with ``follow_links``, to any file. Raises
    ArgumentError if /q, /k or /v exists but cannot be an input of attention, and StorageError for a file that cannot be
    read. Warns about filters that are not installed: arrays that need them cannot be read.
    """
    path = os.fspath(path)
    if split_reference(path)[1] is not None:
        return dataset(path, layout=layout, locking=locking, argument="path", follow_links=follow_links)
    if flat.only_name(path) is not None or (not zarr_store.is_group(path) and zarr_store.names(path) == [WHOLE_FILE]):
        return dataset(path, layout=layout, argument="path")
    arrays = {
        name: dataset_in(path, f"/{spelled}", layout=layout, locking=locking, argument=name, follow_links=follow_links)
        for name, spelled in input_names(path, locking).items()
    }
    # Warn once for each reason, and name the first array that has it.
    label_by_reason = {array.stored.unreadable: array.stored.label for array in reversed(arrays.values())}
    for reason, label in label_by_reason.items():
        if reason is not None:
            warnings.warn(one_line(f"{label} cannot be read: {reason}."), stacklevel=3)
    return OpenedFile(path, arrays, layout, locking, follow_links)


def open_raw(
    path: str | os.PathLike[str],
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
        raise ArgumentError("shape", found, expected, "They say what a raw file holds. Leave them out for others.")
    return dataset_in(os.fspath(path), name, layout=layout, argument="path")
