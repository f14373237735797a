"""Files without a name, for arrays that are sorted outside of memory."""

from __future__ import annotations

import os
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np

from ...scoring.ranges import Range
from ...storage import Layout, RawFile, TokenSource, copy_elements
from ...storage.base.dtypes import check_widening, dtype_name
from ...storage.base.layout import Shape4
from ...storage.base.rows import Rows
from ...system.caches import lazy_attribute
from ...system.disks import NO_ROOM_ERRNOS, has_free_space
from ...system.errors import StorageError
from ...system.platforms import host
from ...system.units import format_bytes

# Rows that are converted, or whose target has gaps, pass through a buffer of this size, or of one row.
STAGE_BYTES = 256 << 10
_NO_ROOM_REMEDY = "Choose a directory with room for the sorted arrays."
# The files that an error would close. The set is weak, so that a file which is dropped frees its space at once.
_files_to_close: ContextVar[weakref.WeakSet[ScratchFile] | None] = ContextVar("scratch files", default=None)


@contextmanager
def closing_files_on_error() -> Iterator[None]:
    """If the block raises, close every ``ScratchFile`` that this thread has made within it.

    The frames of the exception would keep them open, and a notebook keeps its last exception.
    """
    outer_files = _files_to_close.get()
    files: weakref.WeakSet[ScratchFile] = weakref.WeakSet()
    token = _files_to_close.set(files)
    try:
        yield
    except BaseException:
        for file in list(files):
            file.close()
        raise
    finally:
        _files_to_close.reset(token)
    if outer_files is not None:
        outer_files.update(files)


def _remedy_for(cause: BaseException | None) -> str:
    if isinstance(cause, OSError) and cause.errno in NO_ROOM_ERRNOS:
        return _NO_ROOM_REMEDY
    return "Choose another directory for the sorted arrays."


def has_folder(directory: str | None) -> bool:
    """Whether scratch files have a place. A read-only container has no temporary directory."""
    try:
        return bool(directory or tempfile.gettempdir())
    except OSError:
        return False


class ScratchFile:
    """A file in ``directory`` that is created at first use. Its methods raise StorageError.

    It is deleted by ``close``, or else with this object.
    """

    def __init__(self, directory: str | None) -> None:
        self._directory = directory
        files = _files_to_close.get()
        if files is not None:
            files.add(self)

    def close(self) -> None:
        if "raw" in vars(self):
            self.raw.close()
            self.raw.descriptor = -1  # a late read or write must fail, not reach another file with the same number

    @lazy_attribute
    def raw(self) -> RawFile:
        try:
            with tempfile.TemporaryFile(dir=self._directory) as file:
                raw = RawFile.of_descriptor(os.dup(file.fileno()), "scratch")
        except OSError as error:
            raise StorageError(f"scratch: {error}. {_remedy_for(error)}") from error
        raw.is_temporary = True
        weakref.finalize(self, raw.close)
        return raw

    @property
    def bytes_read(self) -> int:
        return self.raw.bytes_read if "raw" in vars(self) else 0

    def require_space(self, size_bytes: int) -> None:
        """Check that the disk has room for the file to grow to ``size_bytes``."""
        missing_bytes = size_bytes - os.fstat(self.raw.descriptor).st_size
        folder = self._directory or tempfile.gettempdir()
        if not has_free_space(folder, missing_bytes):
            raise StorageError(f"scratch: {folder} has no room for {format_bytes(missing_bytes)}. {_NO_ROOM_REMEDY}")

    def resize(self, size_bytes: int) -> None:
        """Cut the file, or extend it with zeros if the disk has room for them."""
        self.require_space(size_bytes)
        try:
            os.ftruncate(self.raw.descriptor, size_bytes)
        except OSError as error:
            raise StorageError(f"scratch: {error}. {_remedy_for(error)}") from error

    def write(self, array: np.ndarray, position: int) -> None:
        raw = self.raw
        try:
            raw.write_from(array.view(np.uint8), position)
        except StorageError as error:
            raise StorageError(f"{error}. {_remedy_for(error.__cause__)}") from error

    def read(self, count: int, dtype: np.dtype, position: int) -> np.ndarray:
        array = np.empty(count, dtype)
        self.raw.read_into(array.view(np.uint8), position)
        return array


class ScratchSource(TokenSource):
    """The array at the beginning of a ``file``. It is read by position: a map would take 5 MiB of the budget."""

    column_unit = 1

    def __init__(self, file: ScratchFile, shape: Shape4, dtype: np.dtype, label: str) -> None:
        self.shape = shape
        self.dtype = dtype
        self.layout = Layout("bhnd")
        self.cell = 1, 1, 1, shape[3]
        self.description = f"{label}, in a scratch file"
        self.identity = {"shape": list(shape), "dtype": dtype_name(dtype)}
        self._file = file
        self._rows = Rows(shape, dtype, 0, token_major=False)
        self._stage_tokens = max(1, STAGE_BYTES // self._rows.row_bytes)

    @property
    def bytes_read(self) -> int:  # type: ignore[override]
        """The bytes read from the file, including those read to sort it."""
        return self._file.bytes_read

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return self._stage_tokens * self._rows.row_bytes

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self.description)
        for run in self._rows.runs(batch, heads, tokens):
            target = run.of(out)[:, 0]
            if target.dtype == self.dtype and target.flags.c_contiguous:
                self._file.raw.read_into(target, run.position)
                continue
            for some in Range(0, len(tokens)).split(self._stage_tokens):
                position = run.position + some.start * self._rows.row_bytes
                stage = self._file.read(len(some) * self.shape[3], self.dtype, position)
                copy_elements(target[some.slice], stage.reshape(len(some), -1))

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        block = np.empty((len(batch), len(heads), len(tokens), len(columns)), self.dtype)
        for run in self._rows.runs(batch, heads, tokens):
            for number, vector in enumerate(run.of(block)[:, 0]):
                position = run.position + number * self._rows.row_bytes + columns.start * self.dtype.itemsize
                self._file.raw.read_into(vector, position)
        return block

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        for start, stop in self._rows.spans(batch, heads, tokens):
            host.expect_read(self._file.raw.descriptor, start, stop - start)
            yield
