"""Walk the chain of directories of a TIFF file, one for each page, to see whether the file is whole.

tifffile only logs a broken chain or a lost tag, and goes on with what it has found.
"""

from __future__ import annotations

import bisect
import struct
from typing import Any, NamedTuple

import tifffile

TRUNCATED = "it is truncated"

# Width, height, bits, compression, colour space, bit order, samples, order of samples, predictor and sample format.
_FORMAT_TAGS = frozenset({256, 257, 258, 259, 262, 266, 277, 284, 317, 339})
# Offsets and lengths of strips and tiles, their sizes, and the tables of JPEG.
_SEGMENT_TAGS = frozenset({273, 278, 279, 322, 323, 324, 325, 347})
_PIXEL_TAGS = _FORMAT_TAGS | _SEGMENT_TAGS
# The description, the planes of MetaMorph, the axes of Zeiss, and the scale and the no-data value of GDAL.
_MEANING_TAGS = frozenset({270, 33628, 33629, 34412, 42112, 42113})
_TYPE_BYTES = {number: struct.calcsize(f"<{code}") for number, code in tifffile.TIFF.DATA_FORMATS.items()}
_MAX_ENTRIES = 4096  # tifffile ends the chain at a larger directory
_MAX_SCANIMAGE_OFFSET = 2**31


class Directories(NamedTuple):
    """The sorted ``offsets`` of the directories of a file, and why the chain is incomplete if ``damage`` is not empty.

    ``ignored_tags`` cannot be read, and are not needed. If ``are_alike``, all pages have one shape and encoding.
    """

    offsets: list[int]
    damage: str
    ignored_tags: list[int]
    are_alike: bool

    def lie_in(self, start: int, stop: int) -> bool:
        """Whether a directory begins in these bytes, which then cannot all be pixels."""
        return bisect.bisect_left(self.offsets, start) < bisect.bisect_left(self.offsets, stop)


class _Entry(NamedTuple):
    """An entry of a directory. ``field`` holds the values if they fit in it, and otherwise their offset."""

    tag: int
    value_type: int
    length: int
    field: int


def read_directories(file: Any) -> Directories:
    """Return the directories of an open ``tifffile.TiffFile``."""
    offsets: set[int] = set()
    formats = set()
    ignored_tags: set[int] = set()
    damage = ""
    offset = file.pages.first.offset
    try:
        while offset and not _has_overflowed(file):
            if offset in offsets:
                raise EOFError("its pages form a loop")
            offsets.add(offset)
            entries, offset = _read_directory(file, offset)
            ignored_tags.update(entry.tag for entry in entries if not _is_readable(file, entry))
            formats.add(tuple(entry for entry in entries if entry.tag in _FORMAT_TAGS and _is_inline(file, entry)))
    except EOFError as error:
        damage = str(error)
    return Directories(sorted(offsets), damage, sorted(ignored_tags), are_alike=len(formats) <= 1)


def _has_overflowed(file: Any) -> bool:
    """Whether this is a large file of old ScanImage. Its offsets overflow, so tifffile computes them from its size."""
    return file.is_scanimage and not file.is_bigtiff and file.filehandle.size >= _MAX_SCANIMAGE_OFFSET


def _read_directory(file: Any, offset: int) -> tuple[list[_Entry], int]:
    """Return the entries of a directory and the offset of the next one, which is 0 after the last."""
    tiff = file.tiff
    [count] = struct.unpack(tiff.tagnoformat, _read(file, offset, tiff.tagnosize))
    if count > _MAX_ENTRIES:
        raise EOFError(f"the page at byte {offset} is damaged")
    entry_bytes = count * tiff.tagsize
    content = _read(file, offset + tiff.tagnosize, entry_bytes + tiff.offsetsize)
    [next_offset] = struct.unpack(tiff.offsetformat, content[entry_bytes:])
    entry_format = file.byteorder + ("HHQQ" if file.is_bigtiff else "HHII")
    entries = list(map(_Entry._make, struct.iter_unpack(entry_format, content[:entry_bytes])))
    # Writers leave zeros in the place of a directory until its pixels are stored.
    if not next_offset and not any(entry.tag for entry in entries):
        raise EOFError("its last page was not finished")
    return entries, next_offset


def _read(file: Any, offset: int, length: int) -> bytes:
    if offset + length > file.filehandle.size:
        raise EOFError(f"{TRUNCATED}, and ends before its last page")
    file.filehandle.seek(offset)
    return bytes(file.filehandle.read(length))


def _is_inline(file: Any, entry: _Entry) -> bool:
    return entry.length * _TYPE_BYTES.get(entry.value_type, 0) <= (8 if file.is_bigtiff else 4)


def _is_readable(file: Any, entry: _Entry) -> bool:
    """Whether the values of ``entry`` can be read. Raises EOFError if not, and the image depends on them."""
    if entry.value_type not in _TYPE_BYTES:  # TIFF 6.0 asks readers to skip these
        if entry.tag in _PIXEL_TAGS:
            raise EOFError(f"its tag {entry.tag} has the unknown type {entry.value_type}")
        return False
    if _is_inline(file, entry) or entry.field + entry.length * _TYPE_BYTES[entry.value_type] <= file.filehandle.size:
        return True
    if entry.tag in _PIXEL_TAGS | _MEANING_TAGS:
        raise EOFError(f"{TRUNCATED}, and ends before the values of its tag {entry.tag}")
    return False
