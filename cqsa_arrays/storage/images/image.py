"""An opened image, and the pieces in which it is read."""

from __future__ import annotations

import gzip
import os
from collections.abc import Iterator, Sequence
from io import BufferedIOBase
from typing import Literal, NamedTuple

import numpy as np

from ...system.units import format_bytes
from ..boxes.tiles import Box, Shape, split, tile_shape, whole

PIECE_BYTES = 32 << 20
"""The size of the pieces in which an image is read. A conversion holds a few of them at a time."""

SeriesChoice = int | Literal["all"] | None
"""The series of a TIFF file to read: one by its number, all of them, or the first that the file itself holds."""

# No stream of DEFLATE expands by more than this factor.
_MAX_GZIP_RATIO = 1032


class ElementRun(NamedTuple):
    """``values`` that follow each other in the C order of an image, from its element ``start`` on."""

    start: int
    values: np.ndarray


class ElementBox(NamedTuple):
    """The ``values`` in a ``box`` of an image. A file in Fortran order is read in boxes."""

    box: Box
    values: np.ndarray


class Image(NamedTuple):
    """An array in a file. Its ``pieces`` hold each element once, and are read while they are iterated.

    ``warnings`` are about things that do not prevent a copy, such as further images in the file.
    """

    shape: tuple[int, ...]
    dtype: np.dtype
    pieces: Iterator[ElementRun | ElementBox]
    warnings: Sequence[str] = ()


def piece_elements(element_bytes: int) -> int:
    """Return the number of elements in a piece: at least one."""
    return max(1, PIECE_BYTES // element_bytes)


def slabs(shape: Shape, max_elements: int) -> Iterator[Box]:
    """Divide an array into boxes of at most ``max_elements`` that are contiguous in C order, and yield them in order.

    >>> [[(axis.start, axis.stop) for axis in box] for box in slabs((2, 3), 2)]
    [[(0, 1), (0, 2)], [(0, 1), (2, 3)], [(1, 2), (0, 2)], [(1, 2), (2, 3)]]
    """
    return split(whole(shape), tile_shape(shape, itemsize=1, max_bytes=max_elements))


def check_size(path: str, stream: BufferedIOBase, needed_bytes: int) -> None:
    """Raise EOFError if a file is too short for what its header says. This comes before the copy is allocated."""
    max_bytes = os.path.getsize(path) * (_MAX_GZIP_RATIO if isinstance(stream, gzip.GzipFile) else 1)
    if needed_bytes > max_bytes:
        raise EOFError(f"it is truncated, and ends before the {format_bytes(needed_bytes)} that its header describes")


def read_to_end(stream: BufferedIOBase) -> int:
    """Read the rest of a stream, and return its length. gzip compares its checksum only at the end."""
    rest_bytes = 0
    while block := stream.read(PIECE_BYTES):
        rest_bytes += len(block)
    return rest_bytes
