"""Sorts points in space, and puts results back into the caller's order."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..storage import ArraySink, OutputFile, RawFile, Sink, TokenSource
from ..storage.inputs import Inputs
from ..storage.rows import Rows
from ..system.gpu_scope import is_cupy, scope_of
from ..system.maps import allocate
from .reading import Resources, Side, read_block

# Points in a leaf of the tree. Its larger nodes are whole panels of the CPU kernel, and whole tiles of a GPU.
CELL = 12
# The points of a node whose extent decides along which axis it is split.
SAMPLE_POINTS = 24
MAX_TOKENS = 2**31 - 1


def spatial_order(
    side: Side, head: tuple[int, int], factors: np.ndarray, resources: Resources, out: np.ndarray
) -> None:
    """List the tokens in the order of a k-d tree whose nodes are the aligned ranges of ``CELL * 2**n`` places.

    Special tokens come last. The order is the same on every machine: each sort is of distinct integers, a rounded
    coordinate followed by the token.
    """
    tokens, dim = side.points.shape[2:]
    points, entries = allocate((tokens, dim), side.dtype), allocate(tokens, np.int64)
    token_bits, slice_entries = (1 << tokens.bit_length()) - 1, resources.slice_bytes // 8

    def load(some: Range) -> None:
        points[some.slice], _, special = side.read(head, some)
        points[some.slice][special] = np.sqrt(np.finfo(side.dtype).max)
        entries[some.slice] = np.arange(some.start, some.stop)

    def sort(nodes: np.ndarray) -> None:
        sample = points.take(nodes[:, :: -(-nodes.shape[1] // SAMPLE_POINTS)].T & token_bits, axis=0)
        low = sample.min(axis=0)
        axes = ((sample.max(axis=0) - low) * factors).argmax(axis=1)[:, None]
        origins = np.take_along_axis(low, axes, 1)
        for some in Range(0, nodes.shape[1]).split(slice_entries):
            own = nodes[:, some.slice] & token_bits
            bits = np.subtract(points.take(own * dim + axes), origins, dtype=np.float64).view(np.int64)
            bits ^= (bits >> 63) & np.iinfo(np.int64).max  # negative floats then compare like integers
            nodes[:, some.slice] = bits & ~token_bits | own
        nodes.sort(axis=1)

    def split(sizes: list[int], some: Range) -> None:
        for size in sizes:
            whole = some.start + len(some) // size * size
            if whole > some.start:
                sort(entries[some.start : whole].reshape(-1, size))
            if some.stop - whole > CELL:
                sort(entries[None, whole : some.stop])

    resources.map(load, resources.slices(tokens, side.token_bytes))
    sizes, level = [], ((tokens - 1) // CELL).bit_length()
    while level:  # one sort serves several levels, if enough remain to split each other axis as often
        sizes.append(CELL << level)
        level -= max(1, level // (dim + 1))
    while sizes:  # a thread finishes a node that fits a slice
        count = len(sizes) if sizes[0] * max(8, points[0].nbytes) <= resources.slice_bytes else 1
        resources.map(partial(split, sizes[:count]), Range(0, tokens).split(sizes[0]))
        del sizes[:count]
    np.bitwise_and(entries, token_bits, out=out, casting="unsafe")


def sorted_copy(source: TokenSource, order: np.ndarray, resources: Resources) -> np.ndarray:
    """Return the elements of ``source`` with the tokens of each head in its ``order``, (batch, heads, tokens)."""
    copy, places = allocate(source.shape, source.dtype), allocate(source.shape[2], np.int32)
    slices = resources.slices(len(places), max(8, copy[0, 0, 0].nbytes))

    def invert(head: tuple[int, int], some: Range) -> None:
        places[order[head][some.slice]] = np.arange(some.start, some.stop)

    def place(head: tuple[int, int], some: Range) -> None:
        _scatter(copy[head], places[some.slice], read_block(source, head, some, source.dtype))

    for head in np.ndindex(source.shape[:2]):
        resources.map(partial(invert, head), slices)
        resources.map(partial(place, head), slices)
    return copy


def _scatter(target: np.ndarray, rows: np.ndarray, block: np.ndarray) -> None:
    """``target[rows] = block``, with each row as one element, which is several times as fast for short ones."""
    row = np.dtype((np.void, target[0].nbytes))
    target.view(row)[:, 0][rows] = np.ascontiguousarray(block).view(row)[:, 0]


@dataclass(frozen=True, eq=False)
class Order:
    """Sorted ``inputs``, and the caller's token at each place of ``queries`` and ``keys``, (batch, heads, tokens).

    ``outputs`` says of each output whether it lies along the keys. Restoring its order takes ``spare_bytes``, or one
    number for each token.
    """

    inputs: Inputs
    queries: np.ndarray
    keys: np.ndarray
    outputs: Mapping[str, bool]
    resources: Resources
    spare_bytes: int = 0

    def of_output(self, name: str) -> np.ndarray:
        """Return the order in which an output is computed."""
        return self.keys if self.outputs[name] else self.queries

    def restore(self, sink: Sink) -> None:
        """Put the finished outputs into the caller's order."""
        if isinstance(sink, OutputFile):
            self.restore_file(sink, sink.file)
            return
        assert isinstance(sink, ArraySink)
        for name, array in sink.arrays.items():
            for head in np.ndindex(array.shape[:2]):
                rows = array[head] if array.ndim == 4 else array[head][:, None]
                with scope_of(rows):
                    self._restore(self.of_output(name)[head], rows.shape[1], rows.dtype, *_array_access(rows))

    def restore_file(self, output: OutputFile, file: RawFile) -> None:
        """Put the outputs in ``file``, which is that of ``output`` or a copy of it, into the caller's order."""
        for order, rows in zip(map(self.of_output, self.outputs), output.data_sets, strict=True):
            for head in np.ndindex(order.shape[:2]):
                token_bytes = rows.row_bytes  # with all heads, if they are stored together
                self._restore(order[head], rows.shape[3], rows.dtype, *_file_access(file, rows, head), token_bytes)

    def _restore(
        self, order: np.ndarray, width: int, dtype: np.dtype, read: Read, write: Write, token_bytes: int = 0
    ) -> None:
        slices = self.resources.slices(len(order), max(8, token_bytes, width * dtype.itemsize))
        for columns in Range(0, width).split(max(1, self.spare_bytes // (len(order) * dtype.itemsize))):
            restored = allocate((len(order), len(columns)), dtype)
            for some in slices:
                _scatter(restored, order[some.slice], read(some, columns))
            for some in slices:
                write(some, columns, restored[some.slice])
            del restored  # before the next is allocated


Read = Callable[[Range, Range], np.ndarray]
Write = Callable[[Range, Range, np.ndarray], None]


def _array_access(array: Any) -> tuple[Read, Write]:
    on_gpu = is_cupy(array)

    def read(rows: Range, columns: Range) -> np.ndarray:
        block = array[rows.slice, columns.slice]
        return block.view(f"u{array.itemsize}").get().view(array.dtype) if on_gpu else block

    def write(rows: Range, columns: Range, block: np.ndarray) -> None:
        if on_gpu:
            import cupy

            bits = f"u{array.itemsize}"  # CuPy cannot copy every element type
            array.view(bits)[rows.slice, columns.slice] = cupy.asarray(block.view(bits))
        else:
            array[rows.slice, columns.slice] = block

    return read, write


def _file_access(file: RawFile, stored: Rows, head: tuple[int, int]) -> tuple[Read, Write]:
    def whole_rows(rows: Range) -> tuple[np.ndarray, np.ndarray, int]:
        [run] = stored.runs(Range(head[0], head[0] + 1), Range(head[1], head[1] + 1), rows)
        file.read_into(block := np.empty((len(rows), *stored.row_shape), stored.dtype), run.position)
        return block, block[:, run.pick.start], run.position

    def write(rows: Range, columns: Range, values: np.ndarray) -> None:
        block, own, position = whole_rows(rows)
        own[:, columns.slice] = values
        file.write_from(block, position)

    return lambda rows, columns: whole_rows(rows)[1][:, columns.slice], write
