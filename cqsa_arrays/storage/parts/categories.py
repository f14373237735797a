"""Warn if the parts of an array are category codes that each file has numbered in its own way.

AnnData stores a categorical column as a group of two arrays: ``codes`` has indices into ``categories``.
"""

from __future__ import annotations

import hashlib
import logging
import math
import posixpath
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import CqsaError
from ..coordinates.file_variables import FileVariable, opened_variable
from ..libraries.sliced import SLICE_ERRORS
from ..opening.inspection import Locking
from ..stored_array import HDF5_KINDS, StoredArray
from ..zarr import store as zarr_store

logger = logging.getLogger("cqsa_arrays")

# These limit the time and the memory of the check. Of further categories, only the number is compared.
MAX_COMPARED = 1 << 20
MAX_CHUNK_BYTES = 16 << 20
# One read has at most this many categories, and this many bytes of strings of fixed length.
BLOCK_CATEGORIES = 1 << 15
BLOCK_BYTES = 1 << 20


class _Categories(NamedTuple):
    """The ``length`` of a list of categories, and a ``digest`` of their values in order."""

    length: int
    digest: bytes


def warn_of_different_categories(array: StoredArray, locking: Locking) -> None:
    """Log a warning if two parts of ``array`` are codes whose categories differ in their values or their order."""
    parts = list(filter(_may_be_codes, array.parts))
    if len(parts) < 2:
        return
    part_by_categories: dict[_Categories, StoredArray] = {}
    for part in parts:
        categories = _categories_of(part, locking)
        if categories is None or not categories.length:  # without categories, all its codes are -1
            continue
        part_by_categories.setdefault(categories, part)
        if len(part_by_categories) > 1:
            first, second = part_by_categories.values()
            logger.warning(
                "%s and %s are joined, but their categories differ, so one code may stand for different categories."
                " Load the column of each file with anndata.io.read_elem, and pass"
                " pandas.api.types.union_categoricals(columns, ignore_order=True).codes",
                first.place, second.place,
            )  # fmt: skip
            return


def _may_be_codes(part: StoredArray) -> bool:
    """Whether ``part`` has the name and the form of codes. No file is opened."""
    has_groups = part.kind in HDF5_KINDS + zarr_store.KINDS
    return has_groups and part.short_name == "codes" and len(part.shape) == 1 and part.shape[0] > 0


def _categories_of(part: StoredArray, locking: Locking) -> _Categories | None:
    """Summarize the categories beside the codes ``part``; None if it has none that can be read."""
    with suppress(CqsaError, *SLICE_ERRORS), opened_variable(part, locking) as codes:
        path = posixpath.join(posixpath.dirname(codes.path), "categories")
        variable = codes.at(path) or codes.at(f"{path}/values")  # nullable strings are a group
        if variable is not None and len(variable.shape) == 1 and not variable.is_external:
            return _Categories(variable.shape[0], _digest(variable))
    return None


def _digest(variable: FileVariable) -> bytes:
    """Hash the values of ``variable``, whatever the width of their type and the format of their file."""
    itemsize = np.dtype(variable.array.dtype).itemsize
    if math.prod(variable.chunks or (1,)) * itemsize > MAX_CHUNK_BYTES:
        return b""
    block_length = min(BLOCK_CATEGORIES, max(1, BLOCK_BYTES // itemsize))
    read = variable.reader()
    digest = hashlib.sha256()
    for block in Range(0, min(variable.shape[0], MAX_COMPARED)).split(block_length):
        for value in read((block.slice,)).tolist():
            if isinstance(value, bytes):  # h5py does not decode strings
                value = value.decode("utf-8", "backslashreplace")
            digest.update(f"{value!r}\n".encode())
    return digest.digest()
