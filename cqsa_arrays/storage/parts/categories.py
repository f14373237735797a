"""Refuse parts that are category codes which each file has numbered in its own way."""

from __future__ import annotations

from ...scoring.meanings import Codes
from ...system.errors import ArgumentError
from ..coordinates.columns import codes_of
from ..coordinates.file_variables import opened_variable
from ..lookup.inspection import Locking
from ..sources.stored_array import HDF5_KINDS, StoredArray
from ..zarr import store as zarr_store


def joined_codes(array: StoredArray, argument: str, locking: Locking) -> Codes | None:
    """Return the categories of all parts of ``array``, if it has codes. Raises ArgumentError if they contradict."""
    longest = None
    for part in filter(_may_be_codes, array.files):
        with opened_variable(part, locking) as variable:
            codes = codes_of(variable, argument)
        if codes is None:
            continue
        if longest is not None and not codes.agrees_with(longest):
            raise _categories_error(longest, codes, argument)
        if longest is None or len(codes.categories) > len(longest.categories):
            longest = codes
    return longest


def _may_be_codes(part: StoredArray) -> bool:
    """Whether ``part`` has the name and the form of codes. No file is opened."""
    has_groups = part.kind in HDF5_KINDS + zarr_store.KINDS
    return has_groups and part.short_name == "codes" and len(part.shape) == 1 and part.shape[0] > 0


def _categories_error(first: Codes, second: Codes, argument: str) -> ArgumentError:
    places = f"{first.place} and {second.place}"
    sentence = f"{places} are joined, but their categories differ, so one code stands for different categories"
    remedy = (
        "Load the column of each file with anndata.io.read_elem, and pass, or save with np.save and name,"
        " pandas.api.types.union_categoricals(columns, ignore_order=True).codes."
    )
    return ArgumentError(argument, f"the codes {places}", "codes of the same categories", remedy, sentence=sentence)
