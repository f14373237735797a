"""A cheap checksum of an input's bytes in its file, which shows writes that the file's times do not.

A write through a memory map may leave the times as they are: on Windows, and on Linux if the page was dirty already.
Unlike the hashes of ``content``, this checksum decodes nothing, and is never stored.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from deflate import crc32

from ...scoring.ranges import Range
from ...system.platforms import host
from ..base.rawfile import CHECKSUM_BYTES
from ..reading.contiguous import ContiguousInput
from ..sources.source import Source
from .content import random_number

# Up to this size all bytes are read, which takes about a millisecond. The files of one input share it.
MAX_WHOLE_BYTES = 4 << 20
SAMPLE_BYTES = 4096
# The samples of one file. Each of many files gets fewer.
SAMPLES = 64
MIN_SAMPLES = 8


class Samples(NamedTuple):
    """A ``checksum`` of bytes, whether these are only elements of the input, and whether they are all of its bytes."""

    checksum: int
    are_elements: bool
    are_complete: bool


def own_bytes(source: Source) -> Range | None:
    """The bytes of its file that hold the elements of ``source`` and nothing else; None if there is no such range."""
    return source.place if isinstance(source, ContiguousInput) else None


@lru_cache(maxsize=16)
def spread_offsets(total_bytes: int, piece_bytes: int, count: int) -> list[int]:
    """Return where ``count`` samples of ``piece_bytes`` begin: one in each of as many equal sections of the total.

    The place of each in its section looks random. Equal steps would fall on the same columns of many shapes. Records
    depend on these offsets.

    >>> [offset // 1000 for offset in spread_offsets(4000, 10, 4)]
    [0, 1, 2, 3]
    """
    offsets = []
    for section in range(count):
        low = total_bytes * section // count
        high = total_bytes * (section + 1) // count
        offsets.append(low + random_number(section) % max(1, high - low - piece_bytes + 1))
    return offsets


def sample_bytes(descriptor: int, elements: Range | None, file_bytes: int, files: int = 1) -> Samples:
    """Sample the bytes ``elements`` of an open file, or else all its ``file_bytes``. Raises OSError.

    ``files`` is the number of files that the input has.
    """
    place = Range(0, file_bytes) if elements is None else elements
    allowed_bytes = MAX_WHOLE_BYTES // files
    count = min(SAMPLES, max(MIN_SAMPLES, allowed_bytes // SAMPLE_BYTES))
    is_complete = len(place) <= max(allowed_bytes, count * SAMPLE_BYTES)
    if is_complete:
        pieces = place.split(CHECKSUM_BYTES)
    else:
        offsets = [0, *spread_offsets(len(place), SAMPLE_BYTES, count), len(place) - SAMPLE_BYTES]
        pieces = [Range(place.start + offset, place.start + offset + SAMPLE_BYTES) for offset in offsets]
    buffer = memoryview(bytearray(CHECKSUM_BYTES))
    checksum = 0
    for piece in pieces:
        position = piece.start
        while position < piece.stop:
            count = host.read_at(descriptor, buffer[: piece.stop - position], position)
            if count == 0:  # the file is shorter
                break
            checksum = crc32(buffer[:count], checksum)
            position += count
    return Samples(checksum, elements is not None, is_complete)
