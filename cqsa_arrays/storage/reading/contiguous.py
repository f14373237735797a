"""Read contiguous data in a file through a memory map or by position, without HDF5 or a lock."""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterator
from copy import copy
from typing import Self

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ...system.maps import heap_bytes
from ...system.platforms import host
from ..base.archives import UnpackedFile
from ..base.dtypes import SLICE_BYTES, check_widening, copy_elements
from ..base.rawfile import RawFile
from ..base.rows import RowRun, Rows
from ..base.strides import MAX_GAP_BYTES
from ..sources.source import MapSupport, PlainRuns, Source, TokenSource
from ..sources.stored_array import StoredArray
from .mapped import read_mapped
from .strided_boxes import StridedArray

# A transposed read fills the vectors of this many tokens at a time, column by column, so that they stay in the cache.
TRANSPOSED_TOKENS = 8192
# If the tokens are last, a tile has as many columns as can each be read in pieces of this size.
MIN_COLUMN_BYTES = 4 << 10
# Size of the buffer through which rows are converted.
STAGE_BYTES = SLICE_BYTES // 2
# The smallest window of a map. It fits in the memory that plans count for each thread.
MIN_WINDOW_BYTES = 128 << 10


def map_support(file: int | str, window_bytes: int) -> MapSupport:
    """Return whether a map suits ``file``, which is a descriptor, or the path of a file or its folder."""
    if not host.can_copy_from_map():
        return MapSupport(0, "this system cannot copy from a map without the risk of SIGBUS")
    if not host.suits_maps(file):
        return MapSupport(window_bytes, "on a network or unknown file system")
    return MapSupport(window_bytes)


def row_window_bytes(rows: Rows) -> int:
    """Return the window of a map of ``rows``: what the buffer for conversions leaves of their staging memory."""
    stage_bytes = max(STAGE_BYTES, rows.row_bytes)
    return max(MIN_WINDOW_BYTES, rows.slice_tokens * rows.row_bytes - stage_bytes)


class ContiguousInput(Source):
    """The open file of a ``stored`` array that has an offset. Subclasses read its tokens or its boxes."""

    def __init__(self, stored: StoredArray) -> None:
        assert stored.offset is not None
        member = stored.compressed_member
        self._stored = stored
        self._file = UnpackedFile(stored.path, member, stored.label) if member else RawFile(stored.path, stored.label)
        self._window_bytes = 0  # how much of the file is mapped at a time; 0 for positioned reads
        # The byte range of the elements in their file; None for a compressed member of an archive.
        self.place = None if member else Range(stored.offset, stored.offset + stored.nbytes)
        self.dtype = stored.dtype
        self.identity = stored.identity
        self.nan_fill = stored.nan_fill

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        return self._stored.content_key

    @lazy_attribute
    def description(self) -> str:
        form = "unpacked to a temporary file" if self._stored.compressed_member else "contiguous"
        return f"{self._stored.description}, {form}"

    @property
    def bytes_read(self) -> int:  # type: ignore[override]
        return self._file.bytes_read

    def _mapping_by(self, window_bytes: int) -> MapSupport:
        """Return the ``mapping`` of a subclass that has memory for a window of ``window_bytes``."""
        if type(self._file) is not RawFile:
            return MapSupport(0, "unpacked while it is read")
        return map_support(self._file.descriptor, window_bytes)

    def with_map(self) -> Self:
        clone = copy(self)
        clone._window_bytes = self.mapping().window_bytes
        return clone

    def _read_into(self, array: np.ndarray, position: int) -> None:
        if self._window_bytes:
            read_mapped(self._file, array, position, self._window_bytes)
        else:
            self._file.read_into(array, position)

    def close(self) -> None:
        self._file.close()


class ContiguousSource(ContiguousInput, TokenSource):
    """A TokenSource over a ``stored`` array that has an offset.

    A block is read directly into memory if its element type and memory order are those of the file. Otherwise it is
    read through a buffer of at most 1 MiB, or one row if that is longer. If only some heads of a token-major row are
    wanted, the whole row is read and the rest discarded: this is faster than one call per token.

    Reads are positioned, except in the copy that ``mapped`` returns. Several threads may read at the same time, each
    with its own buffer.
    """

    column_unit = 1

    def __init__(self, stored: StoredArray) -> None:
        super().__init__(stored)
        assert stored.offset is not None
        self.shape = stored.logical_shape
        self.layout = stored.layout
        self._rows = Rows(self.shape, self.dtype, stored.offset, self.token_major)
        self.cell = 1, self._rows.row_shape[0], 1, self.shape[3]

    @lazy_attribute
    def _elements(self) -> StridedArray:
        stored = self._stored
        assert stored.offset is not None
        return StridedArray(stored.shape, stored.dtype, stored.offset, fortran=stored.fortran)

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """A buffer, which any compute type may need: a block's memory order may differ from the file's.

        Mapped reads use the bytes that the buffer leaves for their window.
        """
        return self._rows.slice_tokens * self._rows.row_bytes

    def mapping(self) -> MapSupport:
        return self._mapping_by(row_window_bytes(self._rows))

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._file.label)
        if self._rows.has_short_runs(heads, tokens):
            self._read_joined(batch, heads, out)
            return
        stage: np.ndarray | None = None
        for run in self._rows.runs(batch, heads, tokens):
            target = run.of(out)
            if self.dtype == out.dtype and self._rows.is_whole_row(run) and target.flags.c_contiguous:
                self._read_into(target, run.position)
                continue
            if stage is None:
                stage = self._stage(len(tokens))
            self._read_through(run, stage, target)

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        box = self.layout.order((batch, heads, tokens, columns))
        block = np.empty(tuple(map(len, box)), self.dtype)
        self._elements.read(box, block, self._read_into)
        return self.layout.logical(block)

    def column_staging_bytes(self, columns: int) -> int:
        return self._elements.max_span_bytes(columns) + self.mapping().window_bytes

    def plain_runs(self, batch: Range, heads: Range, tokens: Range) -> PlainRuns | None:
        """See ``PlainRuns``."""
        first_run = next(self._rows.runs(batch, heads, tokens))
        is_plain = type(self) is ContiguousSource and type(self._file) is RawFile and not self._window_bytes
        if not (is_plain and self._rows.is_whole_row(first_run)):
            return None
        return PlainRuns(self._file.descriptor, first_run.position, self._rows.strides, self._file.count_read)

    def _read_joined(self, batch: Range, heads: Range, out: np.ndarray) -> None:
        """Read all tokens of short sequences, many runs at a time."""
        is_as_stored = self._rows.is_as_stored(out)
        for position, target in self._rows.joined_runs(batch, heads, out):
            if is_as_stored:
                self._read_into(target, position)
                continue
            stage = np.empty(target.shape, self.dtype)
            self._read_into(stage, position)
            copy_elements(target, stage)
            del stage  # before the next one is allocated

    def _stage(self, tokens: int) -> np.ndarray:
        """Return a buffer for at most ``tokens`` rows. It has at most STAGE_BYTES, but at least one row."""
        tokens = max(1, min(tokens, STAGE_BYTES // max(1, self._rows.row_bytes)))
        return np.ndarray((tokens, *self._rows.row_shape), self.dtype, heap_bytes(tokens * self._rows.row_bytes))

    def _read_through(self, run: RowRun, stage: np.ndarray, target: np.ndarray) -> None:
        """Read whole rows of ``run`` into the buffer ``stage``, and copy the wanted heads to ``target``."""
        for tokens in Range(0, len(target)).split(len(stage)):
            rows = stage[: len(tokens)]
            self._read_into(rows, run.position + tokens.start * self._rows.row_bytes)
            copy_elements(target[tokens.slice], rows[:, run.pick])

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        return self._file.read_ahead(self._rows.spans(batch, heads, tokens))


class TransposedSource(ContiguousSource):
    """A ContiguousSource for axes in any order, such as Fortran's, in which vectors are not contiguous."""

    def __init__(self, stored: StoredArray) -> None:
        super().__init__(stored)
        self._strides = self.layout.logical_shape(tuple(self._elements.strides))  # in the order "bhnd"
        self._has_long_columns = self._strides[2] == self.dtype.itemsize and self._strides[3] > MAX_GAP_BYTES
        self.description += ", transposed block by block"

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """One buffer."""
        return min(SLICE_BYTES, len(self._rows.place))

    def mapping(self) -> MapSupport:
        return MapSupport(0, "transposed from many short reads")

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._file.label)
        stage = heap_bytes(self.staging_bytes(out.dtype))
        if self._has_long_columns:
            for entry, head in itertools.product(batch.split(1), heads.split(1)):
                target = out[entry.start - batch.start, head.start - heads.start]
                self._read_columns((entry, head), tokens, target, stage)
            return
        for part in tokens.split(TRANSPOSED_TOKENS):
            block = self.layout.physical(out[:, :, part.within(tokens)])
            for where, span in self._spans(batch, heads, part):
                self._file.read_into(stage[: len(span)], span.start)
                target = block[where]
                copy_elements(target, np.ndarray(target.shape, self.dtype, stage, strides=self._elements.strides))

    def _read_columns(self, head: tuple[Range, Range], tokens: Range, out: np.ndarray, stage: np.ndarray) -> None:
        """Read the ``tokens`` of one head, whose columns are contiguous, in tiles that are transposed in the cache."""
        itemsize = self.dtype.itemsize
        tile_bytes = len(stage) // 2
        width = min(self.shape[3], max(1, tile_bytes // MIN_COLUMN_BYTES))
        column_stride = self._strides[3]
        for piece in tokens.split(tile_bytes // (width * itemsize)):
            for columns in Range(0, self.shape[3]).split(width):
                tile = np.ndarray((len(columns), len(piece)), self.dtype, stage)
                first = self._elements.position(self.layout.order((*head, piece, columns)))
                self._file.read_pieces(tile, range(first, first + len(columns) * column_stride, column_stride))
                rows = tile.T
                if itemsize == 2 and out.dtype != self.dtype:  # the fast conversion of 16-bit floats needs whole rows
                    rows = np.ndarray(rows.shape, self.dtype, stage, tile_bytes // 8 * 8)
                    np.copyto(rows.view(np.uint16), tile.T.view(np.uint16))
                copy_elements(out[piece.within(tokens), columns.slice], rows)

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        return self._file.read_ahead((span.start, span.stop) for _, span in self._spans(batch, heads, tokens))

    def _spans(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[tuple[slice, ...], Range]]:
        """Yield the slices of a block that are read at once, in the file's order of axes, each with its bytes."""
        box = self.layout.order((batch, heads, tokens, Range(0, self.shape[3])))
        return self._elements.spans(box, SLICE_BYTES)


def mapped[S: Source](source: S) -> S:
    """Return a copy of ``source`` that reads the same open files through a map, if it can."""
    return source.with_map() if source.mapping().window_bytes else source
