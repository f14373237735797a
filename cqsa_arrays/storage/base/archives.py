"""Members of zip archives, which hold the arrays of .npz files and zipped Zarr stores."""

from __future__ import annotations

import os
import shutil
import struct
import tempfile
import threading
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO

import numpy as np

from ...system.disks import has_free_space
from ...system.errors import StorageError, as_storage_error
from .rawfile import RawFile
from .signatures import WRITE_AGAIN

ZIP_SIGNATURE = b"PK\x03\x04"
# What zipfile, decompressors and array libraries raise for damaged data.
READ_ERRORS = (OSError, RuntimeError, ValueError, EOFError, zipfile.BadZipFile, zlib.error, struct.error)
# A member's local header ends with the lengths of its name and its extra field. These follow, then the data.
_LOCAL_HEADER = struct.Struct("<26xHH")


@contextmanager
def open_archive(path: str) -> Iterator[zipfile.ZipFile]:
    """Open the archive at ``path``. Errors of zipfile are raised as StorageError."""
    subject = f"{path} is a zip archive that cannot be read"
    with as_storage_error(subject, WRITE_AGAIN, READ_ERRORS), zipfile.ZipFile(path) as archive:
        yield archive


def data_offset(path: str, member: zipfile.ZipInfo) -> int:
    """Return the position of the data of ``member`` in its archive."""
    with open(path, "rb") as file:
        file.seek(member.header_offset)
        name_bytes, extra_bytes = _LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))
    return member.header_offset + _LOCAL_HEADER.size + name_bytes + extra_bytes


def _unpack(path: str, member: str, target: IO[bytes]) -> None:
    with open_archive(path) as archive, archive.open(member) as packed:
        size_bytes = archive.getinfo(member).file_size
        folder = tempfile.gettempdir()
        if not has_free_space(folder, size_bytes):
            raise StorageError(
                f"{path}: {folder} has no room to unpack {member} ({size_bytes} bytes). Set TMPDIR to another folder."
            )
        shutil.copyfileobj(packed, target)
        target.flush()


@contextmanager
def open_data(path: str, member: str | None) -> Iterator[IO[bytes]]:
    """Open the file at ``path``, or a temporary file with its unpacked ``member``."""
    with open(path, "rb") if member is None else tempfile.TemporaryFile() as file:
        if member is not None:
            _unpack(path, member, file)
        yield file


class UnpackedFile(RawFile):
    """A compressed ``member`` of an archive. Deflate cannot seek, so the first read unpacks it to a temporary file."""

    def __init__(self, path: str, member: str, label: str) -> None:
        with tempfile.TemporaryFile() as file:
            self._attach(os.dup(file.fileno()), label)
        self._path = path
        self._member = member
        self._is_unpacked = False
        self._unpack_lock = threading.Lock()

    def read_pieces(self, array: np.ndarray, positions: Sequence[int]) -> None:
        self._unpack_once()
        super().read_pieces(array, positions)

    def read_into(self, array: np.ndarray, position: int) -> None:
        self._unpack_once()
        super().read_into(array, position)

    def _unpack_once(self) -> None:
        with self._unpack_lock:
            if not self._is_unpacked:
                with open(self.descriptor, "wb", closefd=False) as file:
                    file.seek(0)  # an earlier attempt may have failed half-way
                    _unpack(self._path, self._member, file)
                self._is_unpacked = True
