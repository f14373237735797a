"""Find out whether ids or the numbers of a table are dates or category codes."""

from __future__ import annotations

import os
from typing import Any

from ...scoring.meanings import Codes, Meaning
from ..coordinates.file_variables import file_variable
from ..disk_array import DiskArray
from ..libraries.sliced import NETCDF_LOCK
from ..libraries.views import viewed_dataset
from ..metadata.columns import codes_of
from ..metadata.quantities import dates_of
from ..parts.categories import joined_codes
from .named import Opener
from .parameters import indirect_array, units_of
from .references import parse_reference


def meaning_of(values: Any, argument: str) -> Meaning:
    """Return what ``values``, given as for ``read_whole``, stand for. Raises ArgumentError or StorageError."""
    for unit in units_of(values, argument):
        return dates_of(unit)
    return _codes_of(values, argument)


def is_stored(values: Any) -> bool:
    """Whether ``values`` are an array in a file. The attributes of any other may be left over from arithmetic."""
    return isinstance(values, (str, os.PathLike, DiskArray)) or file_variable(values) is not None


def _codes_of(values: Any, argument: str) -> Codes | None:
    if isinstance(values, (str, os.PathLike)):
        reference = os.fspath(values)
        if not reference.rstrip("/").endswith(("/codes", ":codes", f"{os.sep}codes")):
            return None
        values = indirect_array(reference, argument)
        if values is None:
            values = Opener(argument=argument).array(parse_reference(reference))
    if isinstance(values, DiskArray):
        return joined_codes(values.stored, argument, values.locking)
    dataset = viewed_dataset(values)
    variable = file_variable(values if dataset is None else dataset)
    if variable is None:
        return None
    with NETCDF_LOCK:
        return codes_of(variable, argument)
