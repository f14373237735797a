"""The columns of AnnData that are groups of two arrays, of which neither has a meaning alone.

A categorical column has ``codes``, which are indices into its ``categories``. A nullable one has ``values``, and a
``mask`` that is true for the missing ones.
"""

from __future__ import annotations

import math
import posixpath

import numpy as np

from ...scoring.meanings import Codes
from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.text import as_text
from ..libraries.sliced import read_errors
from .file_variables import FileVariable

# This limits the time and the memory of a comparison.
MAX_CATEGORIES = 1 << 24
# One read has at most this many bytes of numbers, or of strings of fixed length.
BLOCK_BYTES = 1 << 20


def codes_of(variable: FileVariable, argument: str) -> Codes | None:
    """Return the categories of ``variable``; None unless it has codes. Raises CqsaError if they cannot be read."""
    group, name = posixpath.split(variable.path)
    if name != "codes":
        return None
    path = posixpath.join(group, "categories")
    place = f"{variable.file}:{variable.path}"
    with read_errors(f"the categories of {place}", ...):
        categories = variable.at(path) or variable.at(f"{path}/values")  # nullable strings are a group
        if categories is None or len(categories.shape) != 1:
            return None
        [count] = categories.shape
        if categories.is_external or max(count, math.prod(categories.chunks or ())) > MAX_CATEGORIES:
            sentence = f"the categories of {place} cannot be compared, because they are too many or in other files"
            remedy = "If all files have the same categories, read the codes into one array."
            raise ArgumentError(argument, f"the codes {place}", "plain ids", remedy, sentence=sentence)
        read = categories.reader()
        block_length = max(1, BLOCK_BYTES // np.dtype(categories.array.dtype).itemsize)
        blocks = (read((block.slice,)).tolist() for block in Range(0, count).split(block_length))
        return Codes(place, tuple(_decoded(category) for block in blocks for category in block))


def refuse_masked_values(variable: FileVariable, argument: str) -> None:
    """Raise ArgumentError if ``variable`` has the values of a nullable column, and its mask hides any of them."""
    place = f"{variable.file}:{variable.path}"
    with read_errors(f"the mask of {place}", ...):
        kind = as_text(variable.group_attributes().get("encoding-type"))
        if len(variable.shape) != 1 or not str(kind).startswith("nullable"):
            return
        mask = variable.at(posixpath.join(posixpath.dirname(variable.path), "mask"))
        if mask is None or mask.shape != variable.shape:
            return
        read = mask.reader()
        if not any(read((block.slice,)).any() for block in Range(0, mask.shape[0]).split(BLOCK_BYTES)):
            return
    sentence = f"{place} belongs to a nullable column, and has placeholders for its missing entries"
    remedy = (
        "Load the column with anndata.io.read_elem, and pass, or save with np.save and name,"
        " column.to_numpy(float, na_value=np.nan). For ids or a mask, choose another type and na_value."
    )
    raise ArgumentError(argument, "missing entries", "a value for each", remedy, sentence=sentence)


def _decoded(category: object) -> object:
    """h5py does not decode strings, but zarr does."""
    return category.decode("utf-8", "backslashreplace") if isinstance(category, bytes) else category
