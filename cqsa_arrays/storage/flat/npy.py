""".npy files, NumPy's format for one array: https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html.

NumPy's own reader evaluates the header as Python, which fails in many ways on a damaged one. So its three fields are
parsed here.

``numpy.save`` appends to an open file, and ``numpy.load`` reads the arrays of such a file one by one. Outputs use this:
first comes "out", which ``numpy.load(path)`` returns, then "lse" and any tables, then the text of their record as
an array of bytes.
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
from ..base.dtypes import BFLOAT16
from ..sources.stored_array import WHOLE_FILE
from .array import ALIGNMENT, MAX_AXES, FlatArray, FlatFile, NewFile, check_end, damaged, read_record, record_text
from .raw import EXAMPLE as RAW_EXAMPLE

KIND = "npy"
_MAGIC = b"\x93NUMPY"
_NO_MAGIC = "it does not begin like an .npy file"
# The number of bytes of the header's length, for each version of the format.
_LENGTH_BYTES = {1: 2, 2: 4, 3: 4}
_MAX_HEADER_BYTES = 1 << 16
# Headers are short, and plans do not count the 128 KiB that Python buffers from version 3.14 on.
_BUFFER_BYTES = 8 << 10
# Limits for the arrays and the record of an output. In any other file, only the first array is used.
_MAX_ARRAYS = 16
_MAX_RECORD_BYTES = 1 << 26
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
    with open(path, "rb", buffering=_BUFFER_BYTES) as file:
        _refuse_raw_file(file, path)
        first = read_header(file, path)
        if first.unusable is None:
            check_end(first, path, size)
        # Look for further arrays that end with the record of an output, which names them.
        arrays = [first]
        with suppress(StorageError):  # no further array follows
            while _may_have_record(arrays, size):
                file.seek(arrays[-1].offset + arrays[-1].nbytes)
                array = read_header(file, path)
                check_end(array, path, size)
                if array.dtype == np.uint8 and array.nbytes <= _MAX_RECORD_BYTES:
                    with suppress(ValueError, RecursionError):  # these bytes are not a record
                        return _output_file(arrays, file.read(array.nbytes))
                arrays.append(array)
    return FlatFile(KIND, {WHOLE_FILE: first})


def _may_have_record(arrays: list[FlatArray], file_bytes: int) -> bool:
    """Whether to look behind these first ``arrays``. An output has any number of tables, but all are aligned."""
    last = arrays[-1]
    if last.unusable is not None or last.offset + last.nbytes >= file_bytes:
        return False
    return len(arrays) <= _MAX_ARRAYS or last.offset % ALIGNMENT == 0


def _refuse_raw_file(file: IO[bytes], path: str) -> None:
    """Raise StorageError if ``file`` begins with other bytes than a header, as a file of ``np.memmap`` does."""
    start = file.read(len(_MAGIC))
    file.seek(0)
    if not _MAGIC.startswith(start):
        raise StorageError(
            f"{damaged(path, _NO_MAGIC)} But if np.memmap wrote it, it is intact and has no header. Then pass the"
            f" np.memmap, or rename the file and name its shape and type, as in {RAW_EXAMPLE}."
        )


def _output_file(arrays: list[FlatArray], record: bytes) -> FlatFile:
    """Give ``arrays`` the names and layouts in ``record``. Raises ValueError if it is not their record."""
    attributes, layouts = read_record(record)
    named = {name: replace(array, layout=layouts[name]) for name, array in zip(layouts, arrays, strict=True)}
    return FlatFile.with_tables(KIND, named, attributes)


def read_header(file: IO[bytes], path: str) -> FlatArray:
    """Read the header at the position of ``file``. Raises StorageError if it is damaged."""
    start = file.read(len(_MAGIC) + 2)  # ends with the major and the minor version; the major one is start[-2]
    length_bytes = _LENGTH_BYTES.get(start[-2]) if len(start) > len(_MAGIC) + 1 else None
    if not start.startswith(_MAGIC) or length_bytes is None:
        raise damaged(path, _NO_MAGIC)
    header_bytes = int.from_bytes(file.read(length_bytes), "little")
    header = file.read(min(header_bytes, _MAX_HEADER_BYTES)).decode("latin1")
    text = header[: header.rfind("}") + 1] or header  # do not search the padding, which may fill a page
    dtypes = _DTYPE.findall(text)
    orders = _ORDER.findall(text)
    shapes = _SHAPE.findall(text)
    # The lengths of the axes: "3, 4" or "3,". ``shapes`` has one item unless the header is damaged.
    length_texts = "".join(shapes).strip().removesuffix(",").split(",")
    length_matches = [_LENGTH.fullmatch(length_text) for length_text in length_texts if length_text]
    has_each_field_once = len(dtypes) == len(orders) == len(shapes) == 1
    if len(header) != header_bytes or not has_each_field_once or None in length_matches:
        raise damaged(path, f"its header is {header.strip()!a:.80}")
    if len(length_matches) > MAX_AXES:
        raise damaged(path, f"its array has more than {MAX_AXES} axes")
    shape = tuple(int(match[1]) for match in length_matches if match)
    return _array(dtypes[0], shape, file.tell(), fortran=orders[0] == "True")


def _array(descr: str, shape: tuple[int, ...], offset: int, *, fortran: bool) -> FlatArray:
    """Return the array that a header describes. ``descr`` is empty if the type is not that of a single number."""
    try:
        dtype = np.dtype(descr or "O")
    except TypeError:
        dtype = np.dtype("O")
    if dtype.hasobject:  # pickled: such elements are never loaded
        return FlatArray(shape, dtype, offset, "elements that are not plain numbers")
    long_axes = [length for length in shape if length > 1]
    fortran = fortran and len(long_axes) > 1  # otherwise both orders are the same
    opaque = dtype == np.dtype("V2")  # as NumPy stores the bfloat16 of ml_dtypes
    return FlatArray(shape, BFLOAT16 if opaque else dtype, offset, opaque=opaque, fortran=fortran)


def new_file(arrays: Mapping[str, FlatArray], attributes: Mapping[str, object]) -> NewFile:
    """Place ``arrays`` one after the other, followed by their record."""
    offsets = []
    pieces = []
    end = 0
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
