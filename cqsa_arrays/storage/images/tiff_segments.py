"""Check that the segments of a TIFF page, which are its strips or tiles, hold all its pixels.

Some decoders, and newer versions of tifffile, make up what is missing.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import tifffile

from .tiff_directories import TRUNCATED

UNCOMPRESSED = 1
# LZW, Deflate, PackBits, LZMA and Zstandard, some by several numbers. They give the bytes of an uncompressed segment.
BYTE_COMPRESSIONS = frozenset({5, 8, 32773, 32946, 34925, 34926, 50000, 50013})
_JPEG = 7
_JPEG_END = b"\xff\xd9"
_REVERSED_BITS = 2  # a value of the tag FillOrder


def is_empty(page: Any, index: int) -> bool:
    """Whether the file leaves out a segment, as sparse files do."""
    return not (page.dataoffsets[index] and page.databytecounts[index])


def empty_segments(page: Any) -> int:
    """Return the number of segments that the file leaves out. The page must have passed ``check_offsets``."""
    return sum(is_empty(page, index) for index in range(math.prod(page.keyframe.chunked)))


def check_offsets(page: Any) -> None:
    """Raise EOFError if segments are not listed, or begin beyond the end of the file. This reads nothing."""
    listed = min(len(page.dataoffsets), len(page.databytecounts))
    if listed < math.prod(page.keyframe.chunked) or max(page.dataoffsets) >= page.parent.filehandle.size:
        raise EOFError(f"{TRUNCATED}, or lacks strips or tiles")


def check_lengths(page: Any) -> None:
    """Raise EOFError if any segment that is not empty has too few pixels."""
    if page.keyframe.is_subsampled:  # it rightly has fewer bytes, and tifffile refuses it unless it is JPEG
        page.keyframe.decode(None, 0)
    for index in range(math.prod(page.keyframe.chunked)):
        if not is_empty(page, index):
            check_length(page, index)


def check_length(page: Any, index: int) -> None:
    """Raise EOFError if a segment has too few pixels."""
    if not _is_complete(page, index):
        raise EOFError(f"{TRUNCATED}, or has a strip or tile with too few pixels")


def _is_complete(page: Any, index: int) -> bool:
    keyframe = page.keyframe
    length = _stored_length(page, index)
    is_overstated = length < page.databytecounts[index]
    if keyframe.compression in BYTE_COMPRESSIONS:
        length = len(decompressed(keyframe, stored_bytes(page, index)))
    elif keyframe.compression != UNCOMPRESSED:  # a picture format, whose decoder knows the size
        return not is_overstated or (keyframe.compression == _JPEG and stored_bytes(page, index).endswith(_JPEG_END))
    if not keyframe.is_tiled:
        rows = _clipped(index, keyframe.rowsperstrip, keyframe.imagelength)
        return length >= rows * _row_bytes(keyframe, keyframe.imagewidth)
    if length >= keyframe.tiledepth * keyframe.tilelength * _row_bytes(keyframe, keyframe.tilewidth):
        return True
    return not is_overstated and length in _unpadded_tile_bytes(keyframe, index)


def _stored_length(page: Any, index: int) -> int:
    """Return the bytes that the file has of a segment. Its stated length may reach beyond the end of the file."""
    return int(min(page.databytecounts[index], page.parent.filehandle.size - page.dataoffsets[index]))


def stored_bytes(page: Any, index: int) -> bytes:
    """Read a segment as it is stored."""
    page.parent.filehandle.seek(page.dataoffsets[index])
    return bytes(page.parent.filehandle.read(_stored_length(page, index)))


def decompressed(keyframe: Any, content: bytes) -> bytes:
    """Decompress a segment of a page that has one of the ``BYTE_COMPRESSIONS``."""
    if keyframe.fillorder == _REVERSED_BITS:
        content = np.packbits(np.unpackbits(np.frombuffer(content, np.uint8)), bitorder="little").tobytes()
    max_bytes = math.prod(keyframe.chunks) * keyframe.dtype.itemsize
    return tifffile.TIFF.DECOMPRESSORS[keyframe.compression](content, out=max_bytes)


def _row_bytes(keyframe: Any, columns: int) -> int:
    bits = keyframe.bitspersample
    pixel_bits = sum(bits) if isinstance(bits, tuple) else bits * keyframe.shaped[-1]
    return math.ceil(columns * pixel_bits / 8)


def _clipped(index: int, step: int, size: int) -> int:
    """Return the extent of a segment inside an axis of ``size``. After the last one, ``index`` wraps around.

    >>> [_clipped(index, 4, 10) for index in range(4)]
    [4, 4, 2, 4]
    """
    start = index % math.ceil(size / step) * step
    return min(step, size - start)


def _unpadded_tile_bytes(keyframe: Any, index: int) -> tuple[int, int]:
    """Return the sizes of a tile at the edge of the page without its padding below, and without any padding."""
    tile_row = index // math.ceil(keyframe.imagewidth / keyframe.tilewidth)
    tile_layer = tile_row // math.ceil(keyframe.imagelength / keyframe.tilelength)
    layers = _clipped(tile_layer, keyframe.tiledepth, keyframe.imagedepth)
    rows = layers * _clipped(tile_row, keyframe.tilelength, keyframe.imagelength)
    columns = _clipped(index, keyframe.tilewidth, keyframe.imagewidth)
    return rows * _row_bytes(keyframe, keyframe.tilewidth), rows * _row_bytes(keyframe, columns)
