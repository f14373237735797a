"""Write results in place, to arrays or to a file that is allocated at the start and gets its name at the end."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Protocol, Self

import numpy as np

from ..scoring.ranges import Range
from ..system.errors import ArgumentError
from .dtypes import NAMES, SUPPORTED, copy_elements
from .layout import Layout, Shape4
from .partfile import PartFile, check_target
from .rawfile import RawFile
from .rows import Rows

if TYPE_CHECKING:
    from .stored_array import NewDataset


class Sink(Protocol):
    """The destination of results: blocks of output rows and of their log-sum-exp, each written once, in any order."""

    @property
    def staging_bytes(self) -> int:
        """Maximum bytes that one write allocates besides its block."""

    @property
    def has_lse(self) -> bool:
        """Whether log-sum-exps are stored; ``write_lse`` is not called otherwise."""

    def write_out(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        """Store ``block``, (batch, heads, tokens, head_dim), converted to the type of the output."""

    def write_lse(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        """Store ``block``, (batch, heads, tokens): natural logarithms."""

    def sync(self) -> None:
        """Return once everything written so far would survive a power failure."""

    def finish(self) -> None:
        """Complete the result, after all blocks are written."""

    def abandon(self) -> None:
        """Discard the output."""


class Writer(Protocol):
    """Writes arrays to the file of an output."""

    def write_from(self, array: np.ndarray, position: int) -> None:
        """Write C-contiguous ``array`` at ``position``; raises StorageError."""

    def write_strided(self, vectors: np.ndarray, position: int, stride: int) -> None:
        """Write the C-contiguous ``vectors``, the first at ``position`` and the next ones ``stride`` bytes apart."""


class ArraySink:
    """A Sink over NumPy arrays: ``out`` in ``layout``, and ``lse`` (or None) with the axes ``layout.lse_name``."""

    def __init__(self, out: np.ndarray, lse: np.ndarray | None, layout: Layout) -> None:
        self.out = layout.logical(out)
        self._lse = None if lse is None else np.expand_dims(lse, tuple(range(3 - lse.ndim)))

    @property
    def staging_bytes(self) -> int:
        return 0

    @property
    def has_lse(self) -> bool:
        return self._lse is not None

    def write_out(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        copy_elements(self.out[batch.slice, heads.slice, tokens.slice], block)

    def write_lse(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        assert self._lse is not None, "has_lse"
        copy_elements(self._lse[batch.slice, heads.slice, tokens.slice], block)

    def sync(self) -> None:
        """Nothing to do: memory does not outlast the process."""

    def finish(self) -> None:
        """Nothing to do: the arrays are the result."""

    def abandon(self) -> None:
        """Nothing to do: the caller drops the arrays."""


class OutputFile:
    """A Sink over an HDF5, .npy or safetensors file with the contiguous arrays "out" and, if wanted, "lse".

    The whole file is allocated as ``path + ".part"``. Blocks are then written by position, without changes to the
    structure of the file, and ``finish`` renames the file: an unfinished file never has the final name. As a context
    manager it discards the file unless it was finished. A Zarr store is copied from such a file at the end.

    >>> with OutputFile.create(                                       # doctest: +SKIP
    ...     "out.h5", shape=(1, 8, 4096, 64), dtype=np.dtype("f2"), layout=Layout("bhnd"), lse_dtype=np.dtype("f4"),
    ...     attributes={"plan": {...}},
    ... ) as sink:
    ...     sink.write_out(Range(0, 1), Range(0, 8), Range(0, 128), block)
    ...     sink.finish()
    """

    def __init__(self, part: PartFile, out: Rows, lse: Rows | None, writer: Writer | None = None) -> None:
        self._part, self._out, self._lse = part, out, lse
        self._writer: Writer = part.file if writer is None else writer

    @classmethod
    def create(
        cls,
        path: str | os.PathLike[str],
        *,
        shape: Shape4,
        dtype: np.dtype,
        layout: Layout,
        lse_dtype: np.dtype | None,
        attributes: Mapping[str, object],
        dimensions: tuple[str, ...] = (),
        overwrite: bool = False,
        inputs: Sequence[str] = (),
        part: str | None = None,
    ) -> Self:
        """Allocate the file for an output of logical ``shape``, stored in ``layout``.

        /lse has the axes ``layout.lse_name``. ``attributes`` are stored in the file's root, nested ones as JSON text;
        HDF5 and Zarr also keep the names of the ``dimensions`` of /out. ``inputs`` are paths that must not be
        overwritten. An existing file is refused without ``overwrite``, and is not changed before ``finish``. ``part``
        is the name of the unfinished file of a job that can be resumed. Raises ArgumentError for a path that cannot be
        an output, or that has an unfinished job if ``part`` is not given; StorageError if the disk is full, leaving no
        file.
        """
        check_target(path := os.fspath(path), inputs, overwrite=overwrite, of_job=part is not None)
        if dtype not in SUPPORTED.values():
            raise ArgumentError("dtype", dtype, NAMES, "Leave it out for that of the inputs.")
        new = _datasets(shape, dtype, layout, lse_dtype, dimensions)
        made = PartFile.create(path, new, attributes=attributes, links={}, overwrite=overwrite, part=part)
        return cls._over(made, shape, dtype, layout, lse_dtype)

    @classmethod
    def reopen(
        cls,
        path: str,
        *,
        shape: Shape4,
        dtype: np.dtype,
        layout: Layout,
        lse_dtype: np.dtype | None,
        marks: Mapping[str, object],
        part: str,
        write: bool = True,
    ) -> Self:
        """Open the unfinished file ``part``, which ``create`` made elsewhere with the same arguments.

        ``marks`` are the attributes that identify it.
        """
        found = PartFile.reopen(path, _datasets(shape, dtype, layout, lse_dtype), marks, part, write=write)
        return cls._over(found, shape, dtype, layout, lse_dtype)

    def through(self, writer: Writer) -> Self:
        """The same file, written through ``writer``."""
        return type(self)(self._part, self._out, self._lse, writer)

    @property
    def file(self) -> RawFile:
        return self._part.file

    @property
    def data_sets(self) -> tuple[Rows, ...]:
        """The rows of /out and, if present, of /lse."""
        return (self._out,) if self._lse is None else (self._out, self._lse)

    @property
    def place(self) -> Range:
        """The byte range of the file from the first element of any data set to the last one."""
        places = [rows.place for rows in self.data_sets]
        return Range(min(place.start for place in places), max(place.stop for place in places))

    @classmethod
    def _over(cls, part: PartFile, shape: Shape4, dtype: np.dtype, layout: Layout, lse_dtype: np.dtype | None) -> Self:
        token_major = layout.tokens_outside_heads and shape[1] > 1
        out = Rows(shape, dtype, part.offsets[0], token_major)
        lse = None if lse_dtype is None else Rows((*shape[:3], 1), lse_dtype, part.offsets[1], token_major=False)
        return cls(part, out, lse)

    @property
    def staging_bytes(self) -> int:
        return self._out.slice_tokens * self._out.row_bytes

    @property
    def has_lse(self) -> bool:
        return self._lse is not None

    def write_out(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        write_rows(self._writer, self._out, (batch, heads, tokens), block)

    def write_lse(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        assert self._lse is not None, "has_lse"
        write_rows(self._writer, self._lse, (batch, heads, tokens), block[..., None])

    def keep(self) -> None:
        """Close the unfinished file, so that another run can continue it. Does nothing after ``finish``."""
        self._part.keep()

    def sync(self) -> None:
        self._part.file.sync()

    def finish(self) -> None:
        """Flush the file to disk and rename it to its final name. Raises as PartFile.finish does."""
        self._part.finish()

    def abandon(self) -> None:
        """Close and remove the unfinished file. Does nothing after ``finish``."""
        self._part.abandon()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.abandon()


def _datasets(
    shape: Shape4, dtype: np.dtype, layout: Layout, lse_dtype: np.dtype | None, dimensions: tuple[str, ...] = ()
) -> list[NewDataset]:
    """The data sets of an output file."""
    from .stored_array import NewDataset

    new = [NewDataset("/out", layout.physical_shape(shape), dtype, {"layout": layout.name}, dimensions)]
    if lse_dtype is not None:
        names = dict(zip(layout.name, dimensions, strict=True)) if dimensions else {}
        rows = tuple(names[axis] for axis in layout.lse_name if names)
        new.append(NewDataset("/lse", layout.lse_shape(shape), lse_dtype, {"layout": layout.lse_name}, rows))
    return new


def output_staging_bytes(shape: Shape4, dtype: np.dtype, layout: Layout) -> int:
    """The ``staging_bytes`` of an OutputFile that ``create`` makes with these arguments."""
    rows = Rows(shape, dtype, 0, layout.tokens_outside_heads and shape[1] > 1)
    return rows.slice_tokens * rows.row_bytes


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
        for tokens in Range(0, len(source)).split(rows.slice_tokens):
            stored = np.empty(source[tokens.slice].shape, rows.dtype)
            copy_elements(stored, source[tokens.slice])
            position = run.position + tokens.start * rows.row_bytes
            if contiguous:
                file.write_from(stored, position)
            else:
                file.write_strided(stored, position + run.pick.start * stored[0, 0].nbytes, rows.row_bytes)
            del stored  # before the next slice is allocated: the plan counts one
