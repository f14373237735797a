"""Copy a NIfTI, MRC or TIFF image, or a stack of TIFF files, to a contiguous array in a file that calls can read."""

from __future__ import annotations

import logging
import math
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from ..engine import ProgressBar
from ..scoring.ranges import Range
from ..storage import PART_SUFFIX, Layout, Output, OutputFile
from ..storage.base.dtypes import copy_elements
from ..storage.base.image_formats import TIFF, format_of_file
from ..storage.images.image import ElementRun, Image, SeriesChoice, piece_elements
from ..storage.images.opening import format_to_read, open_image, open_stack
from ..storage.images.reordering import Reordering
from ..storage.opening.references import parse_reference
from ..storage.parts.patterns import JOINS_AS_MATCHED, is_pattern, matches, other_order
from ..storage.parts.shards import missing_shard
from ..storage.sources.stored_array import GridAxes
from ..storage.writing.creation import FLAT_FORMATS, extension_of, is_netcdf_name
from ..system.disks import absolute_path, require_free_space
from ..system.errors import ArgumentError, as_storage_error
from .conversion import checked_copy_path

logger = logging.getLogger("cqsa_arrays")

ARRAY_NAME = "image"


class ImageFiles(NamedTuple):
    """The ``paths`` that the ``source`` of the command names: one image, or the slices of a pattern."""

    source: str
    paths: Sequence[str]


def image_files(source: str, out: str) -> ImageFiles | None:
    """Return the files of ``source`` if it names an image or a pattern of images; None for all other inputs."""
    reference = parse_reference(source)
    if reference.name is not None or reference.transposed:  # such as a description of raw elements
        return None
    paths = matches(source).files if is_pattern(source) else [source]
    own_files = {os.path.realpath(out), os.path.realpath(out) + PART_SUFFIX}
    paths = [path for path in paths if os.path.realpath(path) not in own_files or format_of_file(path)]
    if paths and os.path.isfile(paths[0]) and format_to_read(paths[0]):
        return ImageFiles(source, paths)
    return None


def check_series_option(files: ImageFiles | None, series: SeriesChoice) -> None:
    """Raise ArgumentError if a series is chosen, but the source is not a TIFF file."""
    if series is not None and (files is None or format_to_read(files.paths[0]) != TIFF):
        raise ArgumentError("series", str(series), "none", "Leave it out.", sentence="only TIFF files have series")


def convert_image(
    files: ImageFiles, out: str, *, dtype: np.dtype | None, series: SeriesChoice = None, overwrite: bool
) -> tuple[int, ...]:
    """Copy an image to the array ``ARRAY_NAME`` of the new file ``out``, in ``dtype`` or else in its own type.

    Cells with a no-data value become NaN in ``dtype``. Otherwise they keep that value if HDF5 can note it as
    _FillValue. Return the shape. Raises ArgumentError or StorageError, and leaves no file then.
    """
    out = checked_copy_path(out, files.paths, overwrite=overwrite)
    with ExitStack() as stack:
        image = _open(files, series, stack)
        size = math.prod(image.shape)
        grid = GridAxes(image.shape, vector=())
        dtype = dtype or image.float_dtype
        attributes = _fill_attribute(image, out) if dtype is None else {}
        if not attributes and image.dtype.kind == "f":
            dtype = dtype or image.dtype
        output = Output(
            ARRAY_NAME, (1, 1, size, 1), dtype or image.dtype, Layout("nd"), attributes=attributes, grid=grid
        )
        if is_netcdf_name(out):  # netCDF needs a name for each axis
            output = replace(output, dimensions=tuple(f"dim_{axis}" for axis in range(len(image.shape))))
        file = stack.enter_context(OutputFile.create(out, [output], attributes={}, overwrite=overwrite))
        bar = stack.enter_context(closing(ProgressBar(output.size_bytes, output.size_bytes, what="convert", unit="B")))
        runs = _runs(image, os.path.dirname(absolute_path(out)), bar, output.dtype.itemsize)
        if dtype is not None:
            runs = _with_nan_in_gaps(runs, image, dtype)
        elif not attributes:
            runs = _without_gaps(runs, image, files.source, out)
        for start, values in runs:
            cells = Range(start, start + values.size)
            file.write(ARRAY_NAME, Range(0, 1), Range(0, 1), cells, values.reshape(1, 1, -1))
        file.finish()
    for warning in image.warnings:
        logger.warning("%s: %s", files.source, warning)
    return image.shape


def _open(files: ImageFiles, series: SeriesChoice, stack: ExitStack) -> Image:
    if not is_pattern(files.source):
        image_format = format_to_read(files.source)
        assert image_format is not None
        return open_image(files.source, image_format, stack, series)
    if not JOINS_AS_MATCHED.get():
        _check_names(files)
    return open_stack(files.paths, series)


def _check_names(files: ImageFiles) -> None:
    """Raise ArgumentError if the names of the slices show that one is missing, or leave their order in doubt."""
    flaw = missing_shard(files.source, files.paths)
    if flaw is not None:
        raise ArgumentError("source", *flaw)
    other = other_order(files.paths)
    if other is not None:
        sentence = f"the order of the files is unclear. {other}"
        remedy = (
            "If the first order is right, pass --as-matched. Rename them otherwise, or make links to them, with the"
            " numbers 000, 001 and so on in the right order."
        )
        raise ArgumentError("source", f"the pattern {files.source}", "files in one order", remedy, sentence=sentence)


def _fill_attribute(image: Image, out: str) -> dict[str, object]:
    """Return the attribute that marks the missing cells of a copy in the type of ``image``; none if it cannot."""
    value, *other_values = set(image.no_data)
    if value is None or other_values or extension_of(out) in FLAT_FORMATS:
        return {}
    return {"_FillValue": np.full(1, value, image.dtype)}


def _without_gaps(runs: Iterator[ElementRun], image: Image, source: str, out: str) -> Iterator[ElementRun]:
    """Yield ``runs`` for a copy that cannot mark missing cells. Raises ArgumentError if there is one."""
    for run in runs:
        no_data = image.no_data_at(run.start)
        if no_data is not None and (run.values == no_data).any():
            reason = "its slices differ in that value" if len(set(image.no_data)) > 1 else f"{out} cannot mark them"
            found = f"cells with the no-data value {no_data!s}"
            sentence = f"{source} has {found}, which would look like data, because {reason}"
            remedy = f"To make them NaN, pass --dtype {np.promote_types(image.dtype, np.float32).name}."
            raise ArgumentError("source", found, "a copy that marks them", remedy, sentence=sentence)
        yield run


def _with_nan_in_gaps(runs: Iterator[ElementRun], image: Image, dtype: np.dtype) -> Iterator[ElementRun]:
    """Convert ``runs`` with a no-data value to ``dtype``. That value would overflow there, or be rounded to data."""
    for run in runs:
        no_data = image.no_data_at(run.start)
        if no_data is None:
            yield run
            continue
        stored = run.values.reshape(-1)
        for cells in Range(0, stored.size).split(piece_elements(dtype.itemsize)):
            is_missing = stored[cells.slice] == no_data
            values = np.empty(len(cells), dtype)
            copy_elements(values, np.where(is_missing, stored.dtype.type(0), stored[cells.slice]))
            values[is_missing] = np.nan
            yield ElementRun(run.start + cells.start, values)


def _runs(image: Image, folder: str, bar: ProgressBar, itemsize: int) -> Iterator[ElementRun]:
    """Yield all of ``image`` as runs. Boxes wait in a temporary file in ``folder``, and count half on each way."""
    remedy = "It is as large as the image. If the disk is full, free some space, or write to another disk."
    done_bytes = 0
    with as_storage_error(f"a temporary file in {folder}", remedy), tempfile.TemporaryFile(dir=folder) as scratch:
        reordering = Reordering(image.shape, image.dtype, scratch)
        for piece in image.pieces:
            if isinstance(piece, ElementRun):
                yield piece
                done_bytes += piece.values.size * itemsize
            else:
                if scratch.tell() == 0:
                    require_free_space(folder, math.prod(image.shape) * image.dtype.itemsize)
                reordering.add(piece)
                done_bytes += piece.values.size * itemsize // 2
            bar.reach(done_bytes)
        for run in reordering.runs():
            yield run
            done_bytes += run.values.size * itemsize // 2
            bar.reach(done_bytes)
