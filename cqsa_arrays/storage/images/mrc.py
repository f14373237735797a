"""Read MRC files in pieces. mrcfile interprets the header."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from contextlib import ExitStack
from io import BufferedIOBase
from typing import Any
from warnings import catch_warnings, simplefilter

import mrcfile
import numpy as np

from ...scoring.ranges import Range
from ...system.errors import ArgumentError, StorageError
from ..base.image_formats import MRC, format_of_file, open_unpacked
from .image import ElementRun, Image, check_size, piece_elements, read_to_end

logger = logging.getLogger("cqsa_arrays")

# IMOD writes this number and its flags to spare bytes of the header. See mrc_format.txt in its documentation.
_IMOD_STAMP = 1146047817
_IMOD_STAMP_OFFSET = 152
_IMOD_SIGNED_BYTES = 1
_IMOD_TWO_VALUES_IN_A_BYTE = 16
_FOUR_BIT_MODE = 101


def read(path: str, stack: ExitStack) -> Image:
    """Open the file, which ``stack`` closes."""
    header = _header(path)
    if _has_two_values_in_a_byte(header):
        remedy = "Save it with one value in each byte, for example with IMOD."
        raise StorageError(f"{path} cannot be read as MRC: its bytes hold two 4-bit values each. {remedy}")
    shape = mrcfile.utils.data_shape_from_header(header)
    dtype = mrcfile.utils.data_dtype_from_header(header)
    offset = header.nbytes + int(header.nsymbt)
    if min(shape) <= 0:
        raise ValueError(f"its shape {shape} has no elements")
    stream = stack.enter_context(open_unpacked(path))
    check_size(path, stream, offset + math.prod(shape) * dtype.itemsize)
    stream.seek(offset)
    if dtype == np.int8:
        dtype = _byte_dtype(header, path)
    return Image(shape, dtype, _runs(stream, shape, dtype))


def _header(path: str) -> Any:
    """Return the header. That of an old file may lack the word MAP and the machine stamp."""
    if format_of_file(path) != MRC:
        raise ValueError("it does not begin with a header of that format")
    # mrcfile would load a gzipped file whole, and its memory map of another file would stay resident.
    with catch_warnings():
        simplefilter("ignore", RuntimeWarning)  # the caller checks the header against the size of the file
        simplefilter("ignore", DeprecationWarning)  # mrcfile 1.5 sets a dtype, which NumPy 2.5 deprecates
        with mrcfile.open(path, header_only=True, permissive=True) as file:
            return file.header


def _imod_flags(header: Any) -> int | None:
    """Return the flags of IMOD; None if the header has none."""
    stamp, flags = np.frombuffer(header.tobytes(), header.mode.dtype, count=2, offset=_IMOD_STAMP_OFFSET)
    return int(flags) if stamp == _IMOD_STAMP else None


def _has_two_values_in_a_byte(header: Any) -> bool:
    if header.mode != 0:
        return bool(header.mode == _FOUR_BIT_MODE)
    flags = _imod_flags(header) or 0
    # Before that flag, SerialEM said so only in the title. Its frames are nearly square, unless they are packed.
    has_packed_title = header.nlabl == 1 and b"4 bits packed" in header.label[0]
    return bool(flags & _IMOD_TWO_VALUES_IN_A_BYTE or (has_packed_title and header.ny > 1.5 * header.nx))


def _byte_dtype(header: Any, path: str) -> np.dtype:
    """Return the type of mode 0. It is signed in the standard of 2014, but was often unsigned before."""
    flags = _imod_flags(header)
    has_unsigned_range = 0 <= header.dmin <= header.dmax <= 255 and header.dmax > 127
    if flags is not None and flags & _IMOD_SIGNED_BYTES:
        if has_unsigned_range:
            found = f"bytes that are signed, as IMOD's flag says, but whose maximum is {header.dmax:g}"
            remedy = "Save mrcfile.read(name) with np.save if they are signed, and its .view('uint8') if they are not."
            raise ArgumentError("source", found, "bytes with one meaning", remedy, sentence=f"{path} has {found}")
        return np.dtype(np.int8)
    if flags is None and not has_unsigned_range:
        return np.dtype(np.int8)
    evidence = "IMOD's flag" if flags is not None else f"the maximum of {header.dmax:g}"
    logger.info("%s: its bytes are copied as unsigned, as %s says. mrcfile reads them as signed", path, evidence)
    return np.dtype(np.uint8)


def _runs(stream: BufferedIOBase, shape: tuple[int, ...], dtype: np.dtype) -> Iterator[ElementRun]:
    size = math.prod(shape)
    for elements in Range(0, size).split(piece_elements(dtype.itemsize)):
        content = stream.read(len(elements) * dtype.itemsize)
        if len(content) < len(elements) * dtype.itemsize:
            raise EOFError("it is truncated")
        yield ElementRun(elements.start, np.frombuffer(content, dtype))
    read_to_end(stream, math.prod(shape[-2:]) * dtype.itemsize, "mrcfile")
