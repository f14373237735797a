"""Write results in place, to arrays or to a file that is allocated at the start and gets its name at the end."""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import dataclass, replace
from typing import Any, Protocol, Self

import numpy as np

from ...scoring.ranges import Range
from ...system.binary_tables import BinaryTable
from ...system.disks import mark_in_use, sync_directory
from ...system.errors import ArgumentError, StorageError, as_storage_error
from ...system.platforms import host
from ..base.dtypes import NAMES, SUPPORTED, copy_elements
from ..base.output_names import PART_SUFFIX
from ..base.rawfile import RawFile
from ..base.rows import JOINED_BYTES, Rows, paged_pieces
from ..metadata.coordinate_variable import Variable
from ..sources.stacked_heads import stacked_shape
from ..sources.stored_array import Output
from . import zarr_output
from .creation import contiguous_offsets, create_contiguous, extension_of, require_room, stored_bytes
from .leftovers import remove_leftover, remove_mark
from .partfile import check_netcdf_dtype, check_target


class Sink(Protocol):
    """The destination of results: blocks of rows of named outputs, each written once, in any order.

    ``ArraySink`` and ``OutputFile``, below, implement it.
    """

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        """Store ``block``, (batch, heads, tokens) with or without a fourth axis, in the type of the output."""


class Writer(Protocol):
    """Writes arrays to the file of an output, either directly or through the journal of a job."""

    def write_from(self, array: np.ndarray, position: int) -> None:
        """Write C-contiguous ``array`` at ``position``; raises StorageError."""

    def write_strided(self, vectors: np.ndarray, position: int, stride: int) -> None:
        """Write the C-contiguous ``vectors``, the first at ``position`` and the next ones ``stride`` bytes apart."""


@dataclass(frozen=True, slots=True)
class ArraySink:
    """A Sink over ``arrays`` by name, whose first axes are (batch, heads, tokens)."""

    arrays: Mapping[str, Any]

    @property
    def first(self) -> Any:
        return next(iter(self.arrays.values()))

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        copy_elements(self.arrays[name][batch.slice, heads.slice, tokens.slice], block)


class OutputFile:
    """A Sink over an HDF5, .npy or safetensors file with a contiguous array for each output.

    The whole file is allocated as ``path + ".part"``. Blocks are then written by position, without changes to the
    structure of the file, and ``finish`` renames the file: an unfinished file never has the final name. As a context
    manager it discards the file unless it was finished. A Zarr store is copied from such a file at the end.
    """

    def __init__(
        self, path: str, part: str, outputs: Sequence[Output], offsets: list[int], *, overwrite: bool, write: bool
    ) -> None:
        self.path = path
        self.part = part
        self._overwrite = overwrite
        self.file = RawFile(part, os.path.basename(path), write=write)
        self.file.flushes_early = True
        self.offsets = offsets
        self._rows = {output.name: output.rows(offset) for output, offset in zip(outputs, offsets, strict=True)}
        self._computed_names = [output.name for output in outputs if output.source is None]
        self._writer: Writer = self.file
        self._coordinates: Sequence[Variable] = ()  # those that ``finish`` has to write to a Zarr store

    @classmethod
    def create(
        cls,
        path: str | os.PathLike[str],
        outputs: Sequence[Output],
        *,
        attributes: Mapping[str, object],
        links: Mapping[str, str] = {},
        coordinates: Sequence[Variable] = (),
        tables: Sequence[BinaryTable] = (),
        overwrite: bool = False,
        inputs: Sequence[str] = (),
        part: str | None = None,
        sync: bool = True,
    ) -> Self:
        """Allocate the file for ``outputs``, and copy those that have a source.

        ``attributes`` are stored in the file's root, nested ones as JSON text, and ``links`` are further names in HDF5.
        The ``coordinates`` go into an HDF5 file at once, and into a Zarr store when ``finish`` makes it.
        ``tables`` are those that the attributes name.
        ``inputs`` are paths that must not be overwritten. An existing file is refused without ``overwrite``, and is not
        changed before ``finish``. ``part`` is the name of the unfinished file of a job that can be resumed. Without
        ``sync`` the file is never flushed. It is no more readable than a file that it is to replace.
        Raises ArgumentError for a path that cannot be an output, or that has an unfinished job if ``part`` is not
        given; StorageError if the disk is full, leaving no file.
        """
        path = os.fspath(path)
        is_of_job = part is not None
        check_target(path, inputs, overwrite=overwrite, of_job=is_of_job)
        for output in outputs:
            if output.dtype not in SUPPORTED.values() and not (output.dtype.kind in "biu" and output.dtype.isnative):
                raise ArgumentError("dtype", output.dtype, NAMES, "Leave it out for that of the inputs.")
            check_netcdf_dtype(path, output.dtype)
        part = part or path + PART_SUFFIX
        remove_leftover(part)
        if zarr_output.is_zarr_name(path):  # ``part`` is then an .npy file, which is copied to the store at the end
            zarr_output.require_space(part, stored_bytes(outputs, tables))
            attributes = {**attributes, zarr_output.DIMENSIONS: [output.dimensions for output in outputs]}
        extension = extension_of(path)
        allowed_bits = host.allowed_bits(path)
        offsets = create_contiguous(
            part, extension, outputs, attributes, links, sync=sync, coordinates=coordinates, tables=tables,
            allowed_bits=allowed_bits,
        )  # fmt: skip
        output_file = cls(path, part, outputs, offsets, overwrite=overwrite, write=True)
        output_file._coordinates = coordinates
        with ExitStack() as undo:
            undo.enter_context(output_file)  # removes the file after an error
            output_file.file.is_temporary = not sync
            if not is_of_job:  # a job's workers share their file; any other is locked, so that no other call removes it
                mark_in_use(output_file.file.descriptor, part)
            copied = [output for output in outputs if output.source is not None]
            if copied:
                for output in copied:
                    copy_output(output, output_file)
                output_file.sync()
            undo.pop_all()
        return output_file

    @classmethod
    def reopen(
        cls, path: str, outputs: Sequence[Output], marks: Mapping[str, object], part: str, *, write: bool = True,
        overwrite: bool = False,
    ) -> Self:  # fmt: skip
        """Open the unfinished file ``part``, which ``create`` made elsewhere with these outputs.

        ``marks`` are the attributes that identify it. Raises StorageError if it is missing or is a different file.
        """
        offsets = contiguous_offsets(part, extension_of(path), outputs, marks)
        return cls(path, part, outputs, offsets, overwrite=overwrite, write=write)

    def through(self, writer: Writer) -> Self:
        """The same file, written through ``writer``."""
        clone = copy(self)
        clone._writer = writer
        return clone

    def with_heads(self, heads: int) -> Self:
        """The same file, with the computed outputs reshaped in C order to this many ``heads``."""
        clone = copy(self)
        clone._rows = dict(self._rows)
        for name in self._computed_names:
            clone._rows[name] = replace(self._rows[name], shape=stacked_shape(self._rows[name].shape, heads))
        return clone

    @property
    def data_sets(self) -> tuple[Rows, ...]:
        """The rows of the outputs that are computed, not copied."""
        return tuple(self._rows[name] for name in self._computed_names)

    @property
    def place(self) -> Range:
        """The byte range of the file from the first element of any dataset to the last one."""
        places = [rows.place for rows in self.data_sets]
        return Range(min(place.start for place in places), max(place.stop for place in places))

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        vectors = block if block.ndim == 4 else block[..., None]
        write_rows(self._writer, self._rows[name], (batch, heads, tokens), vectors)

    def keep(self) -> None:
        """Close the unfinished file, so that another run can continue it. Does nothing if it is finished."""
        self.file.close()

    def sync(self) -> None:
        """Return once everything written so far would survive a power failure."""
        self.file.sync()

    def finish(self) -> None:
        """Flush the file to disk and rename it to ``path``, or copy it there if that names a Zarr store.

        Raises StorageError, leaving the ``.part`` file, if another run has replaced that file, or if ``path`` exists by
        now and must not be overwritten.
        """
        if zarr_output.is_zarr_name(self.path):
            self._finish_store()
            return
        self._mark_as_complete()
        self._require_own_part()
        if os.path.exists(self.path) and not self._overwrite:
            self.file.close()  # so that ``abandon`` does not remove it
            raise StorageError(f"{self.path} was created during the run. The result is {self.part}: rename it.")
        host.inherit_permissions(self.part, self.path)
        try:
            host.replace(self.part, self.path)
        except OSError as error:
            refusal = f"{self.part} cannot be renamed to {self.path}: {error.strerror}."
            if not host.is_held_open(error):  # Windows cannot replace a file that some process has open
                raise StorageError(refusal) from error
            self.file.close()  # so that ``abandon`` does not remove it
            raise StorageError(f"{refusal} It is the complete result: close the other file, and rename it.") from error
        self.file.close()
        if not self.file.is_temporary:
            sync_directory(os.path.dirname(self.path))

    def _mark_as_complete(self) -> None:
        """Flush the file without its mark, so that no later call takes it for a leftover."""
        with as_storage_error(self.part):
            remove_mark(self.file.descriptor)
        self.file.sync()

    def _require_own_part(self) -> None:
        if not self.file.is_at(self.part):
            raise StorageError(f"{self.part} was replaced during the run. Do two runs have the same output?")

    def _finish_store(self) -> None:
        """Copy the file to a Zarr store, publish that, and remove the file. It stays if the disk fails or is full."""
        self.file.sync()
        self._require_own_part()
        staging = f"{self.part}.new-{secrets.token_hex(4)}"
        try:
            os.mkdir(staging, host.allowed_bits(self.path))
            os.mkdir(os.path.join(staging, zarr_output.NEW_STORE))
            zarr_output.write_coordinates(self.part, staging, self._coordinates)
            zarr_output.write_store(self.part, staging)
            self._require_own_part()
            if not zarr_output.publish_store(staging, self.path, overwrite=self._overwrite):
                raise StorageError("something else was put there during the run")
            sync_directory(os.path.dirname(self.path))
        except OSError as error:
            self._require_own_part()
            with suppress(StorageError):  # the first error is the one to report
                self._mark_as_complete()
            self.file.close()
            remedy = f"The result is {self.part}, an .npy file: rename it."
            raise StorageError(f"{self.path} cannot be written: {error.strerror or error}. {remedy}") from error
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        self.abandon()

    def abandon(self) -> None:
        """Close and remove the unfinished file. Does nothing if it is finished or abandoned already."""
        if not self.file.closed:
            is_own_part = self.file.is_at(self.part)
            try:
                self.file.close()
            finally:  # the wait for a flush may be interrupted
                if is_own_part:
                    host.remove(self.part)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.abandon()


def copy_output(output: Output, sink: Sink, joined_bytes: int = JOINED_BYTES) -> None:
    """Write the source of ``output`` to ``sink``, a slice at a time, or ``joined_bytes`` of short sequences."""
    assert output.source is not None
    rows = output.rows(0)
    batch, heads, tokens = (Range(0, length) for length in rows.shape[:3])
    blocks = rows.blocks(rows.slice_tokens)
    if rows.has_short_runs(heads, tokens):
        blocks = ((*joined, tokens) for joined in rows.joined_heads(batch, heads, joined_bytes))
    for b, h, n in blocks:
        block = np.empty((len(b), len(h), len(n), output.shape[3]), output.source.dtype)
        output.source.read(b, h, n, block)
        sink.write(output.name, b, h, n, block)
        del block  # before the next one is allocated


def write_rows(file: Writer, rows: Rows, where: tuple[Range, Range, Range], block: np.ndarray) -> None:
    """Write logical ``block`` to ``rows`` of ``file`` at ``where`` (batch, heads, tokens), converting 1 MiB at a time.

    Contiguous elements of the stored type are written without a copy. If ``block`` has only some heads of a token-major
    row, each token is written separately, because the bytes between belong to other heads.
    """
    batch, heads, tokens = where
    if rows.has_short_runs(heads, tokens):
        _write_joined(file, rows, batch, heads, block)
        return
    for run in rows.runs(batch, heads, tokens):
        source = run.of(block)
        contiguous = rows.is_whole_row(run)
        if contiguous and source.dtype == rows.dtype and source.flags.c_contiguous:
            file.write_from(source, run.position)
            continue
        for piece_tokens in paged_pieces(tokens, rows.slice_tokens):
            piece = piece_tokens.within(tokens)
            stored = np.empty(source[piece].shape, rows.dtype)
            copy_elements(stored, source[piece])
            position = run.position + piece.start * rows.row_bytes
            if contiguous:
                file.write_from(stored, position)
            else:
                vector_bytes = stored[0, 0].nbytes
                file.write_strided(stored, position + run.pick.start * vector_bytes, rows.row_bytes)
            del stored  # before the next slice is allocated: the plan counts one


def _write_joined(file: Writer, rows: Rows, batch: Range, heads: Range, block: np.ndarray) -> None:
    """Write all tokens of short sequences, many runs at a time."""
    is_as_stored = rows.is_as_stored(block)
    for position, source in rows.joined_runs(batch, heads, block):
        if is_as_stored:
            file.write_from(source, position)
            continue
        stored = np.empty(source.shape, rows.dtype)
        copy_elements(stored, source)
        file.write_from(stored, position)
        del stored  # before the next one is allocated


def require_output_space(
    path: str, outputs: Sequence[Output], tables: Sequence[BinaryTable], other_bytes: int = 0, *, freed_bytes: int = 0
) -> None:
    """Raise StorageError unless the disk of ``path`` has room for a file of these arrays, and for ``other_bytes``.

    It is for calls that work long before ``OutputFile.create``, which compares again. Before that, the caller
    removes files of ``freed_bytes``.
    """
    part = path + PART_SUFFIX
    size_bytes = stored_bytes(outputs, tables)
    if zarr_output.is_zarr_name(path):  # a store is copied from a file at the end
        if not freed_bytes:
            zarr_output.require_space(part, size_bytes)  # its error says so
        size_bytes *= 2
    require_room(part, size_bytes + other_bytes - freed_bytes)
