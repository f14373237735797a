"""The order of points that are sorted in space, and how results return to the caller's."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..storage import ArraySink, OutputFile, RawFile, Sink
from ..storage.inputs import Inputs
from ..storage.rows import Rows
from ..system.gpu_scope import is_cupy, scope_of
from ..system.maps import allocate
from .reading import Resources


def scatter(target: np.ndarray, rows: np.ndarray, block: np.ndarray) -> None:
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
                scatter(restored, order[some.slice], read(some, columns))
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
