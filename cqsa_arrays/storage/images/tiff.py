"""Open the chosen series of a TIFF file as an image.

A file is judged by its offsets and sizes. What tifffile logs, and whether it fills gaps, changes between its versions.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.units import counted
from .image import ElementRun, Image, SeriesChoice, piece_elements, stacked
from .no_data import NoData, parse_no_data
from .scaling import Scaling, parse_scaling
from .sidecars import refuse_masked_cells, refuse_other_meaning
from .tiff_pixels import check_series, series_runs
from .tiff_series import SeriesSelector

_METADATA_TAG = 42112
_NO_DATA_TAG = 42113
_GEO_KEYS_TAG = 34735
# Scaling an element takes its value, its band and a factor.
_SCALING_BYTES = 24


def read(path: str, stack: ExitStack, choice: SeriesChoice = None, pattern_files: int = 0) -> Image:
    """Open the file, which ``stack`` closes. ``pattern_files`` is the number of files if a pattern matched it."""
    _silence_tifffile(stack)
    selector = SeriesSelector(path, stack, choice, pattern_files)
    selection = selector.select()
    has_other_pages = len(selector.directories.offsets) > 1 and not selector.directories.damage
    images = []
    for series in selection.series:
        if series.size == 0 or series.keyframe.dtype is None:
            raise ValueError("it has no image, or one of an unknown type")
        empty_segments = check_series(
            series, selection.file, selector.directories, may_lack_planes=selection.may_lack_planes
        )
        if not series.keyframe.is_mask:
            refuse_masked_cells(path, series.keyframe, has_other_pages=has_other_pages)
        images.append(_image(path, series, empty_segments, may_lack_planes=selection.may_lack_planes))
    image = _stack_of_series(images, path) if choice == "all" else images[0]
    return image._replace(warnings=[*selector.warnings, *image.warnings])


def _silence_tifffile(stack: ExitStack) -> None:
    """Drop its messages, which speak of zeros and descriptions that the copy does not use."""

    def drop(record: logging.LogRecord) -> bool:
        return False

    logger = logging.getLogger("tifffile")
    logger.addFilter(drop)
    stack.callback(logger.removeFilter, drop)


def _image(path: str, series: Any, empty_segments: int, *, may_lack_planes: bool) -> Image:
    keyframe = series.keyframe
    warnings: list[str] = []
    no_data = _no_data(keyframe, warnings) if series.transform is None else None
    lacks_cells = may_lack_planes and any(page is None for page in series)
    if empty_segments and no_data is None and _GEO_KEYS_TAG not in keyframe.tags:  # GDAL leaves out zeros on purpose
        if not keyframe.is_tiled:
            raise EOFError(f"it lacks {counted(empty_segments, 'strip')}")
        warnings.append(f"it leaves {empty_segments} of its tiles empty, and the copy has NaN there")
        lacks_cells = True
    if len(series.levels) > 1:
        warnings.append(f"the copy leaves out {counted(len(series.levels) - 1, 'level')} of lower resolution")

    float_dtype = None
    empty_value = keyframe.dtype.type(0) if no_data is None else no_data.value
    if lacks_cells and no_data is None:
        float_dtype = series.dtype if series.dtype.kind == "f" else np.promote_types(series.dtype, np.float32)
        empty_value = float_dtype.type(np.nan)
    runs = _runs(series, no_data, empty_value)
    marker = None if no_data is None or np.isnan(no_data.value) else no_data.value
    scaling = _scaling(keyframe)
    refuse_other_meaning(path, keyframe.dtype, marker, scaling)
    if scaling is not None:
        runs = _scaled(runs, scaling, marker)
        float_dtype = np.dtype(np.float64)
        marker = None
    return Image(tuple(map(int, series.shape)), series.dtype, runs, warnings, (marker,), float_dtype)


def _scaling(page: Any) -> Scaling | None:
    planes, *cells, samples = page.shaped
    band_elements = math.prod(cells) if planes > 1 else 1
    return parse_scaling(str(page.tags.valueof(_METADATA_TAG, "")), planes * samples, band_elements)


def _scaled(runs: Iterator[ElementRun], scaling: Scaling, marker: np.generic | None) -> Iterator[ElementRun]:
    """Yield the values that ``runs`` stand for, with NaN for the ``marker`` of missing cells."""
    for start, stored in runs:
        numbers = stored.reshape(-1)
        for cells in Range(0, numbers.size).split(piece_elements(_SCALING_BYTES)):
            values = scaling.applied(numbers[cells.slice], start + cells.start)
            if marker is not None:
                values[numbers[cells.slice] == marker] = np.nan
            yield ElementRun(start + cells.start, values)


def _no_data(page: Any, warnings: list[str]) -> NoData | None:
    """Return the no-data value of ``page``. tifffile would give 0 for some, such as the lowest float32."""
    text = page.tags.valueof(_NO_DATA_TAG)
    if text is None:
        return None
    try:
        no_data = parse_no_data(str(text), page.dtype)
    except ValueError:
        warnings.append(f"its no-data value {text!r} is not a number, and is ignored")
        return None
    if page.dtype.kind == "b":
        warnings.append(f"the copy lacks its no-data value {text}, because booleans have no fill value")
    return no_data


def _runs(series: Any, no_data: NoData | None, empty_value: np.generic) -> Iterator[ElementRun]:
    for start, values in series_runs(series, empty_value):
        if no_data is not None:
            yield ElementRun(start, no_data.unified(values))
        elif series.transform is not None:
            yield ElementRun(start, series.transform(values))
        else:
            yield ElementRun(start, values)


def _stack_of_series(images: Sequence[Image], path: str) -> Image:
    first = images[0]
    for number, image in enumerate(images):
        if (image.shape, image.dtype) != (first.shape, first.dtype):
            found = f"all, but series {number} of {path} is {image.dtype.name} {image.shape}"
            expected = f"series of one shape and type, and series 0 is {first.dtype.name} {first.shape}"
            sentence = (
                f"the series of {path} cannot be stacked: number {number} is {image.dtype.name} of shape {image.shape},"
                f" but number 0 is {first.dtype.name} of shape {first.shape}"
            )
            raise ArgumentError("series", found, expected, "Choose one by its number.", sentence=sentence)
    warnings = dict.fromkeys(warning for image in images for warning in image.warnings)
    return stacked(images, (image.pieces for image in images), list(warnings))
