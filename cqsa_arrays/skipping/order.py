"""The order of points that are sorted in space, and how results return to the caller's."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..storage import ArraySink, OutputFile, RawFile, Sink
from ..storage.inputs import Inputs
from ..storage.rows import Rows
from ..system.forks import preload
from ..system.gpu_scope import is_cupy, scope_of, to_host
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
            with scope_of(array):
                bits = array.view(f"u{array.itemsize}")  # CuPy cannot copy every element type
                for head in np.ndindex(array.shape[:2]):
                    rows = bits[head] if array.ndim == 4 else bits[head][:, None]
                    self._restore(self.of_output(name)[head], rows, rows.shape[1] * rows.itemsize)

    def restore_file(self, output: OutputFile, file: RawFile) -> None:
        """Put the outputs in ``file``, which is that of ``output`` or a copy of it, into the caller's order."""
        for order, rows in zip(map(self.of_output, self.outputs), output.data_sets, strict=True):
            for head in np.ndindex(order.shape[:2]):
                self._restore(order[head], _HeadInFile(file, rows, head), rows.row_bytes)

    def _restore(self, order: np.ndarray, rows: Any, token_bytes: int) -> None:
        """Move ``rows`` (tokens, columns) to their places in ``order``. Accessing one takes ``token_bytes``."""
        slices, xp = self.resources.slices(len(order), max(8, token_bytes)), preload("cupy") if is_cupy(rows) else np
        for columns in Range(0, rows.shape[1]).split(max(1, self.spare_bytes // (len(order) * rows.dtype.itemsize))):
            restored = allocate((len(order), len(columns)), rows.dtype)
            for some in slices:
                scatter(restored, order[some.slice], to_host(rows[some.slice, columns.slice]))
            for some in slices:
                rows[some.slice, columns.slice] = xp.asarray(restored[some.slice])
            del restored  # before the next is allocated


class _HeadInFile:
    """The rows of one head, which are sliced like an array. The file may hold them between those of other heads."""

    def __init__(self, file: RawFile, stored: Rows, head: tuple[int, ...]) -> None:
        [self._run] = stored.runs(Range(head[0], head[0] + 1), Range(head[1], head[1] + 1), Range(0, stored.shape[2]))
        self._file, self._stored, self.shape, self.dtype = file, stored, stored.shape[2:], stored.dtype

    def _read(self, rows: slice) -> tuple[np.ndarray, int]:
        block = np.empty((rows.stop - rows.start, *self._stored.row_shape), self.dtype)
        self._file.read_into(block, position := self._run.position + rows.start * self._stored.row_bytes)
        return block, position

    def __getitem__(self, at: tuple[slice, slice]) -> np.ndarray:
        return self._read(at[0])[0][:, self._run.pick.start, at[1]]

    def __setitem__(self, at: tuple[slice, slice], values: np.ndarray) -> None:
        block, position = self._read(at[0])
        block[:, self._run.pick.start, at[1]] = values
        self._file.write_from(block, position)
