"""Collect and check the properties of a dataset before it is read, while its file is open in h5py."""

from __future__ import annotations

import math
from typing import NamedTuple

import h5py
import numpy as np
from h5py import h5a, h5t

from ...system.errors import ArgumentError, StorageError
from ...system.text import as_text
from ...system.units import counted
from ...system.wording import Phrase
from ..base.dtype_advice import dtype_advice
from ..base.dtypes import BFLOAT16, NAMES, NEVER_BOOLEAN
from ..base.layout import LAYOUTS, LSE_LAYOUTS, NO_LAYOUT, Layout, is_grid_only, parse_layout
from ..metadata.conventions import (
    changes_meaning,
    describe_encoding,
    layout_advice,
    names_bfloat16,
    nan_fill_of,
    refuse_decoded_values,
    refuse_empty_matlab_array,
    refuse_matlab_object,
    refuse_reversed_axes,
    reversing_program,
    shown,
    stated_calendar,
)
from ..metadata.coordinate_variable import plain_value
from ..metadata.dataset_names import name_in_file
from ..metadata.dataset_storage import has_external_files, has_variable_length, kind_in
from ..metadata.encoding import Encoding, UnappliedType, encoding_of, unapplied_type
from ..metadata.layout_attribute import RECORD, StatedLayout, refuse_doubtful_layout, stated_layout
from ..metadata.netcdf import netcdf_shape, scales_of
from ..metadata.placeholders import refuse_placeholder
from ..metadata.quantities import stated_unit
from ..metadata.times import TimeUnit, time_unit
from ..sources.stored_array import StoredArray
from .file_path import DEFAULT_DRIVERS, OpenFile, path_of, status_at
from .filters import missing_filters
from .flags import flag_dtype, members_of, number_dtype
from .links import decoded, storage_errors
from .precision import shortened_dtype

_CLASSES = {
    h5t.INTEGER: "integers of an unusual width",
    h5t.COMPOUND: "compound values (or complex numbers)",
    h5t.STRING: "strings",
    h5t.VLEN: "values of variable length",
    h5t.ENUM: "enumerated values (or booleans)",
    h5t.BITFIELD: "bit fields (or booleans)",
    h5t.OPAQUE: "opaque values",
    h5t.REFERENCE: "references",
    h5t.ARRAY: "arrays",
}
_PYTABLES_ARRAYS = ("ARRAY", "CARRAY", "EARRAY")  # values of the attribute CLASS
# The attributes of dimension scales, and the record of a layout.
_AXIS_ATTRIBUTES = ("CLASS", "NAME", "DIMENSION_LIST", RECORD)
_SHOWN_MEMBERS = 4  # of an enum, in a message

_BFLOAT16_FIELDS = (15, 7, 8, 0, 7)
"""Position of the sign, position and size of the exponent, position and size of the mantissa, as HDF5 reports them."""


def inspect(dataset: h5py.Dataset, argument: str, layout: str | Layout | None, undecoded: bool = False) -> StoredArray:
    """Return the properties of ``dataset``.

    ``layout`` defaults to the dataset's attribute ``layout``, or to the usual one for its rank. Raises ArgumentError
    for elements that are not ordinary floats, integers or flags, and for attributes of other programs whose
    meaning is in doubt. Raises StorageError for external storage and truncated files. ``undecoded`` takes the values as
    they are stored, whatever attributes say. The sources of a virtual dataset are left to ``with_sources``.
    """
    file = OpenFile.of(dataset)
    name = name_in_file(dataset)
    location = f"{file.filename}:{decoded(name)}"
    with storage_errors(location):
        meaning = _meaning_of_bare_floats(dataset) or _stated_meaning(dataset, argument, location, layout, undecoded)
        reversed_by = reversing_program(dataset, name) if layout is None else ""
        properties = dataset.id.get_create_plist()  # only now that strings are refused: see ``dataset_storage``
        if properties.get_external_count():
            raise _external_storage_error(location)
        kind = kind_in(properties)
        chunks = properties.get_chunk() if kind == "chunked" else None
        pipeline = (properties.get_filter(i) for i in range(properties.get_nfilters()))
        filters = tuple(filter_name.decode() for _, _, _, filter_name in pipeline)
        unreadable = missing_filters(dataset) if filters else None
    shape = meaning.shape
    if shape is None:  # HDF5's null dataspace
        sentence = f"{dataset.name} has no elements"
        raise ArgumentError(argument, f"{dataset.name} without any elements", "an array", sentence=sentence)
    if kind != "virtual" and is_grid_only(layout, len(shape)):
        axes = NO_LAYOUT
    else:
        axes = _layout(meaning.layout.name, layout, len(shape), argument, location)
    path = path_of(file)
    status = status_at(file, path)
    size = math.prod(shape) * meaning.dtype.itemsize
    not_mapped = kind if kind != "contiguous" else _why_not_mapped(dataset, file, meaning, size, status is not None)
    offset = dataset.id.get_offset() if not_mapped is None else None
    if status and offset is not None and status.st_size < offset + size:
        raise StorageError(
            f"{location}: its data end at byte {offset + size}, but the file ends at byte {status.st_size}. It is"
            " truncated: copy or write it again."
        )
    return StoredArray(
        path=path,
        name=decoded(name),
        shape=shape,
        layout=axes,
        dtype=meaning.dtype,
        kind=kind,
        chunks=chunks,
        filters=filters,
        offset=offset,
        not_mapped=not_mapped,
        file_size=status.st_size if status else 0,
        file_mtime_ns=status.st_mtime_ns if status else 0,
        file_inode=status.st_ino if status else 0,
        opaque=meaning.is_opaque,
        unreadable=unreadable,
        dimensions=meaning.dimensions,
        encoding=meaning.encoding,
        ignored_encoding=meaning.ignored_encoding,
        units=meaning.units,
        time_unit=meaning.time_unit,
        reversed_by=reversed_by,
        written_shape=meaning.written_shape,
        unapplied_type=meaning.unapplied_type,
        holds_flags=meaning.holds_flags,
        nan_fill=meaning.nan_fill,
        calendar=meaning.calendar,
        layout_doubt=meaning.layout.doubt,
    )


class _Meaning(NamedTuple):
    """What the type and the attributes of a dataset say. ``StoredArray`` explains the fields."""

    dtype: np.dtype
    shape: tuple[int, ...] | None
    written_shape: tuple[int, ...] | None = None
    is_opaque: bool = False
    is_shortened: bool = False
    holds_flags: bool = False
    encoding: Encoding | None = None
    ignored_encoding: str = ""
    dimensions: tuple[str, ...] | None = None
    layout: StatedLayout = StatedLayout()
    units: str | None = None
    time_unit: TimeUnit | None = None
    calendar: str = ""
    unapplied_type: UnappliedType | None = None
    nan_fill: str = ""


def _meaning_of_bare_floats(dataset: h5py.Dataset) -> _Meaning | None:
    """Return what ``_stated_meaning`` would, if it has ordinary floats and no attribute that matters; else None.

    Asking h5py for each attribute takes longer than a short call.
    """
    stored = dataset.id.get_type()
    dtype = number_dtype(stored) if stored.get_class() == h5t.FLOAT else None
    if dtype is None:
        return None
    names: list[bytes] = []
    h5a.iterate(dataset.id, names.append)
    if any(name in _AXIS_ATTRIBUTES or changes_meaning(name) for name in map(decoded, names)):
        return None
    shape = dataset.shape
    return _Meaning(dtype, shape) if shape else None


def _stated_meaning(
    dataset: h5py.Dataset, argument: str, location: str, layout: str | Layout | None, undecoded: bool
) -> _Meaning:
    """Read the type and the attributes of any dataset. Raises as ``inspect`` does."""
    if has_external_files(dataset):  # this error comes before those of its type and attributes
        raise _external_storage_error(location)
    if not undecoded:
        refuse_placeholder(dataset, argument)
        refuse_matlab_object(dataset.attrs, location, argument)
    ignored_encoding = describe_encoding(dataset) if undecoded else ""  # attributes such as scale_factor, as text
    refuse_empty_matlab_array(dataset, location, argument)
    flags = dtype_of_flags(dataset)
    shortened = shortened_dtype(dataset.id.get_type())  # the type to which HDF5 converts such numbers
    dtype = shortened if flags is None else flags
    if dtype is None:
        dtype = stored_dtype(dataset, argument)
    encoding = None if ignored_encoding else encoding_of(dataset, dtype, argument, location, is_hdf5_input=True)
    shape = netcdf_shape(dataset)
    dimension_names = dimensions(dataset)
    stated = stated_layout(dataset.attrs, dimension_names, shape, location) if layout is None else StatedLayout()
    units = stated_unit(dataset.attrs)
    return _Meaning(
        dtype=dtype,
        shape=shape,
        written_shape=None if shape == dataset.shape else dataset.shape,
        is_opaque=_is_unmarked_opaque(dataset),
        is_shortened=shortened is not None,
        holds_flags=flags is not None,
        encoding=encoding,
        ignored_encoding=ignored_encoding,
        dimensions=dimension_names,
        layout=stated,
        units=units,
        time_unit=time_unit(dataset.attrs) if units else None,
        calendar=stated_calendar(dataset.attrs) if units else "",
        unapplied_type=unapplied_type(dataset, dtype, encoding),
        nan_fill=nan_fill_of(dataset, dtype),
    )


def has_scales(dataset: h5py.Dataset) -> bool:
    """Whether an axis of ``dataset`` has a dimension scale."""
    return bool(h5a.exists(dataset.id, b"DIMENSION_LIST"))


def dimensions(dataset: h5py.Dataset) -> tuple[str, ...] | None:
    """Return the names of the dimension scales of ``dataset``, as netCDF-4 uses them; None unless each axis has one."""
    scales = scales_of(dataset) if has_scales(dataset) else None
    paths = [scale.name for scale in scales or ()]
    return tuple(decoded(path).rpartition("/")[2] for path in paths) if paths and None not in paths else None


def check_meaning(dataset: h5py.Dataset, argument: str) -> None:
    """Raise ArgumentError if attributes change the meaning of ``dataset``; StorageError if it cannot be read."""
    location = location_of(dataset)
    with storage_errors(location):
        refuse_placeholder(dataset, argument)
        refuse_decoded_values(dataset, location, argument)
        refuse_reversed_axes(dataset, location, argument)
        reason = None if has_variable_length(dataset.id) else missing_filters(dataset)  # the caller refuses strings
    if reason is not None:
        raise StorageError(f"{location} cannot be read: {reason}.")


def check_view(dataset: h5py.Dataset, argument: str) -> None:
    """Raise as ``inspect`` does for attributes of ``dataset`` that a view of it would not apply."""
    location = location_of(dataset)
    with storage_errors(location):
        refuse_placeholder(dataset, argument)
        refuse_decoded_values(dataset, location, argument)
        if dataset.dtype.kind in "iu" and names_bfloat16(dataset.attrs.get("dtype")):
            found = f"a view of {location}, whose integers an attribute marks as bfloat16"
            sentence = f"this is a view of {location}, which would give integers in place of its bfloat16 numbers"
            remedy = "Pass the dataset itself."
            raise ArgumentError(argument, found, "numbers, not their bits", remedy, sentence=sentence)


def view_layout(dataset: h5py.Dataset, rank: int, argument: str, layout: str | Layout | None) -> Layout:
    """Return the layout of a view of ``dataset`` that has ``rank`` axes. Raises as ``inspect`` does for attributes."""
    check_view(dataset, argument)
    location = location_of(dataset)
    with storage_errors(location):
        stated = StatedLayout()
        if layout is None:
            refuse_reversed_axes(dataset, location, argument)
            stated = stated_layout(dataset.attrs, dimensions(dataset), dataset.shape, location)
        refuse_doubtful_layout(stated.doubt)
        return _layout(stated.name, layout, rank, argument, location)


def location_of(dataset: h5py.Dataset) -> str:
    """File and name of ``dataset``, for errors."""
    return f"{dataset.file.filename}:{decoded(name_in_file(dataset))}"


def stored_dtype(dataset: h5py.Dataset, argument: str) -> np.dtype:
    """Element type of ``dataset``, from its *stored* type. Raises ArgumentError if that is not supported.

    bfloat16 is stored in one of three ways: as uint16 with the attribute dtype="bfloat16", which this package writes;
    as HDF5's own 2-byte float, which h5py reports as float32; and as 2-byte opaque values. These must have no tag (h5py
    stores ml_dtypes arrays so), the tag bfloat16, or the attribute.
    """
    stored = dataset.id.get_type()
    # Masks and values may be booleans. For q and k, they are refused below.
    if _holds_booleans(dataset) and argument not in NEVER_BOOLEAN:
        return np.dtype(bool)
    kind = stored.get_class()
    size = stored.get_size()
    dtype_attribute = dataset.attrs.get("dtype") if size == 2 and kind in (h5t.INTEGER, h5t.OPAQUE) else None
    is_bfloat16_bits = kind == h5t.INTEGER and names_bfloat16(dtype_attribute)
    is_hdf5_bfloat16 = (  # 127 is the bias of its exponent
        kind == h5t.FLOAT and size == 2 and stored.get_fields() == _BFLOAT16_FIELDS and stored.get_ebias() == 127
    )
    if kind == h5t.OPAQUE:
        _check_opaque(stored, dtype_attribute, dataset.name, argument)
        return BFLOAT16
    dtype = None if is_bfloat16_bits else number_dtype(stored)  # the bits of bfloat16 would match uint16
    if dtype is not None:
        return dtype
    if is_bfloat16_bits or is_hdf5_bfloat16:
        if stored.get_order() == h5t.NATIVE_FLOAT.get_order():  # this machine's byte order
            return BFLOAT16
    elif kind != h5t.FLOAT:
        remedy = _conversion_advice(dataset, kind, argument)
        expected = "booleans, or the integers 0 and 1" if argument == "mask" else NAMES
        raise ArgumentError(argument, f"{_CLASSES.get(kind, 'other values')} in {dataset.name}", expected, remedy)
    # Only floats of an unusual format remain, and bfloat16 in the other byte order.
    order = "big-endian" if stored.get_order() == h5t.ORDER_BE else "little-endian"
    *_, exponent_bits, _, mantissa_bits = stored.get_fields() if kind == h5t.FLOAT else _BFLOAT16_FIELDS
    bits = f"{exponent_bits} bits of exponent and {mantissa_bits} of mantissa"
    found = f"a {order} float of {size} bytes in {dataset.name}, with {bits}"
    raise ArgumentError(argument, found, f"{NAMES} in this machine's byte order", "Convert it once with h5py.")


def dtype_of_flags(dataset: h5py.Dataset) -> np.dtype | None:
    """Return the integer type in which the flags of ``dataset`` are read; None if it holds booleans or no flags."""
    dtype = flag_dtype(dataset.id.get_type())
    if dtype is None or _holds_booleans(dataset):
        return None
    return dtype


def _holds_booleans(dataset: h5py.Dataset) -> bool:
    """Whether ``dataset`` has the booleans of h5py or PyTables, whose bytes are those of NumPy's."""
    return dataset.id.get_type() == h5t.py_create(np.dtype(bool)) or holds_pytables_booleans(dataset)


def holds_pytables_booleans(dataset: h5py.Dataset) -> bool:
    """Whether ``dataset`` has the booleans of PyTables. The bit fields of other programs may hold any flags."""
    stored = dataset.id.get_type()
    if stored.get_class() != h5t.BITFIELD or stored.get_size() != 1:
        return False
    name = as_text(dataset.attrs.get("CLASS"))
    return isinstance(name, str) and name in _PYTABLES_ARRAYS


def _conversion_advice(dataset: h5py.Dataset, kind: int, argument: str) -> str:
    """Return how to get real numbers from a dataset whose type is of the class ``kind``."""
    opened = f"Open it with h5py as {argument}."
    if kind == h5t.ARRAY:
        return f"{opened} Pass its elements: {argument}[:]."
    if kind == h5t.ENUM and argument == "mask":
        return f"{opened} {_enum_mask_advice(dataset.id.get_type(), argument)}"
    if kind not in (h5t.COMPOUND, h5t.STRING, h5t.VLEN, h5t.ENUM, h5t.BITFIELD):
        return "Store floats, or bfloat16 bits as uint16 with the attribute dtype='bfloat16'."
    advice = f"{opened} {dtype_advice(dataset.dtype, argument)}"
    if kind == h5t.ENUM and argument == "path":  # cqsa.open cannot know what the array is for
        return f"{advice} {_enum_mask_advice(dataset.id.get_type(), argument)}"
    return f"{advice} One field is read block by block: {argument}.fields(name)." if dataset.dtype.names else advice


def _enum_mask_advice(enum: h5t.TypeEnumID, argument: str) -> str:
    """Return how to make a mask of an enum that does not say which keys are seen."""
    members = sorted(members_of(enum).items())
    listed = [f"{value} for {shown(name)}" for value, name in members[:_SHOWN_MEMBERS]]
    if len(members) > _SHOWN_MEMBERS:
        listed.append("...")
    return (
        f"As a mask, pass {argument}[...] == value, with the value of the keys that are seen ({', '.join(listed)})."
        " Only an enum that names 0 false and 1 true is a mask as it is."
    )


def _check_opaque(stored: h5t.TypeOpaqueID, attribute: object, name: str, argument: str) -> None:
    """Raise ArgumentError unless these opaque values are bfloat16. ``attribute`` is the dataset's attribute dtype."""
    tag = stored.get_tag()
    size = stored.get_size()
    if size == 2 and (names_bfloat16(attribute) or (attribute is None and tag.lower() in (b"", b"bfloat16"))):
        return
    found = f"opaque values of {size} bytes in {name}, tagged {shown(tag)}"
    if attribute is not None:
        found += f", with the attribute dtype = {shown(attribute)}"
    remedy = "Store floats; if the values are bfloat16, add the attribute dtype='bfloat16'."
    raise ArgumentError(argument, found, NAMES, remedy)


def _is_unmarked_opaque(dataset: h5py.Dataset) -> bool:
    """Whether its values are opaque, with neither a tag nor an attribute that names them."""
    stored = dataset.id.get_type()
    return stored.get_class() == h5t.OPAQUE and not stored.get_tag() and "dtype" not in dataset.attrs


def _layout(attribute: object, asked: str | Layout | None, rank: int, argument: str, location: str) -> Layout:
    """The layout that the caller asked for, else that of the dataset's attribute, else the default for its rank."""
    if asked is not None or attribute is None:
        return parse_layout(asked, rank, argument)
    name = plain_value(attribute)
    if isinstance(name, str) and name in LAYOUTS + LSE_LAYOUTS and len(name) == rank:
        return Layout(name)
    found = f"the attribute layout = {shown(attribute)} of {location}, which has {rank} dimensions"
    expected = f"one of {', '.join(LAYOUTS)}"
    choice = layout_advice(location, ..., argument)
    remedy = Phrase.of("Pass ", choice, f", which takes precedence, or set the attribute to {expected}.")
    sentence = (
        f"{location} has {counted(rank, 'dimension')}, which its attribute layout = {shown(attribute)} does not"
        " describe"
    )
    raise ArgumentError(argument, found, expected, remedy, sentence=sentence)


def _external_storage_error(location: str) -> StorageError:
    remedy = "Copy it to a regular dataset."
    return StorageError(f"{location} keeps its data in external files, which are not followed. {remedy}")


def _why_not_mapped(dataset: h5py.Dataset, file: OpenFile, meaning: _Meaning, size: int, on_disk: bool) -> str | None:
    """Why the ``size`` bytes of a contiguous dataset cannot be read directly from the file; None if they can."""
    if meaning.is_shortened:
        return "numbers of a shortened precision"
    if file.driver not in DEFAULT_DRIVERS:
        return f"not a plain file (h5py driver {file.driver})"
    if not on_disk:
        return "its file was renamed or removed"
    if file.mode != "r":
        return "its file is open for writing"
    stored_bytes = dataset.id.get_storage_size()
    if size == 0 or stored_bytes == 0:
        # get_offset() is not enough: in a file with a user block it is a number even if nothing is allocated.
        return "no space allocated yet"
    if stored_bytes != size or dataset.id.get_offset() is None:
        return "its size on disk differs from that of its elements"
    return None
