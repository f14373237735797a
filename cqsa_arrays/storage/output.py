"""Write results in place, to arrays or to a file that is allocated at the start and gets its name at the end."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import product
from typing import Any, Protocol, Self

import numpy as np

from ..scoring.ranges import Range
from ..system.errors import ArgumentError
from ..system.lazy import lazy_attribute
from .dtypes import NAMES, SUPPORTED, copy_elements
from .layout import Layout, Shape4
from .partfile import PartFile, check_target
from .rawfile import RawFile
from .rows import Rows, paged_pieces
from .source import TokenSource
from .stored_array import NewDataset


@dataclass(frozen=True)
class Output:
    """An array of a result, of logical ``shape``. HDF5 and Zarr keep the names of its ``dimensions``.

    One with a ``source`` is not computed: it is copied from there when its file is created.
    """

    name: str
    shape: Shape4
    dtype: np.dtype
    layout: Layout
    dimensions: tuple[str, ...] = ()
    source: TokenSource | None = None

    @lazy_attribute
    def physical_shape(self) -> tuple[int, ...]:
        return self.layout.physical_shape(self.shape)

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    @property
    def dataset(self) -> NewDataset:
        attributes = {"layout": self.layout.name.replace("bnd", "hnd")}  # which users name, and computes alike
        return NewDataset(f"/{self.name}", self.physical_shape, self.dtype, attributes, self.dimensions)

    @property
    def staging_bytes(self) -> int:
        """Maximum bytes that one write to a file allocates besides its block."""
        rows = self.rows(0)
        return rows.slice_tokens * rows.row_bytes

    def rows(self, offset: int) -> Rows:
        """Return where its rows are, if it begins at that ``offset`` of a file."""
        return Rows(self.shape, self.dtype, offset, self.layout.tokens_outside_heads and self.shape[1] > 1)


class Sink(Protocol):
    """The destination of results: blocks of rows of named outputs, each written once, in any order."""

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        """Store ``block``, (batch, heads, tokens) with or without a fourth axis, in the type of the output."""


class Writer(Protocol):
    """Writes arrays to the file of an output."""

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

    def __init__(self, part: PartFile, outputs: Sequence[Output], writer: Writer | None = None) -> None:
        self._part, self._outputs = part, outputs
        self._rows = {one.name: one.rows(offset) for one, offset in zip(outputs, part.offsets, strict=True)}
        self._writer: Writer = part.file if writer is None else writer

    @classmethod
    def create(
        cls,
        path: str | os.PathLike[str],
        outputs: Sequence[Output],
        *,
        attributes: Mapping[str, object],
        overwrite: bool = False,
        inputs: Sequence[str] = (),
        part: str | None = None,
        sync: bool = True,
    ) -> Self:
        """Allocate the file for ``outputs``, and copy those that have a source.

        ``attributes`` are stored in the file's root, nested ones as JSON text. ``inputs`` are paths that must not be
        overwritten. An existing file is refused without ``overwrite``, and is not changed before ``finish``. ``part``
        is the name of the unfinished file of a job that can be resumed. Raises ArgumentError for a path that cannot be
        an output, or that has an unfinished job if ``part`` is not given; StorageError if the disk is full, leaving no
        file.
        """
        check_target(path := os.fspath(path), inputs, overwrite=overwrite, of_job=part is not None)
        for one in outputs:
            if one.dtype not in SUPPORTED.values() and not (one.dtype.kind in "biu" and one.dtype.isnative):
                raise ArgumentError("dtype", one.dtype, NAMES, "Leave it out for that of the inputs.")
        new = [one.dataset for one in outputs]
        file = PartFile.create(path, new, attributes=attributes, overwrite=overwrite, part=part, sync=sync)
        made = cls(file, outputs)
        with ExitStack() as undo:
            undo.enter_context(made)
            if copied := [one for one in outputs if one.source is not None]:
                for one in copied:
                    copy_output(one, made)
                made.sync()
            undo.pop_all()
        return made

    @classmethod
    def reopen(
        cls, path: str, outputs: Sequence[Output], *, marks: Mapping[str, object], part: str, write: bool = True
    ) -> Self:
        """Open the unfinished file ``part``, which ``create`` made elsewhere with the same arguments.

        ``marks`` are the attributes that identify it.
        """
        return cls(PartFile.reopen(path, [one.dataset for one in outputs], marks, part, write=write), outputs)

    def through(self, writer: Writer) -> Self:
        """The same file, written through ``writer``."""
        return type(self)(self._part, self._outputs, writer)

    @property
    def file(self) -> RawFile:
        return self._part.file

    @property
    def data_sets(self) -> tuple[Rows, ...]:
        """The rows of each output that is computed."""
        return tuple(self._rows[one.name] for one in self._outputs if one.source is None)

    @property
    def place(self) -> Range:
        """The byte range of the file from the first element of any data set to the last one."""
        places = [rows.place for rows in self.data_sets]
        return Range(min(place.start for place in places), max(place.stop for place in places))

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        vectors = block if block.ndim == 4 else block[..., None]
        write_rows(self._writer, self._rows[name], (batch, heads, tokens), vectors)

    def keep(self) -> None:
        """Close the unfinished file, so that another run can continue it. Does nothing after ``finish``."""
        self._part.keep()

    def sync(self) -> None:
        """Return once everything written so far would survive a power failure."""
        self._part.file.sync()

    def finish(self) -> None:
        """Flush the file to disk and rename it to its final name. Raises as PartFile.finish does."""
        self._part.finish()

    def abandon(self) -> None:
        """Close and remove the unfinished file. Does nothing after ``finish``."""
        self._part.abandon()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.abandon()


def copy_output(output: Output, sink: Sink) -> None:
    """Write the source of ``output`` to ``sink``, a slice at a time."""
    assert output.source is not None
    rows, (batch, heads, tokens, dim) = output.rows(0), output.shape
    steps = zip((batch, heads, tokens), (1, rows.row_shape[0], rows.slice_tokens), strict=True)
    for b, h, n in product(*(Range(0, length).split(step) for length, step in steps)):
        block = np.empty((1, len(h), len(n), dim), output.source.dtype)
        output.source.read(b, h, n, block)
        sink.write(output.name, b, h, n, block)


def write_rows(file: Writer, rows: Rows, where: tuple[Range, Range, Range], block: np.ndarray) -> None:
    """Write logical ``block`` to ``rows`` of ``file`` at ``where`` (batch, heads, tokens), converting 1 MiB at a time.

    Contiguous elements of the stored type are written without a copy. If ``block`` has only some heads of a token-major
    row, each token is written separately, because the bytes between belong to other heads.
    """
    for run in rows.runs(*where):
        source = run.of(block)
        contiguous = rows.is_whole_row(run)
        if contiguous and source.dtype == rows.dtype and source.flags.c_contiguous:
            file.write_from(source, run.position)
            continue
        for tokens in paged_pieces(where[2], rows.slice_tokens):
            piece = tokens.within(where[2])
            stored = np.empty(source[piece].shape, rows.dtype)
            copy_elements(stored, source[piece])
            position = run.position + piece.start * rows.row_bytes
            if contiguous:
                file.write_from(stored, position)
            else:
                file.write_strided(stored, position + run.pick.start * stored[0, 0].nbytes, rows.row_bytes)
            del stored  # before the next slice is allocated: the plan counts one
