"""Create HDF5 files with all disk space allocated, so that elements can be written in place afterwards."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping

import h5py
import numpy as np
from h5py import h5d, h5f, h5p, h5s, h5t

from ...system.errors import START_OVER, StorageError
from ..dtypes import BFLOAT16
from ..reserve import new_file, reserve
from ..stored_array import NewDataset

DATA_ALIGNMENT = 4096
# Name of a scale that has no numbers.
DIMENSION_MARK = "This is a netCDF dimension but not a netCDF variable."


def create_contiguous(
    path: str,
    datasets: list[NewDataset],
    attributes: Mapping[str, object],
    links: Mapping[str, str],
    *,
    sync: bool = True,
) -> list[int]:
    """Create the file ``path`` with contiguous ``datasets``, allocate its disk space, and return their byte offsets.

    ``links`` are additional names for the data sets. On return, the structure, the attributes and the allocation are on
    disk if ``sync``, and the elements are undefined. If the disk is full, raises StorageError with the size needed, and
    leaves no file.
    """
    with new_file(path, sum(new.nbytes for new in datasets), sync=sync) as descriptor:
        with _open_empty(path) as file:
            offsets = [_create_dataset(file, new) for new in datasets]
            for new in datasets:
                _name_dimensions(file, new)
            for name, target in links.items():
                file[name] = file[target]
            write_attributes(file, attributes)
        for new, offset in zip(datasets, offsets, strict=True):
            reserve(descriptor, offset, offset + new.nbytes)
    return offsets


def contiguous_offsets(path: str, datasets: list[NewDataset], marks: Mapping[str, object]) -> list[int]:
    """Return the byte offset of each of ``datasets`` in a file that create_contiguous made for them.

    Raises StorageError if the file is missing, has other data sets, or lacks an attribute in ``marks``.
    """
    try:
        with h5py.File(path, "r", locking=False) as file:  # the job has its own lock
            for name, value in marks.items():
                if file.attrs.get(name) != value:
                    raise StorageError(f"{path}: found {name} = {file.attrs.get(name)}, expected {value}.")
            offsets = []
            for new in datasets:
                found = file[new.name]
                offset = found.id.get_offset()
                if found.shape != new.shape or found.dtype != stored_form(new.dtype)[0] or offset is None:
                    raise StorageError(f"{path}: {new.name} is {found.dtype} {found.shape}, not what was allocated.")
                offsets.append(offset)
        ends = max(offset + new.nbytes for offset, new in zip(offsets, datasets, strict=True))
        if os.path.getsize(path) < ends:
            raise StorageError(f"{path} is truncated.")
    except StorageError as error:
        raise StorageError(f"{error} It is not the file of this job. ", START_OVER) from None
    except (OSError, RuntimeError, KeyError) as error:
        raise StorageError(f"{path}: the unfinished output cannot be read: {error}. ", START_OVER) from error
    return offsets


def write_attributes(target: h5py.HLObject, attributes: Mapping[str, object]) -> None:
    """Write ``attributes`` to ``target``. Dicts, lists and None are stored as JSON text."""
    for name, value in attributes.items():
        target.attrs[name] = value if isinstance(value, (str, int, float, bool)) else json.dumps(value)


def stored_form(dtype: np.dtype) -> tuple[np.dtype, dict[str, object]]:
    """The type in which HDF5 stores elements of ``dtype``, and the attributes that tell the original type.

    bfloat16 is stored as uint16 bits, which every version of HDF5 can read.

    >>> stored_form(np.dtype("f4"))
    (dtype('float32'), {})
    """
    return (np.dtype("u2"), {"dtype": "bfloat16"}) if dtype == BFLOAT16 else (dtype, {})


def _open_empty(path: str) -> h5py.File:
    """Truncate the file ``path`` and open it. Unlike those of h5py before 3.15, its root group has no times."""
    creation, access = h5p.create(h5p.FILE_CREATE), h5p.create(h5p.FILE_ACCESS)
    creation.set_obj_track_times(False)  # so that the same job gives the same bytes
    access.set_libver_bounds(h5f.LIBVER_V18, h5f.LIBVER_V110)  # plans, attributes over 64 KiB, need HDF5 1.8
    access.set_alignment(DATA_ALIGNMENT, DATA_ALIGNMENT)
    access.set_fclose_degree(h5f.CLOSE_STRONG)
    access.set_file_locking(False, True)  # no other process uses the file yet, and some disks have no locks
    return h5py.File(h5f.create(os.fsencode(path), h5f.ACC_TRUNC, fcpl=creation, fapl=access))


def _create_dataset(file: h5py.File, new: NewDataset) -> int:
    """Create a contiguous data set without writing elements; return its byte offset in the file."""
    stored, marks = stored_form(new.dtype)
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_layout(h5d.CONTIGUOUS)
    properties.set_alloc_time(h5d.ALLOC_TIME_EARLY)
    properties.set_fill_time(h5d.FILL_TIME_NEVER)
    properties.set_obj_track_times(False)
    space = h5s.create_simple(new.shape)
    made = h5d.create(file.id, new.name.encode(), h5t.py_create(stored, logical=True), space, properties)
    write_attributes(h5py.Dataset(made), {**marks, **new.attributes})
    return made.get_offset()


def _name_dimensions(file: h5py.File, new: NewDataset) -> None:
    """Name the dimensions of a data set as netCDF-4 does, so that xarray and netCDF's library show them.

    A dimension is a data set without elements, marked as a scale: Appendix C of the NetCDF users' guide.
    """
    made = file[new.name]
    for axis, (name, length) in enumerate(zip(new.dimensions, new.shape, strict=bool(new.dimensions))):
        if (place := f"/{name}") not in file:
            properties = h5p.create(h5p.DATASET_CREATE)
            properties.set_obj_track_times(False)
            h5d.create(file.id, place.encode(), h5t.IEEE_F32BE, h5s.create_simple((length,)), properties)
            file[place].make_scale(f"{DIMENSION_MARK} {length:10d}")
        made.dims[axis].attach_scale(file[place])
