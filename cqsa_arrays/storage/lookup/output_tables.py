"""Read the long tables of a mask or a score from the output whose attributes name them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from ...system.binary_tables import BinaryTable
from ...system.errors import ArgumentError, StorageError, as_storage_error
from .. import flat, h5
from ..base.output_names import TABLES, table_name
from ..zarr import store as zarr_store
from .inspection import Locking, opened


def read_output_table(path: str, locking: Locking, table: BinaryTable) -> np.ndarray:
    """Return the numbers of ``table`` in the output ``path``. Raises StorageError if they are missing or damaged."""
    name = table_name(table.name)
    fault = (
        f"{path}: its array {name} is missing or damaged. That is a table of the call's mask or score. Use the file"
        " that the call has written, or compute the result again."
    )
    try:
        numbers = _stored_numbers(path, locking, table)
    except ArgumentError as error:  # there is no such array
        raise StorageError(fault) from error
    if numbers is None or not table.matches(numbers):
        raise StorageError(fault)
    return numbers


def _stored_numbers(path: str, locking: Locking, table: BinaryTable) -> np.ndarray | None:
    """Read the array of ``table``; None if it has another shape, which may not fit in memory."""
    name = table_name(table.name)
    if zarr_store.is_store(path):
        stored = zarr_store.stored(path, name, "path", None)
        return zarr_store.elements(path, name, "path") if stored and stored.shape == table.shape else None
    header = flat.flat_file(path)
    if header is not None:
        array = header.tables.get(name)
        if array is None or array.shape != table.shape:
            return None
        with as_storage_error(path):
            return np.fromfile(path, array.dtype, table["length"], offset=array.offset)
    with opened(path, locking) as file:
        is_linked = hasattr(file.get(TABLES, getlink=True), "path")  # a link may lead to another file
        if not is_linked and TABLES in file and f"{table.name}_0" in file[TABLES].attrs:
            return np.hstack(list(_pieces(file[TABLES].attrs, table)))
        dataset = h5.links.find(file, name, "path")
        if isinstance(dataset, h5.links.External) or dataset.is_virtual or dataset.external:
            return None  # these would open other files
        # Release 0.11.0 may store each number as an array of one element. A copy through NumPy makes that an axis.
        if dataset.dtype.base != table.dtype or dataset.shape is None:
            return None
        if dataset.shape + dataset.dtype.shape not in (table.shape, (*table.shape, 1)):
            return None
        return dataset[...].reshape(table.shape)


def _pieces(attributes: Mapping[str, np.ndarray], table: BinaryTable) -> Iterator[np.ndarray]:
    """Yield the pieces of a ``table`` up to the first that is missing. Their length differs between releases."""
    start = 0
    while start < table["length"] and f"{table.name}_{start}" in attributes:
        piece = attributes[f"{table.name}_{start}"]
        yield piece
        start += max(1, np.size(piece))
