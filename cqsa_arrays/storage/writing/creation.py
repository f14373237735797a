"""Create files with all disk space allocated, so that a full disk is detected before the work and not during it."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from ...system.binary_tables import BinaryTable
from ...system.disks import (
    NO_ROOM_ERRNOS,
    SEPARATORS,
    absolute_path,
    free_disk_bytes,
    require_free_space,
    sync_directory,
    write_all,
)
from ...system.errors import FREE_SPACE, START_OVER, CqsaError, StorageError
from ...system.lazy_loading import LazyModule
from ...system.platforms import host
from ...system.units import format_bytes
from ..base.dtypes import SLICE_BYTES
from ..base.output_names import table_name
from ..base.signatures import WRITE_AGAIN
from ..flat import flat_file, npy, safetensors
from ..flat.array import FlatArray, check_end
from ..metadata.coordinate_variable import Variable
from ..sources.stored_array import Output
from .leftovers import needs_mark, write_mark

if TYPE_CHECKING:
    from ..h5 import create as hdf5
else:
    hdf5 = LazyModule("..h5.create", __package__)

# The format of the unfinished file, by the extension of an output. All others are HDF5.
FLAT_FORMATS = {".npy": npy, ".safetensors": safetensors, ".zarr": npy}
NETCDF_EXTENSIONS = (".nc", ".nc4")


def extension_of(path: str) -> str:
    """Return the extension of a file or folder in lower case."""
    return os.path.splitext(path.rstrip(SEPARATORS))[1].lower()


def is_netcdf_name(path: str) -> bool:
    """Whether an output of this name is an HDF5 file that netCDF's library must be able to open."""
    return extension_of(path) in NETCDF_EXTENSIONS


def has_named_dimensions(path: str) -> bool:
    """Whether an output of this name can have named dimensions and coordinates: it is HDF5, netCDF or Zarr."""
    return extension_of(path) not in (".npy", ".safetensors")


def stored_bytes(outputs: Sequence[Output], tables: Sequence[BinaryTable]) -> int:
    """Return the size of the arrays of a file, without its coordinates."""
    return sum(output.size_bytes for output in outputs) + sum(table.size_bytes for table in tables)


def create_contiguous(
    part: str, extension: str, outputs: Sequence[Output], attributes: Mapping[str, object], links: Mapping[str, str],
    *, sync: bool, coordinates: Sequence[Variable] = (), tables: Sequence[BinaryTable] = (), allowed_bits: int = 0o777,
) -> list[int]:  # fmt: skip
    """Create the file ``part`` in the format of ``extension``, and return the byte offsets of its ``outputs``.

    ``links`` are further names of datasets, and only HDF5 has them and the ``coordinates``. On return, all but the
    elements of the outputs is on disk if ``sync``. If the disk is full, raises StorageError with the size needed.
    After an error or an interrupt, no file is left. The file has no permissions but ``allowed_bits``.
    """
    size_bytes = stored_bytes(outputs, tables)
    if extension not in FLAT_FORMATS:
        size_bytes += sum(math.prod(variable.shape) * variable.dtype.itemsize for variable in coordinates)
    try:
        require_free_space(os.path.dirname(part), size_bytes)
        with ExitStack() as undo:
            descriptor = host.open_file(part, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o666 & allowed_bits)
            undo.callback(host.remove, part)  # O_EXCL ensures that the file is ours
            with open(descriptor, "wb", buffering=0):  # only to close the descriptor
                if extension in FLAT_FORMATS:
                    offsets = _write_flat_file(descriptor, extension, outputs, attributes, tables)
                else:
                    offsets = hdf5.write_structure(
                        part, outputs, attributes, links, partial(_allocate, descriptor), coordinates, tables,
                        is_netcdf=extension in NETCDF_EXTENSIONS,
                    )  # fmt: skip
                if needs_mark(attributes):
                    write_mark(descriptor, os.SEEK_END)
                if sync:
                    host.sync_file(descriptor)
                    sync_directory(os.path.dirname(part))
            undo.pop_all()
    except (OSError, RuntimeError) as error:  # h5py reports a full disk on closing as a RuntimeError
        raise no_room_error(part, size_bytes, error) from error
    return offsets


def _allocate(descriptor: int, output: Output, offset: int) -> None:
    """Reserve the space of ``output``. Call this before anything is written behind it.

    A write beyond the end makes NTFS and exFAT fill the gap with zeros, in one call that cannot be interrupted.
    """
    try:
        write_mark(descriptor, os.SEEK_SET)  # the header comes last, and the process may be killed before
        reserve(descriptor, offset, offset + output.size_bytes)
    except OSError:
        with suppress(OSError):
            os.ftruncate(descriptor, offset)  # HDF5 needs some space to close the file
        raise


def _write_flat_file(
    descriptor: int, extension: str, outputs: Sequence[Output], attributes: Mapping[str, object],
    tables: Sequence[BinaryTable],
) -> list[int]:  # fmt: skip
    """Allocate the outputs in a flat file, write all else, and return their byte offsets."""
    arrays = {
        output.name: FlatArray(output.physical_shape, output.dtype, 0, layout=output.layout_name) for output in outputs
    }
    arrays |= {table_name(table.name): FlatArray(table.shape, table.dtype, 0) for table in tables}
    content = FLAT_FORMATS[extension].new_file(arrays, attributes)
    output_offsets = content.offsets[: len(outputs)]
    table_offsets = content.offsets[len(outputs) :]
    for output, offset in zip(outputs, output_offsets, strict=True):
        _allocate(descriptor, output, offset)
    for table, offset in zip(tables, table_offsets, strict=True):
        os.lseek(descriptor, offset, os.SEEK_SET)
        write_all(descriptor, table.read().data.cast("B"))
    for position, piece in content.pieces:
        os.lseek(descriptor, position, os.SEEK_SET)
        write_all(descriptor, piece)
    return output_offsets


def contiguous_offsets(part: str, extension: str, outputs: Sequence[Output], marks: Mapping[str, object]) -> list[int]:
    """Return the byte offsets of ``outputs`` in a file that ``create_contiguous`` made for them.

    Raises StorageError if the file is missing, has other arrays, or lacks an attribute in ``marks``.
    """
    try:
        header = flat_file(part) if extension in FLAT_FORMATS else hdf5.read_structure(part, outputs, marks)
        if header is None:
            raise StorageError(f"{part} is missing, or has another format.")
        for name, value in marks.items():
            if header.attributes.get(name) != value:
                raise StorageError(f"{part} has {name} = {header.attributes.get(name)} instead of {value}.")
        for output in outputs:
            array = header.arrays.get(output.name)
            if array is None or (array.shape, array.dtype) != (output.physical_shape, output.dtype):
                raise StorageError(
                    f"{part} has no {output.dtype} array {output.name} of shape {output.physical_shape}."
                )
            check_end(array, part, os.path.getsize(part))
    except CqsaError as error:
        cause = str(error).removesuffix(f" {WRITE_AGAIN}")  # only the job can write it
        raise StorageError(f"{cause} It is not the file of this job. ", START_OVER) from error
    return [header.arrays[output.name].offset for output in outputs]


def require_room(path: str, size_bytes: int) -> None:
    """Raise StorageError unless the disk of the file ``path`` has room for ``size_bytes`` more."""
    try:
        require_free_space(os.path.dirname(path), size_bytes)
    except OSError as error:
        raise no_room_error(path, size_bytes, error) from error


def no_room_error(path: str, needed_bytes: int, error: Exception) -> StorageError:
    """The error for a file of ``needed_bytes`` that cannot be allocated. Its advice depends on the cause."""
    reason = getattr(error, "strerror", None) or error
    failure = f"{path} cannot be allocated: {reason}."
    code = getattr(error, "errno", None)
    if code in (errno.ENOENT, errno.EACCES, errno.EPERM, errno.EROFS):
        return StorageError(f"{failure} Write to another folder.")
    if code == errno.EEXIST:  # or the reply of a file server was lost
        return StorageError(f"{failure} Another call may be writing it. If none is, run this one again.")
    if code is not None and code not in NO_ROOM_ERRNOS:  # h5py may report a full disk without a code
        return StorageError(failure)
    folder = absolute_path(os.path.dirname(path))
    free_bytes = free_disk_bytes(folder)
    free = "" if free_bytes is None else f", which has {format_bytes(free_bytes)} free"
    return StorageError(f"{failure} It needs {format_bytes(needed_bytes)} on the disk of {folder}{free}. ", FREE_SPACE)


def reserve(descriptor: int, start: int, stop: int) -> None:
    """Allocate disk space for the bytes from ``start`` to ``stop`` of an open file. Raises OSError if the disk is full.

    Writes zeros if the system cannot reserve space. Call ``require_free_space`` first.
    """
    if stop > start and host.reserve_space(descriptor, start, stop):
        return
    zeros = bytes(SLICE_BYTES)
    os.lseek(descriptor, start, os.SEEK_SET)
    for position in range(start, stop, SLICE_BYTES):
        write_all(descriptor, zeros[: stop - position])
