"""Find out what the numbers of an argument stand for: dates, category codes, or missing entries of a column."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from ...scoring.meanings import Codes, Meaning
from ...system.errors import ArgumentError
from ...system.library_internals import dask_prototype
from ..coordinates.columns import codes_of, refuse_masked_values
from ..coordinates.file_variables import FileVariable, file_variable, opened_variable
from ..kinds.describe import describe_argument
from ..kinds.stored import Name
from ..metadata.conventions import library_of
from ..metadata.quantities import dates_of
from ..metadata.views import viewed_dataset
from ..opening.disk_array import DiskArray
from ..opening.named import Opener
from ..opening.references import parse_reference
from ..parts.categories import joined_codes
from ..sources.stored_array import HDF5_KINDS
from ..zarr import store as zarr_store


def meaning_of(values: Any, argument: str) -> Meaning:
    """Return what the ``values`` of a small array of any kind stand for. Raises ArgumentError or StorageError."""
    for unit in describe_argument(values, argument).units:
        return dates_of(unit)
    return _codes_of(values, argument)


def is_stored(values: Any) -> bool:
    """Whether ``values`` are an array in a file. The attributes of any other may be left over from arithmetic."""
    return isinstance(values, (str, os.PathLike, DiskArray)) or file_variable(values) is not None


def refuse_missing_entries(values: Any, argument: str) -> None:
    """Raise ArgumentError if ``values`` belong to a nullable column of AnnData, and some of them are placeholders."""
    array = _array_named("values", values, argument)
    if isinstance(array, DiskArray):
        for part in array.stored.files:
            if part.kind in HDF5_KINDS + zarr_store.KINDS:
                with opened_variable(part, array.locking) as variable:
                    refuse_masked_values(variable, argument)
    elif array is not None:
        refuse_masked_values(array, argument)


def _codes_of(values: Any, argument: str) -> Codes | None:
    array = _array_named("codes", values, argument)
    if isinstance(array, DiskArray):
        return joined_codes(array.stored, argument, array.locking)
    return None if array is None else codes_of(array, argument)


def _array_named(name: str, values: Any, argument: str) -> DiskArray | FileVariable | None:
    """Return ``values`` if they are an array in a file that has this ``name`` in a group. No other file is opened."""
    if isinstance(values, DiskArray):
        return values if values.stored.short_name == name else None
    if isinstance(values, (str, os.PathLike)):
        reference = os.fspath(values)
        if not reference.rstrip("/").endswith((f"/{name}", f"{os.sep}{name}", f":{name}")):
            return None
        indirect = Name(reference, argument).indirect_array()
        if indirect is not None:
            return indirect
        with suppress(ArgumentError):  # its reader explains better what is wrong with it
            return Opener(argument=argument).array(parse_reference(reference))
        return None
    if library_of(values) == "dask" and getattr(values, "ndim", None) == 1:
        values = dask_prototype(values)
    dataset = viewed_dataset(values)
    array = values if dataset is None else dataset
    if library_of(array) not in ("h5py", "zarr") or not str(getattr(array, "name", "")).endswith(f"/{name}"):
        return None
    return file_variable(array)
