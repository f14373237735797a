"""Read a series of a TIFF file through tifffile: page by page, and large pages by their strips or tiles."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from .image import ElementRun, piece_elements
from .tiff_decoding import Segment, read_page, read_segments
from .tiff_directories import TRUNCATED, Directories
from .tiff_segments import check_offsets, empty_segments


def is_contiguous(series: Any) -> bool:
    """Whether the pixels of all pages follow each other in one file, and need no decoding.

    Such a series may have a directory for its first page only, as the large files of ImageJ do.
    """
    return not series.is_multifile and bool(series.dataoffset)


def _is_plain(page: Any) -> bool:
    return bool(page.keyframe.is_final and page.dataoffsets[0])


def check_series(series: Any, file: Any, directories: Directories, *, may_lack_planes: bool = False) -> int:
    """Raise EOFError or ValueError if offsets and sizes show that pixels are missing. Return the empty segments.

    ``directories`` are those of the named ``file``. A damaged header may describe a huge image, so call this before the
    copy is allocated.
    """

    def check_bytes(page: Any, start: int, length: int) -> None:
        stop = start + length
        if stop > page.parent.filehandle.size or (page.parent is file and directories.lie_in(start, stop)):
            raise EOFError(f"{TRUNCATED}, and lacks pixels of its shape {series.shape}")

    keyframe = series.keyframe
    if is_contiguous(series):
        check_bytes(keyframe, series.dataoffset, series.size * keyframe.dtype.itemsize)
        return 0
    if len(series) * keyframe.size != series.size:
        raise ValueError(f"its {len(series)} pages do not make up the shape {series.shape}")
    empty = 0
    for page in series:
        if page is None:
            if may_lack_planes:
                continue
            raise EOFError(f"it lacks pages of its shape {series.shape}")
        if (page.keyframe.shape, page.keyframe.dtype) != (keyframe.shape, keyframe.dtype):
            raise ValueError(f"a page of {page.parent.filename} has another shape or type than its series")
        if _is_plain(page):
            check_bytes(page, page.dataoffsets[0], keyframe.nbytes)
        else:
            check_offsets(page)
            empty += empty_segments(page)
    return empty


def series_runs(series: Any, empty_value: np.generic) -> Iterator[ElementRun]:
    """Yield the stored values of a checked series, with ``empty_value`` in empty segments and absent planes."""
    if is_contiguous(series):
        yield from _plain_runs(series.keyframe, series.dataoffset, series.size)
        return
    for number, page in enumerate(series):
        runs = _empty_runs(series.keyframe, empty_value) if page is None else _page_runs(page, empty_value)
        for start, values in runs:
            yield ElementRun(number * series.keyframe.size + start, values)


def _empty_runs(keyframe: Any, empty_value: np.generic) -> Iterator[ElementRun]:
    for elements in Range(0, keyframe.size).split(piece_elements(empty_value.itemsize)):
        yield ElementRun(elements.start, np.full(len(elements), empty_value))


def _page_runs(page: Any, empty_value: np.generic) -> Iterator[ElementRun]:
    keyframe = page.keyframe
    if _is_plain(page):
        yield from _plain_runs(page, page.dataoffsets[0], keyframe.size)
        return
    with _opened(page):
        if keyframe.size <= piece_elements(empty_value.itemsize):
            yield ElementRun(0, read_page(page, empty_value))
        else:
            yield from _segment_runs(page, empty_value)


def _opened(page: Any) -> ExitStack:
    """Return a context in which the file of ``page`` is open. tifffile closes the other files of a series."""
    stack = ExitStack()
    handle = page.parent.filehandle
    if handle.closed:
        handle.open()
        stack.callback(handle.close)
    return stack


def _plain_runs(page: Any, offset: int, size: int) -> Iterator[ElementRun]:
    """Yield ``size`` elements of the type of ``page`` that need no decoding, from byte ``offset`` of its file."""
    dtype = page.keyframe.dtype.newbyteorder(page.parent.byteorder)
    with _opened(page):
        for elements in Range(0, size).split(piece_elements(dtype.itemsize)):
            position = offset + elements.start * dtype.itemsize
            yield ElementRun(elements.start, page.parent.filehandle.read_array(dtype, len(elements), position))


def _segment_runs(page: Any, empty_value: np.generic) -> Iterator[ElementRun]:
    """Yield a large page strip by strip. Tiles that lie side by side are joined, so that the runs are long."""
    keyframe = page.keyframe
    _, _, height, width, samples = keyframe.shaped  # planes of samples and depth come first
    row_size = width * samples
    tile_columns = keyframe.tilewidth if keyframe.is_tiled else width
    tile_bytes = math.prod(keyframe.chunks) * empty_value.itemsize
    band_columns = tile_columns * piece_elements(tile_bytes)

    def band_corner(segment: Segment) -> tuple[int, ...]:
        plane, depth, row, column, _ = segment.corner
        return plane, depth, row, column - column % band_columns, 0

    for corner, segments in itertools.groupby(read_segments(page, empty_value), band_corner):
        band = np.concatenate([segment.values for segment in segments], axis=2)
        first = int(np.ravel_multi_index(corner, keyframe.shaped))
        for layer, rows in enumerate(band):
            start = first + layer * height * row_size
            if rows.shape[1] == width:
                yield ElementRun(start, rows)
            else:
                yield from (ElementRun(start + number * row_size, row) for number, row in enumerate(rows))
