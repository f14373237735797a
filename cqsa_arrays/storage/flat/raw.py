"""Files that hold nothing but the elements of an array, perhaps after a header: a name says what they are.

"8x4096x64:float16" is the shape and the type; "8x4096x64:float16:128" also says how many bytes to skip.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

import numpy as np

from ...system.errors import ArgumentError
from ..base.dtypes import INTEGERS, SUPPORTED
from .array import FlatArray, check_end

KIND = "raw"
EXAMPLE = "file.bin:8x4096x64:float16"
_NAME = re.compile(r"/?(\d{1,18}(?:x\d{1,18}){0,7}):([a-z]+\d*)(?::(\d{1,18}))?")


def described(name: str) -> FlatArray | None:
    """Return the array that ``name`` describes; None if it describes none."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    shape, dtype, offset = match.groups()
    if dtype not in (*SUPPORTED, *INTEGERS, "bool"):
        return None
    return FlatArray(tuple(map(int, shape.split("x"))), np.dtype(dtype), int(offset or 0))


def name_of(shape: Sequence[int], dtype: str, offset: int) -> str:
    """Return the name that describes an array.

    >>> name_of((8, 4096, 64), "float16", 0)
    '8x4096x64:float16'
    """
    return f"{'x'.join(map(str, shape))}:{dtype}" + (f":{offset}" if offset else "")


def checked(array: FlatArray, path: str, argument: str) -> FlatArray:
    """Return ``array`` if the file can hold it. Raises StorageError if it is shorter.

    Without an ``offset``, a longer one raises ArgumentError, naming ``argument``: it may have a header.
    """
    size = os.path.getsize(path)
    check_end(array, path, size)
    if array.offset == 0 and array.nbytes != size:
        found = f"{path} of {size} bytes"
        expected = f"{array.nbytes} bytes, as shape and type give"
        remedy = f"If the elements follow a header, append its size in bytes, as in {EXAMPLE}:128."
        sentence = f"{path} has {size} bytes, but this shape and type need {array.nbytes}"
        raise ArgumentError(argument, found, expected, remedy, sentence=sentence)
    return array
