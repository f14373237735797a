"""Recognize NIfTI, MRC and TIFF files by their signatures and extensions. This needs none of their libraries."""

from __future__ import annotations

import gzip
import os
import re
import struct
import zlib
from contextlib import suppress
from io import BufferedIOBase
from typing import NamedTuple

from ...system.platforms import host


class ImageFormat(NamedTuple):
    """A format of scans. ``signature`` matches the start of a file, and ``library`` is the module that reads it."""

    name: str
    library: str
    extensions: tuple[str, ...]
    signature: bytes

    @property
    def description(self) -> str:
        return f"an image in {self.name} format"


# The magic string of a single file is at byte 344 in version 1, and at byte 4 in version 2.
NIFTI = ImageFormat("NIfTI", "nibabel", (".nii", ".nii.gz"), rb".{344}n\+1\0|.{4}n\+2\0")
# "MAP" at byte 208 could be text in another format. So the mode at byte 12 must be small, in either byte order.
MRC = ImageFormat(
    "MRC",
    "mrcfile",
    (".mrc", ".map", ".rec", ".mrc.gz", ".map.gz", ".rec.gz"),
    rb".{12}(.\0\0\0|\0\0\0.).{192}MAP[ \0]",
)
# Classic TIFF and BigTIFF, in either byte order.
TIFF = ImageFormat("TIFF", "tifffile", (".tif", ".tiff"), rb"II[*+]\0|MM\0[*+]")
FORMATS = (NIFTI, MRC, TIFF)

HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"
_GZIP_SIGNATURE = b"\x1f\x8b\x08"
_SIGNATURE_BYTES = 348
_MIN_USER_BLOCK_BYTES = 512

_MRC_HEADER_BYTES = 1024
# Columns, rows, sections and mode; the order of the axes; the bytes of the extended header.
_MRC_FIELDS = "4i48x3i16xi"
_MRC_MODE_BYTES = {0: 1, 1: 2, 2: 4, 3: 4, 4: 8, 6: 2, 12: 2, 16: 3}

_PAIR_NAME = re.compile(r"(.*)\.(hdr|img)(\.gz)?", re.IGNORECASE | re.DOTALL)
# A header begins with its size. That of Analyze, on which NIfTI-1 builds, has no magic string.
_PAIR_SIGNATURES = {
    "NIfTI": rb"(\x5c\x01\0\0|\0\0\x01\x5c).{340}n[i+]1\0|.{4}ni2\0",
    "Analyze": rb"(\x5c\x01\0\0|\0\0\x01\x5c).{344}",
}


def format_of_name(path: str) -> ImageFormat | None:
    """Return the format that the extension of ``path`` stands for, in either letter case.

    >>> format_of_name("scan.NII.gz").name, format_of_name("scan.h5")
    ('NIfTI', None)
    """
    return next((candidate for candidate in FORMATS if path.lower().endswith(candidate.extensions)), None)


def format_of_file(path: str) -> ImageFormat | None:
    """Return the format that a file really has, whatever its name. None for other formats and unreadable files."""
    if not os.path.isfile(path):
        return None
    with suppress(OSError, EOFError, zlib.error), open_unpacked(path) as stream:
        start = stream.read(_SIGNATURE_BYTES)
        candidates = (NIFTI, MRC) if is_gzipped(path) else FORMATS  # tifffile reads no gzipped file
        for candidate in candidates:
            if re.match(candidate.signature, start, re.DOTALL) and not has_hdf5_signature(path):
                return candidate
        if _is_old_mrc(path, start) and not has_hdf5_signature(path):
            return MRC
    return None


def _is_old_mrc(path: str, start: bytes) -> bool:
    """Whether a file that begins with ``start`` is MRC from before the word MAP, and so without a signature.

    Its header must give the exact size of the file, or else have valid axes and come with an extension of MRC.
    """
    if len(start) < _SIGNATURE_BYTES:
        return False
    for byte_order in "<>":
        columns, rows, sections, mode, *axes, extended_bytes = struct.unpack_from(byte_order + _MRC_FIELDS, start)
        if min(columns, rows, sections) <= 0 or mode not in _MRC_MODE_BYTES or extended_bytes < 0:
            continue
        size = _MRC_HEADER_BYTES + extended_bytes + columns * rows * sections * _MRC_MODE_BYTES[mode]
        has_valid_axes = sorted(axes) in ([1, 2, 3], [0, 0, 0])  # some programs do not set them
        if size == os.path.getsize(path) or (has_valid_axes and format_of_name(path) == MRC):
            return True
    return False


def describe_pair(path: str) -> str | None:
    """Say what ``path`` is if it is the .hdr or the .img file of a NIfTI or Analyze image; otherwise return None."""
    match = _PAIR_NAME.fullmatch(path)
    if match is None or not os.path.isfile(path) or has_hdf5_signature(path):
        return None
    stem, extension, _ = match.groups()
    headers = [path] if extension.lower() == "hdr" else [stem + end for end in (".hdr", ".hdr.gz", ".HDR", ".HDR.GZ")]
    for header in filter(os.path.isfile, headers):
        with suppress(OSError, EOFError, zlib.error), open_unpacked(header) as stream:
            start = stream.read(_SIGNATURE_BYTES)
            for name, signature in _PAIR_SIGNATURES.items():
                if re.match(signature, start, re.DOTALL):
                    return f"part of an image in {name} format, a pair of .hdr and .img files"
    return None


def pair_advice(path: str) -> str:
    """Return the advice for a file of a pair. A raw description would scramble it, because it is in Fortran order."""
    return f"Read it with np.asarray(nibabel.load({path!r}).dataobj), and pass that array, or save it with numpy.save."


def has_hdf5_signature(path: str) -> bool:
    """Whether the file is HDF5. Its signature may follow a user block of 512, 1024, ... bytes with any content."""
    position = 0
    with suppress(OSError), open(path, "rb") as file:
        while position < os.path.getsize(path):
            file.seek(position)
            if file.read(len(HDF5_SIGNATURE)) == HDF5_SIGNATURE:
                return True
            position = max(2 * position, _MIN_USER_BLOCK_BYTES)
    return False


def is_gzipped(path: str) -> bool:
    """Whether the file is compressed with gzip, whatever its name."""
    with open(path, "rb") as file:
        return file.read(len(_GZIP_SIGNATURE)) == _GZIP_SIGNATURE


def open_unpacked(path: str) -> BufferedIOBase:
    """Open a file for reading, through gzip if it is compressed."""
    return gzip.open(path) if is_gzipped(path) else open(path, "rb")


def convert_advice(source: str, out: str | None = None) -> str:
    """Return the advice to convert ``source``, by default to an HDF5 file with its name."""
    if out is None:
        stem, extension = os.path.splitext(re.sub(r"(?i)\.gz$", "", source))
        out = f"{stem}-copy.h5" if extension == ".h5" else f"{stem}.h5"
    return f"Convert it, and use the copy: cqsa convert {host.quote(source)} -o {host.quote(out)}"
