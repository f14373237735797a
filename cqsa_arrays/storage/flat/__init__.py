"""Arrays that lie in a file without HDF5: .npy and safetensors files, and raw elements that a name describes.

They are read by position, like contiguous data sets. Another format of this kind is one more module like ``npy``.
"""

from __future__ import annotations

import math
import os
import stat

import numpy as np

from ...system.errors import ArgumentError
from ..dtypes import element_dtype
from ..layout import LSE_LAYOUTS, Layout, parse_layout
from ..stored_array import WHOLE_FILE, StoredArray
from . import npy, raw, safetensors
from .array import FlatArray, FlatFile

__all__ = ["FlatArray", "FlatFile", "elements", "flat_array", "flat_file", "only_name", "stored"]

_HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"
_START_BYTES = 9
_SHOWN_NAMES = 20


def flat_file(path: str) -> FlatFile | None:
    """Read the header of an .npy or safetensors file. Return None for other files, and for what is not a file.

    Raises StorageError if the header is damaged, or if an array does not lie within the file.
    """
    start = _start(path)
    for form in (npy, safetensors):
        if start is not None and form.is_format(path, start):
            return form.read(path)
    return None


def only_name(path: str) -> str | None:
    """Return the name of the array that an .npy file is taken for: its first. None for other files."""
    found = flat_file(path)
    return next(iter(found.arrays)) if found is not None and found.kind == npy.KIND else None


def flat_array(path: str, name: str, argument: str) -> tuple[str, FlatArray] | None:
    """Find the array ``name`` of a file; return the kind of the file and the array, or None if it may be an HDF5 file.

    Raises ArgumentError, naming ``argument``, if there is no such array, and StorageError if the file is damaged.
    """
    found = flat_file(path)
    if found is None:
        described = raw.described(name)
        if described is None or (_start(path) or _HDF5_SIGNATURE).startswith(_HDF5_SIGNATURE):
            return None
        return raw.KIND, raw.checked(described, path, argument)
    name = name if name == WHOLE_FILE else name.removeprefix("/")
    if name in found.arrays:
        return found.kind, found.arrays[name]
    if WHOLE_FILE in found.arrays:
        remedy = f"Name the file alone, as q, k or v: {path}."
        raise ArgumentError(argument, f"{name} in {path}", "no name, because the file holds a single array", remedy)
    present = ", ".join(sorted(found.arrays)[:_SHOWN_NAMES]) + (", ..." if len(found.arrays) > _SHOWN_NAMES else "")
    remedy = f"Name one that is present: {path}:name."
    found_name = f"{name}, missing in {path}" if name else f"{path} without the name of an array"
    raise ArgumentError(argument, f"{found_name} (present: {present or 'none'})", "an array", remedy)


def stored(path: str, name: str, argument: str, layout: str | Layout | None) -> StoredArray | None:
    """Return the properties of the array ``name`` as an input of attention; None if the file may be an HDF5 file.

    Raises as ``flat_array`` does, and ArgumentError for elements that are not numbers, and for a layout that does not
    fit.
    """
    found = flat_array(path, name, argument)
    if found is None:
        return None
    kind, array = found
    if array.unusable is not None:
        raise ArgumentError(argument, f"{array.unusable} in {path}", "real numbers", "Convert it once with NumPy.")
    element_dtype(array.dtype, argument)
    if array.nbytes == 0:
        raise ArgumentError(argument, f"{path} without any elements", "an array", "Write data to it.")
    status, axes = os.stat(path), _layout(layout or array.layout, len(array.shape), argument)
    return StoredArray(
        path=os.path.abspath(path), name=name if name == WHOLE_FILE else name.removeprefix("/"), shape=array.shape,
        layout=axes, dtype=array.dtype, kind=kind, chunks=None, filters=(),
        offset=array.offset, not_mapped=None, file_size=status.st_size, file_mtime_ns=status.st_mtime_ns,
        opaque=array.opaque, fortran=array.fortran,
    )  # fmt: skip


def _layout(name: str | Layout | None, rank: int, argument: str) -> Layout:
    """The layout ``name``, which may be that of a log-sum-exp, or the default for ``rank`` axes."""
    if isinstance(name, str) and name in LSE_LAYOUTS and len(name) == rank:
        return Layout(name)
    return parse_layout(name, rank, argument)


def elements(path: str, name: str | None, argument: str) -> np.ndarray | None:
    """Read all elements of an array, of any type; None if the file may be an HDF5 file. Raises as ``flat_array``."""
    name = only_name(path) if name is None else name
    found = None if name is None else flat_array(path, name, argument)
    if found is None:
        return None
    array = found[1]
    if array.unusable is not None:
        raise ArgumentError(argument, f"{array.unusable} in {path}", "real numbers", "Convert it with NumPy.")
    values = np.fromfile(path, array.dtype, math.prod(array.shape), offset=array.offset)
    return values.reshape(array.shape, order="F" if array.fortran else "C")


def _start(path: str) -> bytes | None:
    """The first bytes of a file; None if ``path`` is not a file that can be read."""
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):
            return None
        with open(path, "rb") as file:
            return file.read(_START_BYTES)
    except (OSError, ValueError):  # ValueError: a null character in the path
        return None
