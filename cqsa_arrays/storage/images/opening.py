"""Open an image file or a pattern of TIFF files, and turn the errors of their libraries into ours."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import TYPE_CHECKING

from ...system.errors import ArgumentError, CqsaError, StorageError, raise_if_refused_thread
from ...system.lazy_loading import LazyModule
from ...system.units import counted
from ..base.image_formats import MRC, NIFTI, TIFF, ImageFormat, format_of_file, format_of_name, has_hdf5_signature
from ..lookup.inspection import array_names
from .image import ElementBox, ElementRun, Image, SeriesChoice, stacked

if TYPE_CHECKING:
    from . import mrc, nifti, tiff
else:
    mrc = LazyModule(".mrc", __package__)
    nifti = LazyModule(".nifti", __package__)
    tiff = LazyModule(".tiff", __package__)


def format_to_read(path: str) -> ImageFormat | None:
    """Return the image format in which the existing file ``path`` is read; None if it is read as another format.

    The extension counts only if no reader recognizes the file. It is then probably damaged, and its library says how.
    """
    by_signature = format_of_file(path)
    if by_signature is not None:
        return by_signature
    by_name = format_of_name(path)
    if by_name is None or has_hdf5_signature(path) or array_names(path) is not None:
        return None
    return by_name


def open_image(
    path: str, image_format: ImageFormat, stack: ExitStack, series: SeriesChoice, *, pattern_files: int = 0
) -> Image:
    """Open a file, which ``stack`` closes. Raises StorageError if it is damaged or its library is missing.

    ``pattern_files`` is the number of files if a pattern matched it. Reading the pieces may raise StorageError too.
    """
    if not _is_installed(image_format.library):
        needs = f"Reading {image_format.name} files needs {_install_advice(image_format.library)}"
        raise StorageError(f"{path} cannot be read. {needs}")
    with _library_errors(path, image_format):
        if image_format == NIFTI:
            image = nifti.read(path, stack)
        elif image_format == MRC:
            image = mrc.read(path, stack)
        else:
            image = tiff.read(path, stack, series, pattern_files)
    if image.dtype.kind not in "biuf" or image.dtype.itemsize > 8:
        remedy = f"Load it with {image_format.library}, and save real numbers, such as the magnitudes, with NumPy."
        expected = "real numbers of at most 64 bits"
        sentence = f"{path} holds {image.dtype.name}, but only real numbers of at most 64 bits can be copied"
        raise ArgumentError("source", f"{path} of {image.dtype.name}", expected, remedy, sentence=sentence)
    pieces = _checked_pieces(image, path, image_format)
    return image._replace(dtype=image.dtype.newbyteorder("="), pieces=pieces)


def _checked_pieces(image: Image, path: str, image_format: ImageFormat) -> Iterator[ElementRun | ElementBox]:
    with _library_errors(path, image_format):
        yield from image.pieces


@contextmanager
def _library_errors(path: str, image_format: ImageFormat) -> Iterator[None]:
    """Raise every error as StorageError: on damaged files, the libraries and their codecs raise a dozen classes."""
    try:
        yield
    except CqsaError:
        raise
    except Exception as error:
        raise_if_refused_thread(error)
        reason = str(error).rstrip(".") or type(error).__name__
        remedy = "If it is damaged, copy or write it again."
        if image_format == TIFF and not isinstance(error, EOFError) and not _is_installed("imagecodecs"):
            remedy = f"Most compressions need {_install_advice('imagecodecs')}"
        raise StorageError(f"{path} cannot be read as {image_format.name}: {reason}. {remedy}") from error


def _is_installed(library: str) -> bool:
    try:
        import_module(library)
    except ImportError:
        return False
    return True


def _install_advice(library: str) -> str:
    return f'{library}, which is part of the extra "images". Install it: pip install {library}'


def open_stack(paths: Sequence[str], series: SeriesChoice) -> Image:
    """Stack TIFF files along a new first axis. Only one is open at a time.

    Raises as ``open_image``, and ArgumentError unless all are TIFF files of one shape and type.
    """
    images = [_inspect_slice(path, series, len(paths)) for path in paths]
    first = images[0]
    paths_by_warning: dict[str, list[str]] = {}
    for path, image in zip(paths, images, strict=True):
        if (image.shape, image.dtype) != (first.shape, first.dtype):
            found = f"{path} of {image.dtype.name} {image.shape}"
            expected = f"{first.dtype.name} {first.shape}, as in {paths[0]}"
            sentence = (
                f"{path} holds {image.dtype.name} of shape {image.shape}, but {paths[0]} holds {first.dtype.name} of"
                f" shape {first.shape}"
            )
            remedy = "Use a pattern that matches only the slices of one volume."
            raise ArgumentError("source", found, expected, remedy, sentence=sentence)
        for warning in image.warnings:
            paths_by_warning.setdefault(warning, []).append(path)
    warnings = [f"{_named(files)}: {warning}" for warning, files in paths_by_warning.items()]
    return stacked(images, (_slice_pieces(path, series, len(paths)) for path in paths), warnings)


def _named(paths: Sequence[str]) -> str:
    return paths[0] if len(paths) == 1 else f"{paths[0]} and {counted(len(paths) - 1, 'other file')}"


def _inspect_slice(path: str, series: SeriesChoice, pattern_files: int) -> Image:
    """Return the image of a TIFF file without its pieces, which would keep all its pages in memory."""
    if format_to_read(path) != TIFF:
        remedy = "Only TIFF files are stacked. Convert others one at a time, or use a pattern that does not match them."
        expected = "one that matches only TIFF files"
        sentence = f"the pattern matches {path}, which is not a TIFF file"
        raise ArgumentError("source", f"a pattern that matches {path}", expected, remedy, sentence=sentence)
    with ExitStack() as stack:
        return open_image(path, TIFF, stack, series, pattern_files=pattern_files)._replace(pieces=iter(()))


def _slice_pieces(path: str, series: SeriesChoice, pattern_files: int) -> Iterator[ElementRun | ElementBox]:
    with ExitStack() as stack:
        yield from open_image(path, TIFF, stack, series, pattern_files=pattern_files).pieces
