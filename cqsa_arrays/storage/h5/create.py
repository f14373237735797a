"""Write the structure of HDF5 files whose elements are written in place afterwards, and read it back."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence

import h5py
import numpy as np
from h5py import h5d, h5f, h5g, h5p, h5s, h5t

from ...system.binary_tables import BinaryTable
from ...system.errors import as_storage_error
from ..base.dtypes import BFLOAT16
from ..base.output_names import TABLE_PIECE, TABLES
from ..flat import FlatArray, FlatFile
from ..metadata.attached import link_attributes, root_attributes
from ..metadata.coordinate_variable import Variable, plain_value
from ..metadata.layout_attribute import layout_attributes
from ..metadata.placeholders import DIMENSION_MARK, is_placeholder
from ..sources.stored_array import Output
from .attributes import write_attributes
from .coordinates import write_coordinate
from .links import H5PY_ERRORS
from .slabs import open_unlocked
from .stored import stored_dtype

DATA_ALIGNMENT = 4096


def write_structure(
    path: str, outputs: Sequence[Output], attributes: Mapping[str, object], links: Mapping[str, str],
    allocate: Callable[[Output, int], None], coordinates: Sequence[Variable] = (), tables: Sequence[BinaryTable] = (),
    *, is_netcdf: bool = False,
) -> list[int]:  # fmt: skip
    """Give the empty file ``path`` a contiguous dataset for each output, and return their byte offsets.

    ``allocate(output, offset)`` is called for each, before HDF5 writes anything behind it.
    """
    with _open_empty(path, is_netcdf) as file:
        offsets = []
        for output in outputs:
            offsets.append(_create_dataset(file, output, is_netcdf))
            allocate(output, offsets[-1])
        written = [variable for variable in coordinates if write_coordinate(file, variable, is_netcdf=is_netcdf)]
        dimension_ids = _create_dimensions(file, outputs, written)
        for output in outputs:
            _attach_dimensions(file[output.name], output.dimensions, dimension_ids)
        for variable in written:
            if variable.dimensions != (variable.name,):
                _attach_dimensions(file[variable.name], variable.dimensions, dimension_ids)
        linking = link_attributes(written, {output.name: output.dimensions for output in outputs})
        for name, own in linking.items():
            write_attributes(file[name], own, is_netcdf=is_netcdf)
        if tables:
            group = _create_group(file, TABLES, is_netcdf)
            if all(output.dimensions for output in outputs):
                _write_tables_as_dimensions(group, tables, len(dimension_ids), is_netcdf)
            else:
                _write_tables_as_attributes(group, tables)
        for name, target in links.items():
            file[name] = file[target]
        dimensions = {variable.name: variable.dimensions for variable in written}
        marks = root_attributes(dimensions, (linking[output.name] for output in outputs))
        write_attributes(file, {**attributes, **marks}, is_netcdf=is_netcdf)
    return offsets


def missing_root_attributes(path: str, outputs: Sequence[Output]) -> dict[str, str]:
    """Return the ``root_attributes`` for an unfinished output that a release has begun without them. Raises OSError."""
    result_names = {output.name for output in outputs}
    with open_unlocked(path) as file:  # the job has its own lock
        copied = [name for name in file if name not in result_names and not is_placeholder(file[name])]
        dimensions = {name: (name,) if file[name].is_scale else () for name in copied}
        return root_attributes(dimensions, (file[name].attrs for name in result_names))


def read_structure(path: str, outputs: Sequence[Output], attribute_names: Iterable[str]) -> FlatFile:
    """Return these attributes of the file, and the contiguous datasets of ``outputs``. Raises StorageError."""
    errors = as_storage_error(f"{path}: the unfinished output cannot be read", kinds=H5PY_ERRORS)
    with errors, open_unlocked(path) as file:  # the job has its own lock
        arrays = {}
        for output in outputs:
            dataset = file[output.name]
            offset = dataset.id.get_offset()
            if offset is not None:
                arrays[output.name] = FlatArray(dataset.shape, stored_dtype(dataset, "out"), offset)
        return FlatFile("HDF5", arrays, {name: plain_value(file.attrs.get(name)) for name in attribute_names})


def stored_form(output: Output, *, is_netcdf: bool = False) -> tuple[np.dtype, dict[str, object]]:
    """Return the type in which HDF5 stores ``output``, and the attributes that tell its layout and original type.

    bfloat16 is stored as uint16 bits, which every version of HDF5 can read.
    """
    layout = layout_attributes(
        output.layout_name, output.dimensions, output.physical_shape, is_plain_hdf5=not is_netcdf
    )
    attributes = {**layout, **output.attributes}
    if output.dtype == BFLOAT16:
        return np.dtype("u2"), {"dtype": "bfloat16", **attributes}
    return output.dtype, attributes


def _open_empty(path: str, is_netcdf: bool) -> h5py.File:
    """Truncate the file ``path`` and open it. Its root group stores no times, which h5py before 3.15 would add."""
    creation = h5p.create(h5p.FILE_CREATE)
    access = h5p.create(h5p.FILE_ACCESS)
    creation.set_obj_track_times(False)  # so that the same job gives the same bytes
    if is_netcdf:  # without this, netCDF's library can read the file, but cannot add to it
        creation.set_link_creation_order(h5p.CRT_ORDER_TRACKED | h5p.CRT_ORDER_INDEXED)
        creation.set_attr_creation_order(h5p.CRT_ORDER_TRACKED | h5p.CRT_ORDER_INDEXED)
    access.set_libver_bounds(h5f.LIBVER_V18, h5f.LIBVER_V110)  # attributes over 64 KiB, such as plans, need HDF5 1.8
    access.set_alignment(DATA_ALIGNMENT, DATA_ALIGNMENT)
    access.set_fclose_degree(h5f.CLOSE_STRONG)
    access.set_file_locking(False, True)  # no other process uses the file yet, and some disks have no locks
    return h5py.File(h5f.create(os.fsencode(path), h5f.ACC_TRUNC, fcpl=creation, fapl=access))


def _create_dataset(file: h5py.File, output: Output, is_netcdf: bool) -> int:
    """Create a contiguous dataset without writing elements; return its byte offset in the file."""
    dtype, attributes = stored_form(output, is_netcdf=is_netcdf)
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_layout(h5d.CONTIGUOUS)
    properties.set_alloc_time(h5d.ALLOC_TIME_EARLY)
    properties.set_fill_time(h5d.FILL_TIME_NEVER)
    properties.set_obj_track_times(False)
    if is_netcdf:
        properties.set_attr_creation_order(h5p.CRT_ORDER_TRACKED | h5p.CRT_ORDER_INDEXED)
    if is_netcdf and dtype.kind == "f":  # netCDF's readers do not take NaN for missing unless it is declared
        attributes = {"_FillValue": np.full(1, np.nan, dtype), **attributes}
    if is_netcdf and "_FillValue" in attributes:  # netCDF's library takes it from both places
        properties.set_fill_value(np.asarray(attributes["_FillValue"], dtype))
    space = h5s.create_simple(output.physical_shape)
    path = f"/{output.name}".encode()
    dataset_id = h5d.create(file.id, path, h5t.py_create(dtype, logical=True), space, properties)
    write_attributes(h5py.Dataset(dataset_id), attributes, is_netcdf=is_netcdf)
    return dataset_id.get_offset()


def _create_dimensions(file: h5py.File, outputs: Sequence[Output], variables: Sequence[Variable]) -> dict[str, int]:
    """Store the dimensions of ``outputs`` and ``variables`` as netCDF-4 does, and return their numbers by name.

    Each is a scale: its coordinate, or else an empty dataset. See Appendix C of the NetCDF users' guide. Without the
    numbers, netCDF's library would confuse these dimensions with those that another program adds.
    """
    lengths: dict[str, int] = {}
    for output in outputs:
        lengths.update(zip(output.dimensions, output.physical_shape, strict=False))
    for variable in variables:  # cell bounds have a dimension of their own
        lengths.update(zip(variable.dimensions, variable.shape, strict=True))
    for number, (name, length) in enumerate(lengths.items()):
        if name in file:
            file[name].make_scale(name)
        else:
            scale = file.create_dataset(name, (length,), ">f4", track_times=False)
            scale.make_scale(f"{DIMENSION_MARK}{length:10d}")
        file[name].attrs["_Netcdf4Dimid"] = np.int32(number)
    return {name: number for number, name in enumerate(lengths)}


def _create_group(file: h5py.File, name: str, is_netcdf: bool) -> h5py.Group:
    properties = h5p.create(h5p.GROUP_CREATE)
    properties.set_obj_track_times(False)
    properties.set_attr_phase_change(0, 0)  # outside the group's header, so that a damaged table leaves that intact
    if is_netcdf:
        properties.set_link_creation_order(h5p.CRT_ORDER_TRACKED | h5p.CRT_ORDER_INDEXED)
        properties.set_attr_creation_order(h5p.CRT_ORDER_TRACKED | h5p.CRT_ORDER_INDEXED)
    return h5py.Group(h5g.create(file.id, name.encode(), gcpl=properties))


def _write_tables_as_attributes(group: h5py.Group, tables: Sequence[BinaryTable]) -> None:
    """Store each table in attributes, named by the table and the index of their first number.

    netCDF's library numbers the dimensions of groups first. A dataset would therefore rename the unnamed axes of the
    results from ``phony_dim_0`` to ``phony_dim_1``, and so on.
    """
    for table in tables:
        numbers = table.read()
        for start in range(0, len(numbers), TABLE_PIECE):
            group.attrs[f"{table.name}_{start}"] = numbers[start : start + TABLE_PIECE]


def _write_tables_as_dimensions(
    group: h5py.Group, tables: Sequence[BinaryTable], first_dimension: int, is_netcdf: bool
) -> None:
    """Store each table as the coordinate of its own netCDF dimension."""
    for number, table in enumerate(tables, first_dimension):
        dataset = group.create_dataset(table.name, data=table.read(), track_times=False, track_order=is_netcdf)
        dataset.make_scale(table.name)
        dataset.attrs["_Netcdf4Dimid"] = np.int32(number)


def _attach_dimensions(dataset: h5py.Dataset, dimensions: Sequence[str], dimension_ids: Mapping[str, int]) -> None:
    for axis, name in enumerate(dimensions):
        dataset.dims[axis].attach_scale(dataset.file[name])
    if dimensions:
        dataset.attrs["_Netcdf4Coordinates"] = np.array([dimension_ids[name] for name in dimensions], np.int32)
