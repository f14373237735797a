"""Choose the series of a TIFF file that are copied, and compare them with what the file says about itself.

Programs that split a stack often keep its description. Compressed pages in an intact chain cannot be the rest of a file
that was cut, so they are read without such a description. Uncompressed ones can, because they need no directories.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple
from xml.etree.ElementTree import ParseError

import numpy as np
import tifffile

from ...system.errors import ArgumentError, StorageError
from ...system.units import counted
from .image import SeriesChoice
from .ome import OmeDescription, OmeImage, uuid_of
from .tiff_directories import TRUNCATED, Directories, read_directories
from .tiff_pixels import check_series, is_contiguous
from .tiff_segments import UNCOMPRESSED

# tifffile describes a series as {"shape": [6, 40, 50]}, and earlier as shape=(6, 40, 50).
_SHAPE = re.compile(r'(?:"shape":\s*\[|^shape=\()([\d,\s]*)')


class Selection(NamedTuple):
    """The chosen ``series`` of the open ``file``, which may also lie in other files.

    They ``may_lack_planes`` if their description says where each page belongs, and names none for these planes.
    """

    file: Any
    series: Sequence[Any]
    may_lack_planes: bool = False


class SeriesSelector:
    """Opens the file ``path``, which ``stack`` closes. Its ``warnings`` say what a copy of the selection leaves out.

    ``pattern_files`` is the number of files if a pattern matched it. Such a slice must not bring in other files.
    """

    def __init__(self, path: str, stack: ExitStack, choice: SeriesChoice, pattern_files: int) -> None:
        self._path = path
        self._stack = stack
        self._choice = choice
        self._pattern_files = pattern_files
        self._file: Any = stack.enter_context(tifffile.TiffFile(path))
        if not self._file.pages:
            raise EOFError(f"{TRUNCATED}, or has no image")
        self.directories = read_directories(self._file)
        self.warnings: list[str] = []
        tags = self.directories.ignored_tags
        if tags:
            others = f", like {counted(len(tags) - 1, 'other tag')}" if len(tags) > 1 else ""
            self.warnings.append(f"its tag {tags[0]} cannot be read, and is ignored{others}")

    def select(self) -> Selection:
        """Raises ArgumentError for a wrong choice, and StorageError, EOFError or ValueError for an incomplete file."""
        file = self._file
        if self.directories.damage:
            if not _has_all_imagej_pixels(file, self.directories):
                raise EOFError(self.directories.damage)
            self.warnings.append(f"{self.directories.damage}, but all its pixels are there")
        # tifffile prefers the descriptions of Zeiss and Micro-Manager, and its own, to that of OME.
        if not file.is_ome or file.is_lsm or self._has_mmstack_series():
            return self._select_in(file)
        try:
            description = OmeDescription(file.ome_metadata, {file.filename, os.path.basename(self._path)})
        except ParseError:
            return self._select_in(file) if file.is_shaped else self._select_pages()
        if description.binary_only and not self._pattern_files:
            self.warnings.append("another file describes its OME set, so only its own pages are copied, as they are")
        if file.is_shaped:
            self._refuse_part_of_series(description)
        if file.is_shaped or not description.images:
            return self._select_in(self._reopened(is_ome=False))
        if self._is_single_slice():
            self._warn_of_unmatched_files(description)
            return self._select_in(self._reopened(is_ome=False))
        return self._select_ome(description)

    def _has_mmstack_series(self) -> bool:
        return bool(self._file.is_mmstack and not self._is_single_slice() and self._file.series[0].kind == "mmstack")

    def _is_single_slice(self) -> bool:
        return bool(self._pattern_files) and len(self.directories.offsets) == 1

    def _reopened(self, **options: Any) -> Any:
        return self._stack.enter_context(tifffile.TiffFile(self._path, **options))

    def _select_pages(self) -> Selection:
        """Group the pages by their shapes, without a description that does not fit them."""
        self.warnings.append("its description does not fit its pages, so they are copied as they are")
        file = self._reopened(is_shaped=False, is_imagej=False, is_ome=False, is_mmstack=False)
        return self._select_among(file, self._all_series(file))

    def _all_series(self, file: Any) -> list[Any]:
        if not self.directories.are_alike:
            file.is_uniform = False  # tifffile would compare only four pages
        return list(file.series)

    def _select_in(self, file: Any) -> Selection:
        all_series = self._all_series(file)
        if not self.directories.damage and not all(self._fits_description(series) for series in all_series):
            return self._select_pages()
        return self._select_among(file, all_series)

    def _fits_description(self, series: Any) -> bool:
        """Whether ``series`` is what tifffile or ImageJ has described. Raises EOFError if it may have been cut."""
        keyframe = series.keyframe
        if keyframe.is_subifd or series.size == 0 or series.kind not in ("shaped", "imagej", "generic", "uniform"):
            return True
        described = _described_pages(keyframe)
        present = series.size // keyframe.size if is_contiguous(series) else self._pages_from(keyframe)
        if described > present:
            if keyframe.compression == UNCOMPRESSED:
                raise EOFError(f"{TRUNCATED}, and has fewer than the {described} pages that it describes")
            return False
        if series.kind == "shaped" and series.size != math.prod(_described_shape(keyframe)):
            return False
        return is_contiguous(series) or len(series) * keyframe.size == series.size

    def _pages_from(self, page: Any) -> int:
        return len(self.directories.offsets) - int(page.index)

    def _select_among(self, file: Any, all_series: Sequence[Any]) -> Selection:
        if not all_series:
            raise ValueError("it has no image")
        chosen = [all_series[number] for number in self._chosen_numbers(len(all_series), default=0)]
        self._refuse_other_files_of_slice(any(series.is_multifile for series in chosen))
        if self._choice is None:  # a stack that was saved in a loop may be cut in its last slice
            for series in all_series[1:]:
                if series.shape == chosen[0].shape:
                    check_series(series, file, self.directories)
        others = [series.keyframe for series in all_series[1:]]
        self._refuse_other_series(1 + sum(not (page.is_reduced or page.is_mask) for page in others))
        self._refuse_unused_pages(file, all_series, 0)
        return Selection(file, chosen)

    def _select_ome(self, description: OmeDescription) -> Selection:
        images = [image for image in description.images if image.is_own or not self._pattern_files]
        own_numbers = [number for number, image in enumerate(images) if image.is_own]
        if not own_numbers and self._pattern_files:
            return self._select_pages()
        if not own_numbers and self._choice is None:
            raise self._ome_error("its OME description names only other files")
        numbers = self._chosen_numbers(len(images), default=min(own_numbers, default=0))
        chosen = [images[number] for number in numbers]
        has_other_files = any(image.other_files for image in chosen)
        self._refuse_other_files_of_slice(has_other_files)
        self._check_other_files(chosen, description)
        file = self._reopened(omexml=description.xml_of(chosen), is_imagej=False, is_mmstack=False)
        series = [series for series in file.series if series.kind == "ome"]  # it drops those of another page shape
        may_be_outdated = not has_other_files and (self._choice is None or len(images) == 1)
        if len(series) < len(chosen):
            if not may_be_outdated:
                raise ValueError("its OME description does not fit its pages")
            return self._select_pages()
        lacks_planes = any(page is None for of_image in series for page in of_image)
        may_lack_planes = lacks_planes and self._has_described_pages(description, chosen, series)
        if may_lack_planes:
            self._warn_of_absent_planes(series)
        elif lacks_planes and may_be_outdated and series[0].keyframe.compression != UNCOMPRESSED:
            return self._select_pages()
        self._refuse_other_series(sum(not images[number].is_empty for number in own_numbers[1:]) + 1)
        if set(own_numbers) <= set(numbers):
            self._refuse_unused_pages(file, series, numbers[0])
        return Selection(file, series, may_lack_planes)

    def _has_described_pages(
        self, description: OmeDescription, images: Sequence[OmeImage], all_series: Sequence[Any]
    ) -> bool:
        """Whether the description places every page, and every page that it names for these ``images`` is there."""
        if not description.places_every_page(len(self.directories.offsets)):
            return False
        page_counts = [sum(page is not None for page in series) for series in all_series]
        return page_counts == [image.plane_count for image in images]

    def _check_other_files(self, images: Sequence[OmeImage], description: OmeDescription) -> None:
        """Raise StorageError if a file of these ``images`` is missing, damaged, or belongs to another set."""
        other_files = {name: uuid for image in images for name, uuid in image.other_files.items()}
        folder = self._file.filehandle.dirname
        missing = [name for name in other_files if not os.path.isfile(os.path.join(folder, name))]
        if missing:
            raise self._ome_error(f"its OME series lacks {counted(len(missing), 'file')}, such as {missing[0]}")
        for name, uuid in other_files.items():
            try:
                found_uuid = _uuid_of_intact_file(os.path.join(folder, name))
            except (EOFError, ValueError) as error:
                raise self._ome_error(f"{name} of its OME series is damaged: {error}") from error
            if uuid and found_uuid not in ("", uuid, description.uuid):  # some programs give all files one description
                raise self._ome_error(f"{name} has another UUID than the OME description gives for it")

    def _ome_error(self, reason: str) -> StorageError:
        remedy = "Restore all files under their original names, or stack single slices with a quoted pattern."
        return StorageError(f"{self._path} cannot be read as TIFF: {reason}. {remedy}")

    def _refuse_other_files_of_slice(self, has_other_files: bool) -> None:
        if self._pattern_files and has_other_files:
            found = f"a pattern that matches {self._path}, whose series includes other files"
            sentence = f"the pattern matches {self._path}, whose series includes other files"
            remedy = "Name that file alone, without a pattern."
            raise ArgumentError("source", found, "files that are complete", remedy, sentence=sentence)

    def _refuse_part_of_series(self, description: OmeDescription) -> None:
        """Raise ArgumentError if the file's own pages would be copied in place of a series that spans other files."""
        has_other_files = any(image.is_own and image.other_files for image in description.images)
        if has_other_files and self._choice is None and not self._pattern_files:
            found = "only a part of its OME series"
            remedy = "Stack all its files with a quoted pattern, or pass --series 0 to copy only this one."
            raise ArgumentError("source", found, "a whole image", remedy, sentence=f"{self._path} has {found}")

    def _chosen_numbers(self, count: int, default: int) -> list[int]:
        if self._choice is None:
            return [default]
        if self._choice == "all":
            return list(range(count))
        if self._choice >= count:
            remedy = f"{self._path} has {count} series, counted from 0."
            raise ArgumentError("series", str(self._choice), f"at most {count - 1}", remedy)
        return [self._choice]

    def _refuse_other_series(self, count: int) -> None:
        """Raise ArgumentError if none is chosen among the ``count`` series that the file itself holds."""
        if self._choice is None and count > 1:
            sentence = f"{self._path} has {count} series, and a copy of one would leave out the others"
            remedy = "Choose one with --series N, counted from 0, or stack series of equal shape with --series all."
            raise ArgumentError("source", f"{count} series", "one series", remedy, sentence=sentence)

    def _warn_of_absent_planes(self, all_series: Sequence[Any]) -> None:
        absent = [(series, number) for series in all_series for number, page in enumerate(series) if page is None]
        series, number = absent[0]
        corner = np.unravel_index(number * series.keyframe.size, series.shape)
        index = ", ".join(map(str, corner[: -len(series.keyframe.shape)]))
        self.warnings.append(
            f"its OME description has no page for {counted(len(absent), 'plane')}, and the copy has gaps there. The"
            f" first missing plane is [{index}] of a series of shape {series.shape}"
        )

    def _refuse_unused_pages(self, file: Any, all_series: Sequence[Any], number: int) -> None:
        """Raise ArgumentError for pages outside all series, unless a series is chosen by its ``number``."""
        levels = [level for series in all_series for level in series.levels if not level.keyframe.is_subifd]
        unused = len(self.directories.offsets) - sum(_pages_in(file, level) for level in levels)
        if unused > 0 and not isinstance(self._choice, int):
            found = f"{counted(unused, 'page')} that its description does not mention"
            remedy = (
                f"To leave them out, pass --series {number}. To keep them, stack the pages of tifffile.TiffFile(name),"
                " and save that with np.save."
            )
            raise ArgumentError("source", found, "a whole image", remedy, sentence=f"{self._path} has {found}")

    def _warn_of_unmatched_files(self, description: OmeDescription) -> None:
        files = max((1 + len(image.other_files) for image in description.images if image.is_own), default=0)
        if files > self._pattern_files:
            self.warnings.append(f"its OME series has {files} files, but the pattern matches {self._pattern_files}")


def _uuid_of_intact_file(path: str) -> str:
    """Return the UUID of an OME-TIFF file. Raises EOFError or ValueError if it is damaged."""
    with tifffile.TiffFile(path) as file:
        damage = read_directories(file).damage if file.pages else TRUNCATED
        if damage:
            raise EOFError(damage)
        return uuid_of(file.ome_metadata)


def _pages_in(file: Any, series: Any) -> int:
    """Return the number of directories of ``file`` that belong to ``series``."""
    if series.is_multifile:
        return sum(page is not None and page.parent is file for page in series)
    return 1 if series.is_truncated else len(series)


def _has_all_imagej_pixels(file: Any, directories: Directories) -> bool:
    """Whether the file has all pixels of an ImageJ stack, which has only one series, and most directories after it."""
    page = file.pages.first
    if not file.is_imagej or file.is_ome or file.is_shaped or not page.is_final or _described_pages(page) < 2:
        return False
    start = page.dataoffsets[0]
    stop = start + _described_pages(page) * page.nbytes
    return stop <= file.filehandle.size and not directories.lie_in(start, stop)


def _described_shape(page: Any) -> list[int]:
    match = _SHAPE.search(page.shaped_description or "")
    return [int(size) for size in re.findall(r"\d+", match[1])] if match else []


def _described_pages(page: Any) -> int:
    """Return the number of pages that tifffile or ImageJ has noted for the stack that begins with ``page``; else 0."""
    if page.shaped_description:
        shape = [size for size in _described_shape(page) if size != 1]
        page_shape = [size for size in page.shape if size != 1]
        leading_axes = len(shape) - len(page_shape)
        return math.prod(shape[:leading_axes]) if shape[leading_axes:] == page_shape else 0
    if page.index != 0 or not page.is_imagej:
        return 0
    metadata = page.parent.imagej_metadata
    pages = int(metadata.get("frames", 1) * metadata.get("slices", 1))
    if page.samplesperpixel == 1:  # otherwise the channels may be the samples of a page
        pages *= int(metadata.get("channels", 1))
    has_separate_samples = page.shaped[0] > 1
    return pages if has_separate_samples else max(pages, int(metadata.get("images", 1)))
