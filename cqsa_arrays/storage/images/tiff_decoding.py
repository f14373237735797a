"""Decode the segments of a TIFF page, which are its strips or tiles, and refuse those with too few pixels.

tifffile pads a short segment, and does not tell how many bytes it had. To count them without decompressing twice, the
usual segments are decoded here, with tifffile's codecs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import tifffile

from .tiff_segments import (
    BYTE_COMPRESSIONS,
    check_length,
    check_lengths,
    decompressed,
    empty_segments,
    is_empty,
    stored_bytes,
)

_NO_PREDICTOR = 1
_INTEGER_PREDICTOR = 2
_FLOAT_PREDICTOR = 3
_LERC = 34887


class Segment(NamedTuple):
    """The ``values`` of a strip or tile, which begins at the index ``corner`` of ``page.shaped``."""

    corner: tuple[int, ...]
    values: np.ndarray


def read_page(page: Any, empty_value: np.generic) -> np.ndarray:
    """Return all values of ``page``, with ``empty_value`` in its empty segments. Raises EOFError."""
    if not (_is_compressed_array(page.keyframe) or _has_lerc_floats(page.keyframe) or empty_segments(page)):
        check_lengths(page)
        return page.asarray()  # in several threads
    values = np.empty(page.keyframe.shaped, empty_value.dtype)
    for (plane, depth, row, column, _), segment in read_segments(page, empty_value):
        layers, rows, columns, _ = segment.shape
        values[plane, depth : depth + layers, row : row + rows, column : column + columns] = segment
    return values


def read_segments(page: Any, empty_value: np.generic) -> Iterator[Segment]:
    """Yield each strip or tile, without the padding at the edges of the page. Raises EOFError."""
    keyframe = page.keyframe
    _, depths, rows, columns, _ = keyframe.shaped
    if _is_compressed_array(keyframe):
        segments = (_decode(page, index) for index in range(math.prod(keyframe.chunked)))
    elif _has_lerc_floats(keyframe):
        check_lengths(page)
        segments = (_decode_lerc(page, index) for index in range(math.prod(keyframe.chunked)))
    else:
        check_lengths(page)
        # With more workers or a larger buffer, tifffile would decode many segments ahead.
        segments = page.segments(maxworkers=1, buffersize=1)
    for values, corner, shape in segments:
        if values is None:  # a sparse file leaves out empty tiles
            values = np.full(shape, empty_value)
        _, depth, row, column, _ = corner
        yield Segment(corner, values[: depths - depth, : rows - row, : columns - column])


def _is_compressed_array(keyframe: Any) -> bool:
    """Whether each segment is the compressed bytes of an array of real numbers, and not packed bits or a picture."""
    return (
        keyframe.compression in BYTE_COMPRESSIONS
        and keyframe.predictor in (_NO_PREDICTOR, _INTEGER_PREDICTOR, _FLOAT_PREDICTOR)
        and keyframe.dtype.kind in "iuf"
        and keyframe.bitspersample == 8 * keyframe.dtype.itemsize
    )


def _has_lerc_floats(keyframe: Any) -> bool:
    return bool(keyframe.compression == _LERC and keyframe.dtype.kind == "f")


def _decode_lerc(page: Any, index: int) -> tuple[np.ndarray | None, tuple[int, ...], tuple[int, ...]]:
    """Like ``_decode``. LERC keeps the places of NaN in a mask, which tifffile ignores."""
    stored = None if is_empty(page, index) else stored_bytes(page, index)
    values, corner, shape = page.keyframe.decode(stored, index)
    if stored is None:
        return None, corner, shape
    _, is_valid = tifffile.TIFF.DECOMPRESSORS[_LERC](stored, masks=True)
    if is_valid is not None:
        values = np.where(is_valid.reshape(*values.shape[:3], -1), values, np.nan)
    return values, corner, shape


def _decode(page: Any, index: int) -> tuple[np.ndarray | None, tuple[int, ...], tuple[int, ...]]:
    """Return the values, the corner and the shape of a segment, like ``page.segments``."""
    keyframe = page.keyframe
    _, corner, shape = keyframe.decode(None, index)  # this also raises if tifffile cannot decode the page
    if is_empty(page, index):
        return None, corner, shape
    stored = stored_bytes(page, index)
    content = decompressed(keyframe, stored)
    if len(content) < math.prod(shape) * keyframe.dtype.itemsize:  # damaged, or an edge tile without its padding
        check_length(page, index)
        values, _, _ = keyframe.decode(stored, index)
        return values, corner, shape
    # The predictor of floats fixes the order of their bytes, whatever that of the file.
    byte_order = "=" if keyframe.predictor == _FLOAT_PREDICTOR else page.parent.byteorder
    values = np.frombuffer(content, keyframe.dtype.newbyteorder(byte_order), count=math.prod(shape))
    values = values.reshape(shape).astype(keyframe.dtype, copy=False)
    if keyframe.predictor != _NO_PREDICTOR:
        values = tifffile.TIFF.UNPREDICTORS[keyframe.predictor](values, axis=-2)
    return values, corner, shape
