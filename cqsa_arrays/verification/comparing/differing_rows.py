"""Remember which rows of two outputs differ, in little memory, so that the files need not be read again."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from .output_blocks import Box

# The memory for a bit for each row that may differ. Further blocks are read again if their rows matter.
_MAX_MARK_BYTES = 8 << 20


class WorstTokens:
    """The ``count`` different tokens with the largest errors above ``limit``, in an output of the logical ``shape``.

    Of equal errors, the first rows count.
    """

    def __init__(self, count: int, limit: float, shape: tuple[int, ...]) -> None:
        self._threshold = math.nextafter(limit, math.inf)  # a smaller error cannot be among them any more
        self._count = count
        self._shape = shape[:3]
        self._rows = [np.zeros(0, np.int64)]  # numbered in C order
        self._errors = [np.zeros(0)]
        self._length = 0

    def candidates(self, box: Box, errors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the rows of a ``box`` that may count, and their ``errors``. Any thread may call it."""
        places = np.flatnonzero(errors >= self._threshold)
        index = np.add(np.unravel_index(places, box.shape), np.array(box.corner)[:, None])
        rows = np.ravel_multi_index(tuple(index), self._shape)
        if len(rows) <= self._count:
            return rows, errors.ravel()[places]
        return self._worst(rows, errors.ravel()[places])

    def add(self, rows: np.ndarray, errors: np.ndarray) -> None:
        """Take some ``candidates``."""
        if not rows.size:
            return
        self._rows.append(rows)
        self._errors.append(errors)
        self._length += len(rows)
        if self._length > 2 * self._count:
            self._reduce()

    def above(self, limit: float) -> np.ndarray:
        """Return those of the tokens whose errors exceed ``limit``."""
        self._reduce()
        return self._rows[0][self._errors[0] > limit] % self._shape[2]

    def _reduce(self) -> None:
        rows, errors = self._worst(np.concatenate(self._rows), np.concatenate(self._errors))
        self._rows = [rows]
        self._errors = [errors]
        self._length = len(rows)
        if self._length == self._count > 0:
            self._threshold = float(errors.min())

    def _worst(self, rows: np.ndarray, errors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the worst row of each of the worst tokens. A token occurs once for each head at most."""
        enough = self._count * self._shape[0] * self._shape[1]
        if len(rows) > enough > 0:  # sorting all would take long
            is_large = errors >= np.partition(errors, -enough)[-enough]
            rows = rows[is_large]
            errors = errors[is_large]
        order = np.lexsort((rows, -errors))
        _, firsts = np.unique(rows[order] % self._shape[2], return_index=True)
        kept = order[np.sort(firsts)[: self._count]]
        return rows[kept], errors[kept]


class BlockMarks(NamedTuple):
    """How many ``rows`` of a ``box`` exceed a limit, and a bit for each of its rows, unless there was no room."""

    box: Box
    rows: int
    bits: np.ndarray | None


class RowsBeyond:
    """The rows whose errors exceed a ``limit``, and their ``count``."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.count = 0
        self._blocks: list[BlockMarks] = []
        self._bytes = 0

    def marks(self, box: Box, errors: np.ndarray) -> BlockMarks:
        """Return the marks of a ``box`` with these ``errors``. Any thread may call it."""
        is_beyond = errors > self.limit
        return BlockMarks(box, int(np.count_nonzero(is_beyond)), np.packbits(is_beyond))

    def add(self, marks: BlockMarks) -> None:
        """Take the ``marks`` of a block."""
        if not marks.rows:
            return
        assert marks.bits is not None
        self.count += marks.rows
        self._bytes += marks.bits.nbytes
        self._blocks.append(marks if self._bytes <= _MAX_MARK_BYTES else marks._replace(bits=None))

    def count_without(self, tokens: np.ndarray, errors_of: Callable[[Box], np.ndarray]) -> int:
        """Count the rows that have none of the ascending ``tokens``. ``errors_of`` compares a block again."""
        count = self.count
        for box, _, bits in self._blocks:
            inside = tokens[slice(*tokens.searchsorted((box.tokens.start, box.tokens.stop)))] - box.tokens.start
            if not inside.size:
                continue
            if bits is None:
                is_beyond = errors_of(box) > self.limit
            else:
                is_beyond = np.unpackbits(bits, count=math.prod(box.shape)).view(bool).reshape(box.shape)
            count -= int(np.count_nonzero(is_beyond[:, :, inside]))
        return count
