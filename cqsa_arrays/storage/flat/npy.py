""".npy files, NumPy's format for one array: https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html.

NumPy's own reader evaluates the header as Python. That fails in many ways on a damaged one, so its three facts are read
here.

``numpy.save`` appends to an open file, and ``numpy.load`` reads the arrays of such a file one by one. Outputs are
written so: "out", which ``numpy.load(path)`` gives, "lse" behind it, and the text of their record as an array of bytes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import IO

import numpy as np

from ...system.errors import StorageError
from ..dtypes import BFLOAT16
from ..stored_array import WHOLE_FILE
from .array import ALIGNMENT, MAX_AXES, FlatArray, FlatFile, NewFile, check_end, damaged, read_record, record_text

KIND = "npy"
_MAGIC = b"\x93NUMPY"
# The number of bytes of the header's length, for each version of the format.
_LENGTH_BYTES = {1: 2, 2: 4, 3: 4}
_MAX_HEADER_BYTES = 1 << 16
# Arrays of an output. Others that follow the first array of a file are ignored.
_MOST_ARRAYS, _MOST_RECORD_BYTES = 16, 1 << 26
# As every library writes them: {'descr': '<f4', 'fortran_order': False, 'shape': (3, 4), }
_DTYPE = re.compile(r"""['"]descr['"]\s*:\s*(?:['"]([<>|=]?[a-zA-Z?]\d{0,4})['"])?""")
_ORDER = re.compile(r"""['"]fortran_order['"]\s*:\s*(True|False)""")
_SHAPE = re.compile(r"""['"]shape['"]\s*:\s*\(([\d\s,L]*)\)""")
_LENGTH = re.compile(r"\s*(\d{1,18})L?\s*")


def is_format(path: str, start: bytes) -> bool:
    """Whether the file at ``path``, which begins with the bytes ``start``, has this format."""
    return start.startswith(_MAGIC) or path.lower().endswith(".npy")


def read(path: str) -> FlatFile:
    """Read the header, and the record of an output. Raises StorageError if the header is damaged."""
    size = os.path.getsize(path)
    with open(path, "rb") as file:
        first = read_header(file, path)
        if first.unusable is None:
            check_end(first, path, size)
        arrays = [first]
        with suppress(StorageError):  # no further array follows
            while arrays[-1].unusable is None and len(arrays) <= _MOST_ARRAYS:
                file.seek(arrays[-1].offset + arrays[-1].nbytes)
                check_end(array := read_header(file, path), path, size)
                if array.dtype == np.uint8 and array.nbytes <= _MOST_RECORD_BYTES:
                    with suppress(ValueError, RecursionError):  # bytes of another kind
                        attributes, layouts = read_record(file.read(array.nbytes))
                        pairs = zip(layouts, arrays, strict=True)
                        named = {name: replace(one, layout=layouts[name]) for name, one in pairs}
                        return FlatFile(KIND, named, attributes)
                arrays.append(array)
    return FlatFile(KIND, {WHOLE_FILE: first})


def read_header(file: IO[bytes], path: str) -> FlatArray:
    """Read the header at the position of ``file``. Raises StorageError if it is damaged."""
    start = file.read(len(_MAGIC) + 2)
    length_bytes = _LENGTH_BYTES.get(start[-2]) if len(start) > len(_MAGIC) + 1 else None
    if not start.startswith(_MAGIC) or length_bytes is None:
        raise damaged(path, "it does not begin as an .npy file")
    length = int.from_bytes(file.read(length_bytes), "little")
    header = file.read(min(length, _MAX_HEADER_BYTES)).decode("latin1")
    text = header[: header.rfind("}") + 1] or header  # the padding may fill a page
    facts = [pattern.findall(text) for pattern in (_DTYPE, _ORDER, _SHAPE)]
    lengths = [_LENGTH.fullmatch(one) for one in "".join(facts[2]).strip().removesuffix(",").split(",") if one]
    if len(header) != length or any(len(found) != 1 for found in facts) or None in lengths:
        raise damaged(path, f"its header is {header.strip()!a:.80}")
    if len(lengths) > MAX_AXES:
        raise damaged(path, f"its array has more than {MAX_AXES} axes")
    [dtype], [order], _ = facts
    shape = tuple(int(one[1]) for one in lengths if one)
    return _array(dtype, shape, file.tell(), fortran=order == "True")


def _array(dtype: str, shape: tuple[int, ...], offset: int, *, fortran: bool) -> FlatArray:
    """Return the array that a header describes; ``dtype`` is empty if it is not that of a single number."""
    try:
        known = np.dtype(dtype or "O")
    except TypeError:
        known = np.dtype("O")
    if known.hasobject:  # pickled: such elements are never loaded
        return FlatArray(shape, known, offset, "elements that are not plain numbers")
    fortran = fortran and sum(length > 1 for length in shape) > 1
    opaque = known == np.dtype("V2")  # as NumPy stores the bfloat16 of ml_dtypes
    return FlatArray(shape, BFLOAT16 if opaque else known, offset, opaque=opaque, fortran=fortran)


def new_file(arrays: Mapping[str, FlatArray], attributes: Mapping[str, object]) -> NewFile:
    """Place ``arrays`` one behind the other, and their record behind them."""
    offsets, pieces, end = [], [], 0
    for array in arrays.values():
        header = _header(array.shape, array.dtype, end)
        pieces.append((end, header))
        offsets.append(end + len(header))
        end = offsets[-1] + array.nbytes
    text = record_text(attributes, arrays).encode()
    pieces.append((end, _header((len(text),), np.dtype("u1"), end) + text))
    return NewFile(offsets, pieces)


def _header(shape: tuple[int, ...], dtype: np.dtype, position: int) -> bytes:
    """The header at byte ``position``, padded so that the elements behind it are aligned."""
    kind = "|V2" if dtype == BFLOAT16 else dtype.str
    text = f"{{'descr': '{kind}', 'fortran_order': False, 'shape': {shape}, }}"
    start = len(_MAGIC) + 2 + _LENGTH_BYTES[1]
    padding = -(position + start + len(text) + 1) % ALIGNMENT
    length = len(text) + padding + 1
    return _MAGIC + b"\x01\x00" + length.to_bytes(_LENGTH_BYTES[1], "little") + (text + " " * padding + "\n").encode()
