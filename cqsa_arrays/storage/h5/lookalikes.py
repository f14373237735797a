"""Describe the datasets of many similar files quickly.

A full inspection takes h5py longer than attention over a part of a few megabytes. So only the first dataset of each
form is inspected. The others differ from it in shape, chunks and place, which HDF5's low-level calls tell.
"""

from __future__ import annotations

import math
import os
from collections.abc import Hashable, Iterable
from contextlib import closing, suppress
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import h5py
import numpy as np
from h5py import h5a, h5d, h5f, h5l, h5o, h5p

from ...system.disks import absolute_path
from ..metadata.conventions import changes_meaning
from ..metadata.dataset_storage import has_variable_length
from ..sources.stored_array import StoredArray
from .links import H5PY_ERRORS, decoded, encoded
from .slabs import shared_handle


class Outline(NamedTuple):
    """The ``form`` of a dataset, which is all that decides how it is interpreted, and what its lookalikes vary in."""

    form: Hashable
    shape: tuple[int, ...]
    chunks: tuple[int, ...] | None
    offset: int | None
    status: os.stat_result

    def described_like(self, model: StoredArray, path: str) -> StoredArray | None:
        """Return its description from that of another dataset of its form; None if it is truncated."""
        size, mtime_ns = self.status.st_size, self.status.st_mtime_ns
        if self.offset is not None and size < self.offset + math.prod(self.shape) * model.dtype.itemsize:
            return None
        return replace(
            model, path=absolute_path(path), shape=self.shape, chunks=self.chunks, offset=self.offset, file_size=size,
            file_mtime_ns=mtime_ns, file_inode=self.status.st_ino,
        )  # fmt: skip


def outline(path: str, name: str, locking: bool | str | None) -> Outline | None:
    """Return the outline of a dataset; None if it needs a full inspection, as after a link or an error."""
    with suppress(*H5PY_ERRORS):
        status = os.stat(path)
        with _opened(path, locking) as file:
            if file.get_intent() == h5f.ACC_RDONLY:
                return _outline_in(file, name, status)
    return None


def lacks_attributes(path: str, names: Iterable[str], locking: bool | str | None) -> bool:
    """Whether the file is known to have none of these attributes."""
    with suppress(*H5PY_ERRORS), _opened(path, locking) as file:
        return not any(h5a.exists(file, name.encode()) for name in names)
    return False


def _opened(path: str, locking: bool | str | None) -> closing[h5f.FileID]:
    return closing(shared_handle(path, locking, lambda: h5f.open(os.fsencode(path), h5f.ACC_RDONLY, _access(locking))))


@cache
def _access(locking: bool | str | None) -> h5p.PropFAID:
    access = h5p.create(h5p.FILE_ACCESS)
    access.set_cache(0, 1, 0, 0.75)  # no chunk cache, as in ``open_for_reading``, which may get this file
    if locking is not None:
        access.set_file_locking(bool(locking), locking == "best-effort")
    return access


def _outline_in(file: h5f.FileID, name: str, status: os.stat_result) -> Outline | None:
    parent = node = h5o.open(file, b"/")
    for link_name in encoded(name).strip(b"/").split(b"/"):
        if not isinstance(node, h5py.h5g.GroupID) or node.links.get_info(link_name).type != h5l.TYPE_HARD:
            return None
        parent = node
        node = h5o.open(parent, link_name)
    if not isinstance(node, h5d.DatasetID) or has_variable_length(node):
        return None
    properties = node.get_create_plist()
    kind = properties.get_layout()
    shape = node.shape
    datatype = node.get_type()
    attributes = _attributes(node)
    if not shape or 0 in shape or attributes is None or properties.get_external_count():
        return None
    chunks = offset = None
    if kind == h5d.CHUNKED:
        chunks = properties.get_chunk()
    elif kind == h5d.CONTIGUOUS and node.get_storage_size() == math.prod(shape) * datatype.get_size():
        offset = node.get_offset()
    else:
        return None
    filters = tuple(properties.get_filter(index)[0] for index in range(properties.get_nfilters()))
    is_of_octave = h5a.exists(parent, b"OCTAVE_NEW_FORMAT")
    form = name, kind, len(shape), datatype.encode(), filters, attributes, is_of_octave
    return Outline(form, shape, chunks, offset, status)


def _attributes(dataset: h5d.DatasetID) -> Hashable | None:
    """Return the attributes that change the meaning of a dataset; None if they refer to others of its file."""
    names: list[bytes] = []
    h5a.iterate(dataset, names.append)
    if b"DIMENSION_LIST" in names or b"NAME" in names:
        return None
    meaningful = sorted(name for name in names if changes_meaning(decoded(name)))
    if not meaningful:
        return ()
    attributes = h5py.Dataset(dataset).attrs
    values = (np.asarray(attributes[name]) for name in meaningful)
    return tuple((name, value.dtype.str, repr(value.tolist())) for name, value in zip(meaningful, values, strict=True))
