"""What an open h5py dataset tells of itself, also if its creation properties must not be asked for.

All handles of a dataset in a process share its type. A type of variable length, such as netCDF's strings, points to the
handle of the last read. If that is closed, HDF5 crashes when it is asked for the creation properties (its issue 5359).
h5py asks for them in ``chunks``, ``fillvalue``, ``external`` and ``is_virtual``, and to list the attributes.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

# From the specification of HDF5's format: the header message "External Data Files", and a flag of the header.
_EXTERNAL_FILES_BIT = 1 << 7
_ATTRIBUTE_ORDER_TRACKED_BIT = 1 << 2


def has_variable_length(dataset_id: Any) -> bool:
    """Whether the elements are strings or sequences of variable length. ``dataset_id`` is ``dataset.id``."""
    from h5py import h5t

    stored = dataset_id.get_type()
    kind = stored.get_class()
    return kind == h5t.VLEN or (kind == h5t.STRING and stored.is_variable_str())


def has_sequences(dataset_id: Any) -> bool:
    """Whether the elements are sequences of variable length, other than strings. ``dataset_id`` is ``dataset.id``."""
    from h5py import h5t

    return bool(dataset_id.get_type().get_class() == h5t.VLEN)


def storage_kind(dataset: Any) -> str:
    """HDF5's layout of ``dataset``: compact, contiguous, chunked or virtual."""
    if has_variable_length(dataset.id):
        return _kind_by_allocation(dataset)
    return kind_in(dataset.id.get_create_plist())


def kind_in(properties: Any) -> str:
    """Return the ``storage_kind`` of a dataset with these creation properties."""
    from h5py import h5d

    kinds = {h5d.COMPACT: "compact", h5d.CONTIGUOUS: "contiguous", h5d.CHUNKED: "chunked", h5d.VIRTUAL: "virtual"}
    return kinds[properties.get_layout()]


def is_virtual(dataset: Any) -> bool:
    """Whether the elements of ``dataset`` are in other datasets."""
    if has_variable_length(dataset.id):
        return _kind_by_allocation(dataset) == "virtual"
    return dataset.is_virtual


def has_external_files(dataset: Any) -> bool:
    """Whether the elements of ``dataset`` are in raw files outside its own."""
    from h5py import h5o

    if has_variable_length(dataset.id):
        return bool(h5o.get_info(dataset.id).hdr.mesg.present & _EXTERNAL_FILES_BIT)
    return bool(dataset.external)  # quicker: for the header, HDF5 visits the whole index of chunks


def prepare_properties(dataset: Any) -> bool:
    """Make it safe to ask for the creation properties of ``dataset``. Return False if that is not possible.

    For strings, this reads an element, and so endangers their other handles. Use it only if they are read anyway.
    """
    if not has_variable_length(dataset.id):
        return True
    if not dataset.size:
        return False
    with suppress(OSError):  # a read that fails for lack of a filter serves too
        dataset[(0,) * dataset.ndim]
    return True


def attribute_names(dataset: Any) -> list[Any]:
    """Return what ``list(dataset.attrs)`` does. As there, a name that is not UTF-8 stays bytes."""
    from h5py import h5, h5a, h5o

    if not has_variable_length(dataset.id):
        return list(dataset.attrs)
    is_ordered = h5o.get_info(dataset.id).hdr.flags & _ATTRIBUTE_ORDER_TRACKED_BIT
    names: list[bytes] = []
    h5a.iterate(dataset.id, names.append, index_type=h5.INDEX_CRT_ORDER if is_ordered else h5.INDEX_NAME)
    return list(map(_text_if_utf8, names))


def _text_if_utf8(name: bytes) -> str | bytes:
    try:
        return name.decode()
    except UnicodeDecodeError:
        return name


def _kind_by_allocation(dataset: Any) -> str:
    """Return ``storage_kind`` without the creation properties. An empty virtual dataset of fixed shape is "compact"."""
    from h5py import h5d

    if _is_chunked(dataset):
        return "chunked"
    is_allocated = dataset.id.get_space_status() == h5d.SPACE_STATUS_ALLOCATED
    if not is_allocated or dataset.id.get_offset() is not None or has_external_files(dataset):
        return "contiguous"
    # Compact and virtual datasets always count as allocated, but a virtual one stores no bytes.
    may_have_elements = dataset.size or None in (dataset.maxshape or ())
    if may_have_elements and not dataset.id.get_storage_size():
        return "virtual"
    return "compact"


def _is_chunked(dataset: Any) -> bool:
    try:
        dataset.id.get_num_chunks()
    except (RuntimeError, ValueError, TypeError):  # h5py's class of this error depends on the version of HDF5
        return False
    return True
