"""Open the boxes of any array that a user may pass. ``opening.adapters`` does the same for tokens."""

from __future__ import annotations

from typing import Any

import numpy as np

from ...scoring.recipes import has_labels
from ..base.dtypes import element_dtype
from ..base.layout import MAX_FILE_RANK, NO_LAYOUT, file_rank_error
from ..boxes.copied import copied_if_costly
from ..boxes.memory import DeviceBoxes, HostBoxes, MappedBoxes
from ..boxes.records import recorded_layout
from ..boxes.sliced import SlicedBoxes
from ..libraries.host import base_memmap
from ..libraries.labelled import labelled_values
from ..libraries.sliced import element_type, is_sliced
from ..metadata.conventions import dataset_behind
from ..metadata.dataset_storage import is_virtual
from ..metadata.encoding import encoding_of
from ..metadata.views import viewed_dataset
from ..sources.box_source import BoxSource, decoded_boxes
from .adapters import (
    as_array,
    check_open,
    is_dataset,
    is_plain,
    is_short_in_h5netcdf,
    refuse_file_names,
    virtual_array,
)
from .backing_checks import check_backing_datasets
from .disk_array import DiskArray


def open_boxes(array: Any, argument: str, *, expects_gaps: bool = False) -> BoxSource:
    """Return a source of the values of ``array``, which the caller closes. Raises as ``as_source`` does.

    Whether a lazy array masks any of its integers shows only when they are read. So they are read as floats only if the
    caller ``expects_gaps``. Otherwise they keep their type, which stored jobs have hashed.

    >>> open_boxes(np.zeros((2, 3, 4, 5, 6)), "array").shape
    (2, 3, 4, 5, 6)
    """
    if is_plain(array):
        plain = as_array(array, argument)
        source = _memory_boxes(plain, argument)
        source.is_plain_c_array = plain.flags.c_contiguous
        return source
    labelled = labelled_values(array, argument) if has_labels(array) else None
    if labelled is not None:
        return HostBoxes(labelled.values, argument, () if labelled.is_view else labelled.originals)
    check_open(array, argument)
    if isinstance(array, DiskArray):
        element_dtype(array.dtype, argument)
        return array.boxes(argument)
    if is_dataset(array):
        return _dataset_boxes(array, argument)
    if is_short_in_h5netcdf(array):  # h5netcdf would copy all of it for each slice
        return _dataset_boxes(dataset_behind(array), argument)
    if is_sliced(array):
        return _sliced_boxes(array, argument, expects_gaps)
    return _memory_boxes(as_array(array, argument), argument)


def _memory_boxes(array: Any, argument: str) -> BoxSource:
    if array.dtype.kind in "OU":
        refuse_file_names(array, argument)
    element_dtype(array.dtype, argument)
    if type(array) is not np.ndarray:
        return DeviceBoxes(array, argument)
    owner = base_memmap(array)
    return HostBoxes(array, argument) if owner is None else MappedBoxes(array, argument, owner)


def _dataset_boxes(dataset: Any, argument: str) -> BoxSource:
    """Return a source for an open h5py dataset. Unless it is read by position, h5py may hold changes to it."""
    from ..h5.boxes import Hdf5Boxes
    from ..h5.stored import inspect

    if is_virtual(dataset):
        if dataset.ndim > MAX_FILE_RANK:
            raise file_rank_error(dataset.ndim, argument)
        virtual = virtual_array(dataset, argument, recorded_layout(dataset.shape))
        assert virtual is not None
        return virtual.boxes(argument)
    stored = inspect(dataset, argument, NO_LAYOUT)
    if stored.offset is not None:
        return DiskArray(stored).boxes(argument)
    stored.check_readable()
    return decoded_boxes(copied_if_costly(Hdf5Boxes(dataset, stored, owns_file=False)), stored.encoding, argument)


def _sliced_boxes(array: Any, argument: str, expects_gaps: bool) -> BoxSource:
    dataset = viewed_dataset(array)
    if dataset is not None:  # the attributes of a dataset also apply to its views
        from ..h5.stored import check_view

        check_view(dataset, argument)
    check_backing_datasets(array, argument)
    dtype = element_dtype(element_type(array, argument), argument)
    source = SlicedBoxes(array, dtype, argument)
    encoding = encoding_of(array, dtype, argument)
    if dtype.kind in "iu" and encoding is None:
        source.has_fill_values = expects_gaps or (isinstance(array, np.ma.MaskedArray) and np.ma.is_masked(array))
    return decoded_boxes(copied_if_costly(source), encoding, argument)
