"""An opened image, and the pieces in which it is read."""

from __future__ import annotations

import gzip
import logging
import math
import os
from collections.abc import Iterable, Iterator, Sequence
from io import BufferedIOBase
from typing import Literal, NamedTuple

import numpy as np

from ...system.errors import StorageError
from ...system.units import counted, format_bytes
from ..base.tiles import Box, Shape, split, tile_shape, whole

logger = logging.getLogger("cqsa_arrays")

PIECE_BYTES = 32 << 20
"""The size of the pieces in which an image is read. A conversion holds a few of them at a time."""

SeriesChoice = int | Literal["all"] | None
"""The series of a TIFF file to read: one by its number, all of them, or the only one that the file itself holds."""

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

    ``warnings`` are about things that do not prevent a copy, such as a tag that cannot be read. ``no_data`` has the
    value that marks missing cells, or None, for each of the equal parts from which the image was stacked. If the stored
    ``dtype`` cannot hold its values, because they are scaled or have NaN, ``float_dtype`` can.
    """

    shape: tuple[int, ...]
    dtype: np.dtype
    pieces: Iterator[ElementRun | ElementBox]
    warnings: Sequence[str] = ()
    no_data: tuple[np.generic | None, ...] = (None,)
    float_dtype: np.dtype | None = None

    def no_data_at(self, element: int) -> np.generic | None:
        """Return the value that marks missing cells in the part that has this ``element`` of the C order."""
        return self.no_data[element * len(self.no_data) // math.prod(self.shape)]


def stacked(
    images: Sequence[Image], pieces: Iterable[Iterator[ElementRun | ElementBox]], warnings: Sequence[str]
) -> Image:
    """Stack ``images`` of one shape and type along a new first axis. ``pieces`` gives the runs of each in turn."""
    first = images[0]

    def runs() -> Iterator[ElementRun]:
        for number, image_runs in enumerate(pieces):
            for run in image_runs:
                assert isinstance(run, ElementRun)
                yield ElementRun(number * math.prod(first.shape) + run.start, run.values)

    no_data = tuple(value for image in images for value in image.no_data)
    floats = [image.float_dtype for image in images if image.float_dtype is not None]
    float_dtype = np.result_type(*floats) if floats else None
    return Image((len(images), *first.shape), first.dtype, runs(), warnings, no_data, float_dtype)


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


def read_to_end(stream: BufferedIOBase, slice_bytes: int, library: str) -> None:
    """Read what follows the image in a stream, so that gzip compares its checksum.

    Raises StorageError if that may be another slice of ``slice_bytes``. The advice names the ``library`` of the format.
    """
    rest_bytes = 0
    while block := stream.read(PIECE_BYTES):
        rest_bytes += len(block)
    text = f"the image has {counted(rest_bytes, 'byte')} more than its header describes"
    if rest_bytes >= slice_bytes:
        remedy = f"If the header is right, load it with {library}, and save it with np.save."
        raise StorageError(f"{text}, so the copy may lack slices. {remedy}")
    if rest_bytes:
        logger.info(text)
