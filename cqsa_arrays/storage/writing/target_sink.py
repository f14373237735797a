"""Write results to the caller's arrays on disk, so that each chunk is encoded and stored once.

Rows are finished in any order, and a chunk may hold many heads. So the blocks of a chunked array are collected in a
temporary file, in boxes of whole chunks. A box is written when it is full, and its slot of the file is then reused.

On a disk with little room, the file shrinks before a box is written, so the file and the array together need no more
than the uncompressed result. If even that is too much for a local disk, rows go straight to the array, which then
rewrites its chunks.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import product
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.errors import as_storage_error
from ..dtypes import block_rows, copy_elements
from ..grids.boxes import boxes_of
from ..stored_array import GridAxes, Output
from .slot_file import BOX_INDEX_BYTES, NoRoomError, SlotFile, open_slot_files
from .targets import DiskTarget

logger = logging.getLogger("cqsa_arrays")

# Shapes and boxes have the axes (batch axes..., heads, tokens, features), whatever the layout. Those of an output with
# a grid have its axes.
Shape = tuple[int, ...]
Box = tuple[Range, ...]
# The size of a box, unless a chunk is larger.
BOX_BYTES = 256 << 10
# Disk space for the metadata of the arrays, and for blocks of the file system that are partly filled.
MARGIN_BYTES = 1 << 20
# Counts the elements that a box has so far.
_ELEMENT_COUNT = np.dtype(np.int64)
# What the libraries raise if a disk is full, a file is closed, or a filter fails.
_WRITE_ERRORS = (OSError, RuntimeError, ValueError, KeyError)
_NO_ROOM_WARNING = (
    "%s has no room for the unfinished chunks of out, so each is written several times. That is slower, and a lossy"
    " filter rounds each time. To avoid it, choose a scratch directory with more room."
)


class _Grid(NamedTuple):
    """The ``shape`` of a chunked array, and that of a ``chunk``, of the ``piece`` of one write, and of a ``box``."""

    shape: Shape
    chunk: Shape
    piece: Shape
    box: Shape
    itemsize: int

    @property
    def box_bytes(self) -> int:
        return math.prod(self.box) * self.itemsize

    @property
    def box_sizes_bytes(self) -> list[int]:
        """The size of a box, and those of the boxes that the ends of the axes cut short."""
        lengths = ({length, limit % length or length} for length, limit in zip(self.box, self.shape, strict=True))
        return [math.prod(shape) * self.itemsize for shape in product(*lengths)]


def _batch_axes(target: DiskTarget, output: Output) -> Shape:
    return target.batch_axes or output.shape[:1]


def _grid_of(target: DiskTarget, output: Output) -> _Grid:
    assert target.chunks is not None
    if output.grid is None:
        shape = (*_batch_axes(target, output), *output.shape[1:])
        outer_rank = len(shape) - 4
        chunk = (*target.chunks[:outer_rank], *output.layout.logical_shape(target.chunks[outer_rank:]))
    else:
        shape = output.physical_shape
        chunk = target.chunks
    itemsize = output.dtype.itemsize
    box = _grown(chunk, shape, BOX_BYTES // (math.prod(chunk) * itemsize))
    return _Grid(shape, chunk, _grown(chunk, box, target.max_chunks), box, itemsize)


def _grown(chunk: Shape, shape: Shape, max_chunks: int) -> Shape:
    """Return the shape of up to ``max_chunks`` chunks, but at least one: first along the features, then the tokens."""
    lengths = list(chunk)
    for axis in (-1, -2)[: len(shape)]:
        count = max(1, min(max_chunks, ceil_div(shape[axis], chunk[axis])))
        lengths[axis] *= count
        max_chunks //= count
    return tuple(map(min, lengths, shape))


def _counts(shape: Shape, part: Shape) -> Shape:
    """How many parts of that shape there are along each axis."""
    return tuple(map(ceil_div, shape, part))


def writer_bytes(target: DiskTarget, output: Output, *, may_miss_cells: bool = False) -> int:
    """Return the memory that writing ``output`` to ``target`` takes, besides ``output.staging_bytes``."""
    if target.chunks is None:
        write_bytes = output.staging_bytes
        total_bytes = target.library_bytes(write_bytes, 0)
    else:
        grid = _grid_of(target, output)
        chunk_bytes = math.prod(grid.chunk) * grid.itemsize
        write_bytes = math.prod(_counts(grid.piece, grid.chunk)) * chunk_bytes  # chunks at an edge are padded
        chunk_count = math.prod(_counts(grid.shape, grid.chunk))
        progress_bytes = math.prod(_counts(grid.shape, grid.box)) * (_ELEMENT_COUNT.itemsize + BOX_INDEX_BYTES)
        total_bytes = grid.box_bytes + progress_bytes + target.library_bytes(write_bytes, chunk_count)
    if may_miss_cells:
        total_bytes += target.missing_cell_bytes(write_bytes)
    return total_bytes


def may_collect_everything(target: DiskTarget, output: Output) -> bool:
    """Whether the unfinished chunks of ``target`` may be as large as ``output``, because they span several heads."""
    return target.chunks is not None and math.prod(_grid_of(target, output).box[:-2]) > 1


class _Writer:
    """Writes the rows of an ``output`` to a ``target`` without chunks, as they come."""

    def __init__(self, target: DiskTarget, output: Output) -> None:
        self._target = target
        self._output = output
        self.has_written = False

    def write(self, entry: int, heads: Range, tokens: Range, rows: np.ndarray) -> None:
        """Write ``rows``, (heads, tokens, features), of one batch ``entry``."""
        if self._output.grid is not None:
            self._write_cells(self._output.grid, tokens, rows[0])
            return
        index = np.unravel_index(entry, _batch_axes(self._target, self._output))
        batch = [Range(int(i), int(i) + 1) for i in index]
        self._put((*batch, heads, tokens, Range(0, rows.shape[2])), rows)

    def _write_cells(self, grid: GridAxes, cells: Range, rows: np.ndarray) -> None:
        vector = [Range(0, length) for length in grid.vector]
        for part, box in boxes_of(cells, grid.cells, self._output.rows(0).slice_tokens):
            place = (*box, *vector)
            block = _contiguous(rows[part.within(cells)], self._output.dtype)
            self._put(place, block.reshape(tuple(map(len, place))))

    def _put(self, place: Box, rows: np.ndarray) -> None:
        """Write ``rows``, which have the last axes of ``place``."""
        if self._output.grid is not None:
            self._store(place, rows)
            return
        *batch, heads, tokens, features = place
        # As in an output file, the heads of a token are written together if they are stored together.
        stored_rows = self._output.rows(0)
        together, _ = stored_rows.row_shape
        for some_heads, some_tokens in product(heads.split(together), tokens.split(block_rows(stored_rows.row_bytes))):
            block = rows[some_heads.within(heads), some_tokens.within(tokens)]
            self._store((*batch, some_heads, some_tokens, features), block)

    def _store(self, place: Box, block: np.ndarray) -> None:
        """Write ``block``, the elements of ``place``, in the layout and the type of the target."""
        ranges = place
        if self._output.grid is None:
            *outer, batch, heads, tokens, features = place
            layout = self._output.layout
            ranges = (*outer, *layout.order((batch, heads, tokens, features)))
            # Several batch axes come only with layouts that keep the order of the axes.
            block = layout.physical(block.reshape(-1, len(heads), len(tokens), len(features)))
        block = _contiguous(block, self._output.dtype).reshape(tuple(map(len, ranges)))
        self.has_written = True
        with _write_errors(self._target):
            self._target.write(tuple(part.slice for part in ranges), block)


class _ChunkWriter(_Writer):
    """Collects the rows for a chunked ``target`` in temporary files in ``scratch``, and writes each full box.

    The files keep their free slots only while their disk has ``needed_bytes`` to spare. ``stack`` closes them.
    """

    def __init__(
        self, target: DiskTarget, output: Output, scratch: str | None, needed_bytes: int, stack: ExitStack
    ) -> None:
        super().__init__(target, output)
        self._grid = _grid_of(target, output)
        self._needed_bytes = needed_bytes
        self._box_counts = _counts(self._grid.shape, self._grid.box)
        self._collected = np.zeros(math.prod(self._box_counts), _ELEMENT_COUNT)
        self._files = open_slot_files(scratch, len(self._collected), self._grid.box_sizes_bytes, stack)
        self._is_collecting = True

    def stop_collecting(self) -> None:
        """Write the unfinished boxes as they are, and from now on all rows as they come."""
        self._is_collecting = False
        for file in self._files.values():
            self._empty(file)

    def _empty(self, file: SlotFile) -> None:
        number = file.last_box()
        while number is not None:
            box = self._box(number)
            elements = self._take_box(number)
            number = file.last_box()  # this frees the space that the box will take
            self._store_pieces(box, elements)

    def _put(self, place: Box, rows: np.ndarray) -> None:
        for part, part_rows in _parts(place, rows, self._grid.box):
            if self._is_collecting:
                self._collect(part, part_rows)
            else:
                self._write_through(part, part_rows)

    def _write_through(self, part: Box, rows: np.ndarray) -> None:
        """Write ``rows``, a ``part`` of one box, straight to the array."""
        number = self._number(part)
        box = self._box(number)
        if part != box and not self._collected[number]:
            # A lossy filter would round the rows to the range of the elements that the array had before the call.
            self._store_pieces(box, np.zeros(tuple(map(len, box)), self._output.dtype))
        self._collected[number] += rows.size
        self._store_pieces(part, rows)

    def _collect(self, part: Box, rows: np.ndarray) -> None:
        """Put ``rows``, a ``part`` of one box, into the slot of that box. Raises NoRoomError."""
        grid = self._grid
        number = self._number(part)
        box = self._box(number)
        shape = tuple(map(len, box))

        # The rows of one head are adjacent in the slot, because a part has all features of its box. So are consecutive
        # cells of a grid.
        start = tuple(axis.start - whole.start for axis, whole in zip(part, box, strict=True))
        offset_bytes = int(np.ravel_multi_index(start, shape)) * grid.itemsize
        head_bytes = math.prod(shape[-2:]) * grid.itemsize
        file = self._file_of(box)
        for head, head_rows in enumerate(rows if self._output.grid is None else [rows]):
            file.write(number, _contiguous(head_rows, self._output.dtype), offset_bytes + head * head_bytes)

        self._collected[number] += rows.size
        if self._collected[number] == math.prod(shape):
            self._write_box(number)

    def _write_box(self, number: int) -> None:
        box = self._box(number)
        elements = self._take_box(number)
        try:
            self._file_of(box).leave_room(self._needed_bytes)
        finally:  # the slot no longer has these elements
            self._store_pieces(box, elements)

    def _number(self, part: Box) -> int:
        """Return the number of the box that holds ``part``."""
        index = tuple(axis.start // length for axis, length in zip(part, self._grid.box, strict=True))
        return int(np.ravel_multi_index(index, self._box_counts))

    def _box(self, number: int) -> Box:
        index = map(int, np.unravel_index(number, self._box_counts))
        axes = zip(index, self._grid.box, self._grid.shape, strict=True)
        return tuple(Range(i * length, min((i + 1) * length, limit)) for i, length, limit in axes)

    def _file_of(self, box: Box) -> SlotFile:
        return self._files[math.prod(map(len, box)) * self._grid.itemsize]

    def _take_box(self, number: int) -> np.ndarray:
        """Return the elements of a box, and release its slot."""
        box = self._box(number)
        file = self._file_of(box)
        elements = np.empty(tuple(map(len, box)), self._output.dtype)
        file.read(number, elements)
        file.release(number)
        return elements

    def _store_pieces(self, place: Box, elements: np.ndarray) -> None:
        for piece, piece_elements in _parts(place, elements, self._grid.piece):
            self._store(piece, piece_elements)


def _parts(place: Box, elements: np.ndarray, shape: Shape) -> Iterator[tuple[Box, np.ndarray]]:
    """Cut ``place`` at the multiples of ``shape``, and with it its ``elements``, which have its last axes."""
    for part in product(*map(Range.split_at_multiples, place, shape)):
        yield part, elements[tuple(map(Range.within, part, place))[-elements.ndim :]]


def _contiguous(block: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Return ``block`` in C order and of type ``dtype``. It is copied only if it must be."""
    if block.dtype == dtype and block.flags.c_contiguous:
        return block
    converted = np.empty(block.shape, dtype)
    copy_elements(converted, block)
    return converted


def _write_errors(target: DiskTarget) -> AbstractContextManager[None]:
    return as_storage_error(f"out: {target.label} cannot be written", kinds=_WRITE_ERRORS)


class TargetSink:
    """A Sink over the caller's arrays on disk. It writes one block at a time, whichever thread brings it."""

    def __init__(self, writers: Mapping[str, _Writer]) -> None:
        self._writers = writers
        self._lock = threading.Lock()

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        vectors = block if block.ndim == 4 else block[..., None]
        with self._lock:
            for entry, rows in enumerate(vectors, batch.start):
                try:
                    self._writers[name].write(entry, heads, tokens, rows)
                except NoRoomError as error:
                    logger.warning(_NO_ROOM_WARNING, error)
                    self._stop_collecting()
                    self._writers[name].write(entry, heads, tokens, rows)

    def _stop_collecting(self) -> None:
        """Empty all temporary files, because they share a disk."""
        for writer in self._writers.values():
            if isinstance(writer, _ChunkWriter):
                writer.stop_collecting()


@contextmanager
def target_sink(targets: Sequence[DiskTarget], outputs: Sequence[Output], scratch: str | None) -> Iterator[TargetSink]:
    """Yield a sink that writes each of the ``outputs`` to its target. Temporary files go to the folder ``scratch``.

    Raises StorageError if a write fails. Any error that ends the writing gets a note of what is partly written.
    """
    writers: dict[str, _Writer] = {}
    needed_bytes = sum(output.size_bytes for output in outputs) + MARGIN_BYTES
    try:
        with ExitStack() as stack:
            for target, output in zip(targets, outputs, strict=True):
                if target.chunks is None:
                    writers[output.name] = _Writer(target, output)
                else:
                    writers[output.name] = _ChunkWriter(target, output, scratch, needed_bytes, stack)
                with _write_errors(target):
                    target.require_space()
                    target.begin(stack, output.physical_shape)
            yield TargetSink(writers)
            for target in targets:
                with _write_errors(target):
                    target.flush()
    except BaseException as error:
        if any(writer.has_written for writer in writers.values()):
            error.add_note(f"out is partly written: {', '.join(target.label for target in targets)}. Repeat the call.")
        raise
