"""Recognize the flags that R, Julia and netCDF store as an enum of false and true, or as a bit field.

Such an element may hold other values, such as R's NA. So it is read as an integer, and checked like any in a mask.
"""

from __future__ import annotations

import numpy as np
from h5py import h5t

from ...system.text import as_text
from ..base.dtypes import INTEGERS

_BIT_FIELD_BYTES = (1, 2, 4, 8)
_NATIVE = tuple(map(np.dtype, ("f2", "f4", "f8", *INTEGERS)))
_NUMBERS = [(dtype, h5t.py_create(dtype)) for dtype in (*_NATIVE, *(dtype.newbyteorder() for dtype in _NATIVE))]


def flag_dtype(stored: h5t.TypeID) -> np.dtype | None:
    """Return the integer type that has the bytes of these flags; None if ``stored`` is no type of flags."""
    kind = stored.get_class()
    if kind == h5t.BITFIELD and stored.get_size() in _BIT_FIELD_BYTES:
        order = ">" if stored.get_order() == h5t.ORDER_BE else "<"
        return np.dtype(f"{order}u{stored.get_size()}")
    if kind == h5t.ENUM and _names_false_and_true(stored):
        return number_dtype(stored.get_super())
    return None


def members_of(enum: h5t.TypeEnumID) -> dict[int, str]:
    """Return the name of each value."""
    members = {}
    for index in range(enum.get_nmembers()):
        members[enum.get_member_value(index)] = as_text(enum.get_member_name(index))
    return members


def _names_false_and_true(enum: h5t.TypeEnumID) -> bool:
    members = members_of(enum)
    return members.get(0, "").lower() == "false" and members.get(1, "").lower() == "true"


def number_dtype(stored: h5t.TypeID) -> np.dtype | None:
    """Return NumPy's type for floats or integers in either byte order; None for other types, and unusual formats."""
    return next((dtype for dtype, its_type in _NUMBERS if stored == its_type), None)
