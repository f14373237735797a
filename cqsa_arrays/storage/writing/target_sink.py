"""Write results to the caller's arrays on disk, so that each chunk is encoded and stored once.

Rows are finished in any order, and a chunk may hold many heads. So the blocks of a chunked array are collected in a
temporary file, in boxes of whole chunks. A box is written when it is full, and its slot of the file is then reused.
Short sequences are written many heads and batch entries at a time, with or without chunks.

On a disk with little room, the file shrinks before a box is written, so the file and the array together need no more
than the uncompressed result. If even that is too much for a local disk, rows go straight to the array, which then
rewrites its chunks. A lossy filter would round them each time, so such an array is refused then.

Shapes and boxes have the axes (batch axes..., heads, tokens, features), whatever the layout. Those of an output with a
grid have its axes.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import product
from operator import mul
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.errors import StorageError, as_storage_error
from ...system.wording import Choice
from ..base.dtypes import copy_elements
from ..base.rows import JOINED_BYTES
from ..base.scanning import flat_pieces
from ..base.tiles import Box, Shape, key_of, shape_of, split, whole, within
from ..grids.boxes import boxes_of
from ..sources.stored_array import GridAxes, Output
from .slot_file import BOX_INDEX_BYTES, NoRoomError, SlotFile, open_slot_files
from .targets import DiskTarget

logger = logging.getLogger("cqsa_arrays")

# The size of a box, unless a chunk is larger.
BOX_BYTES = 256 << 10
# The axes along which a box of that size grows, in this order: the features, then the tokens.
_SEQUENCE_AXES = (-1, -2)
# The size of a write of short sequences that we need not copy. A library's own copies fit in its LIBRARY_BYTES.
UNCONVERTED_BYTES = 256 << 10
# One more write to a slot takes about as long as reading and writing this much more of it.
RUN_BYTES = 16 << 10
# Disk space for the metadata of the arrays, and for blocks of the file system that are partly filled.
MARGIN_BYTES = 1 << 20
# Counts the elements that a box has so far.
_ELEMENT_COUNT = np.dtype(np.int64)
# What the libraries raise if a disk is full, a file is closed, or a filter fails.
_WRITE_ERRORS = (OSError, RuntimeError, ValueError, KeyError)
_NO_ROOM_WARNING = (
    "%s has no room for the unfinished chunks of out, so each is written several times. That is slower. To avoid it,"
    " choose a scratch directory with more room."
)


class _Grid(NamedTuple):
    """The ``shape`` of a chunked array, and that of a ``chunk``, of the ``piece`` of one write, and of a ``box``."""

    shape: Shape
    chunk: Shape
    piece: Shape
    box: Shape
    itemsize: int

    @property
    def chunk_bytes(self) -> int:
        return math.prod(self.chunk) * self.itemsize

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
    axes = _SEQUENCE_AXES[: len(shape)]
    box = _grown(chunk, shape, BOX_BYTES // (math.prod(chunk) * itemsize), axes)
    return _Grid(shape, chunk, _grown(chunk, box, target.max_chunks, axes), box, itemsize)


def _joined(grid: _Grid, max_chunks: int) -> _Grid:
    """Return ``grid`` with more heads and batch entries in a box and a piece, if their chunks fit JOINED_BYTES.

    Such a box, a piece of it and the library's copy fit in the memory that plans count for the writing thread.
    """
    axes = range(len(grid.shape))[::-1]
    box = _grown(grid.chunk, grid.shape, JOINED_BYTES // grid.chunk_bytes, axes)
    if box[:-2] == grid.box[:-2]:
        return grid
    return grid._replace(box=box, piece=_grown(grid.chunk, box, max_chunks, axes))


def _grown(unit: Shape, shape: Shape, max_units: int, axes: Iterable[int]) -> Shape:
    """Return the shape of up to ``max_units`` units within ``shape``, but at least one. It fills ``axes`` in turn.

    >>> _grown((1, 1, 4), (100, 10, 8), 50, axes=(2, 1, 0))
    (2, 10, 8)
    """
    lengths = list(unit)
    for axis in axes:
        count = max(1, min(max_units, ceil_div(shape[axis], unit[axis])))
        lengths[axis] *= count
        max_units //= count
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
        write_bytes = math.prod(_counts(grid.piece, grid.chunk)) * grid.chunk_bytes  # chunks at an edge are padded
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
        self._integer_filter = None if output.dtype.kind in "biu" else target.integer_filter()
        self.has_written = False

    def write(self, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        """Write ``block``, (batch, heads, tokens, features)."""
        if self._output.grid is not None:
            self._write_cells(self._output.grid, tokens, block[0, 0])
            return
        features = Range(0, block.shape[3])
        for entries, box in boxes_of(batch, _batch_axes(self._target, self._output), len(batch)):
            place = (*box, heads, tokens, features)
            self._put(place, block[entries.within(batch)].reshape(shape_of(place)))

    def _write_cells(self, grid: GridAxes, cells: Range, rows: np.ndarray) -> None:
        vector = whole(grid.vector)
        for part, box in boxes_of(cells, grid.cells, self._output.rows(0).slice_tokens):
            place = (*box, *vector)
            block = _contiguous(rows[part.within(cells)], self._output.dtype)
            self._put(place, block.reshape(shape_of(place)))

    def _put(self, place: Box, rows: np.ndarray) -> None:
        """Write ``rows``, the elements of ``place``, in pieces that are small enough to convert."""
        if self._output.grid is not None:
            self._store(place, rows)
            return
        for piece in product(*map(Range.split, place, self._piece_shape(rows))):
            self._store(piece, rows[within(piece, place)])

    def _piece_shape(self, rows: np.ndarray) -> Shape:
        """Return the shape of one write of ``rows``. It grows in the order of storage, so that it has few runs."""
        output = self._output
        *batch, heads, tokens, features = range(rows.ndim)
        stored_axes = (*batch, tokens, heads, features) if output.rows(0).token_major else range(rows.ndim)
        is_as_stored = rows.dtype == output.dtype and rows.transpose(stored_axes).flags.c_contiguous
        max_bytes = max(output.staging_bytes, UNCONVERTED_BYTES if is_as_stored else JOINED_BYTES)
        return _grown((1,) * rows.ndim, rows.shape, max_bytes // output.dtype.itemsize, reversed(stored_axes))

    def _store(self, place: Box, block: np.ndarray) -> None:
        """Write ``block``, the elements of ``place``, in the layout and the type of the target."""
        ranges = place
        if self._output.grid is None:
            *outer, batch, heads, tokens, features = place
            layout = self._output.layout
            ranges = (*outer, *layout.order((batch, heads, tokens, features)))
            if not outer:  # several batch axes come only with layouts that keep the order of the axes
                block = layout.physical(block)
        block = _contiguous(block, self._output.dtype).reshape(shape_of(ranges))
        if self._integer_filter is not None:
            self._require_finite(block)
        self.has_written = True
        with _write_errors(self._target):
            self._target.write(key_of(ranges), block)

    def _require_finite(self, block: np.ndarray) -> None:
        if not all(np.isfinite(piece).all() for piece in flat_pieces(block)):
            raise StorageError(
                "out: the result has NaN or an infinity, as for a query without any key, which the filter"
                f" {self._integer_filter} of {self._target.label} cannot store. Pass an array without that filter."
            )


class _ChunkWriter(_Writer):
    """Collects the rows for a chunked ``target`` in temporary files in ``scratch``, and writes each full box.

    The files keep their free slots only while their disk has ``needed_bytes`` to spare. ``stack`` closes them.
    """

    def __init__(
        self, target: DiskTarget, output: Output, scratch: str | None, needed_bytes: int, stack: ExitStack
    ) -> None:
        super().__init__(target, output)
        grid = _grid_of(target, output)
        self._grid = _joined(grid, target.max_chunks) if output.grid is None else grid
        self._needed_bytes = needed_bytes
        self._box_counts = _counts(self._grid.shape, self._grid.box)
        self._collected = np.zeros(math.prod(self._box_counts), _ELEMENT_COUNT)
        self._files = open_slot_files(scratch, len(self._collected), self._grid.box_sizes_bytes, stack)
        self._is_collecting = True

    def require_lossless(self, full_folder: str) -> None:
        """Raise StorageError if the elements of a chunk may change when it is written again."""
        name = self._target.lossy_filter()
        if name is not None:
            raise StorageError(
                f"{full_folder} has no room for the unfinished chunks of {self._target.label}, and its filter {name}"
                " may round them several times. Name a directory with more room: ", Choice("scratch", ..., rare=True),
                ".",
            )  # fmt: skip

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
                self._store_pieces(part, part_rows)

    def _collect(self, part: Box, rows: np.ndarray) -> None:
        """Put ``rows``, a ``part`` of one box, into the slot of that box. Raises NoRoomError."""
        number = self._number(part)
        box = self._box(number)
        shape = shape_of(box)
        # A run of adjacent elements spans the last axis on which the part is shorter than its box, and all later axes.
        run_axis = max((axis for axis, length in enumerate(shape) if rows.shape[axis] < length), default=0)
        run_count = math.prod(rows.shape[:run_axis])
        if run_count > 1 and run_count * RUN_BYTES > self._grid.box_bytes:
            self._rewrite_slot(number, box, part, rows)
        else:
            self._write_runs(number, box, part, rows, run_axis)

        self._collected[number] += rows.size
        if self._collected[number] == math.prod(shape):
            self._write_box(number)

    def _write_runs(self, number: int, box: Box, part: Box, rows: np.ndarray, run_axis: int) -> None:
        """Write ``rows`` to their slot, in a run for each index of the axes before ``run_axis``."""
        shape = shape_of(box)
        strides = [math.prod(shape[axis + 1 :]) * self._grid.itemsize for axis in range(len(shape))]
        corner = (axis.start for axis in within(part, box))
        start_bytes = sum(map(mul, corner, strides))
        file = self._file_of(box)
        for index in product(*map(range, rows.shape[:run_axis])):
            offset_bytes = start_bytes + sum(map(mul, index, strides))
            file.write(number, _contiguous(rows[index], self._output.dtype), offset_bytes)

    def _rewrite_slot(self, number: int, box: Box, part: Box, rows: np.ndarray) -> None:
        """Read the whole slot, put ``rows`` into it, and write it back."""
        file = self._file_of(box)
        elements = np.zeros(shape_of(box), self._output.dtype)
        if self._collected[number]:
            file.read(number, elements)
        copy_elements(elements[within(part, box)], rows)
        file.write(number, elements, 0)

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
        elements = np.empty(shape_of(box), self._output.dtype)
        file.read(number, elements)
        file.release(number)
        return elements

    def _store_pieces(self, place: Box, elements: np.ndarray) -> None:
        for piece, piece_elements in _parts(place, elements, self._grid.piece):
            self._store(piece, piece_elements)


def _parts(place: Box, elements: np.ndarray, shape: Shape) -> Iterator[tuple[Box, np.ndarray]]:
    """Cut ``place`` at the multiples of ``shape``, and with it its ``elements``."""
    for part in split(place, shape):
        yield part, elements[within(part, place)]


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
            try:
                self._writers[name].write(batch, heads, tokens, vectors)
            except NoRoomError as error:
                self._stop_collecting(str(error))
                self._writers[name].write(batch, heads, tokens, vectors)

    def _stop_collecting(self, full_folder: str) -> None:
        """Empty all temporary files, because they share a disk."""
        writers = [writer for writer in self._writers.values() if isinstance(writer, _ChunkWriter)]
        for writer in writers:
            writer.require_lossless(full_folder)
        logger.warning(_NO_ROOM_WARNING, full_folder)
        for writer in writers:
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
