"""The results of a search for near keys, and the file in which a job stores them."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import IO, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import StorageError
from ..inputs.file_arrays import PIECE_BYTES, Array, each_piece, flat
from ..inputs.reading import each_block
from ..sort.sorter import Arrangement
from .key_runs import RunCollector, Runs

_RUN = np.dtype(np.int64)


class Findings(NamedTuple):
    """The ``arrangements`` of the tokens (none in stored order), and the ``runs`` of each query head."""

    arrangements: tuple[Arrangement, ...]
    runs: tuple[Runs, ...]

    def _pieces(self) -> Iterator[np.ndarray]:
        """The contents of the file. The shapes of its arrays follow from the problem, and from the counts of runs."""
        for arrangement in self.arrangements:
            for array in map(flat, arrangement.stored):
                yield from (array[piece] for piece in each_piece(array))
        yield np.array([len(runs[0]) for runs in self.runs], _RUN)
        for runs in self.runs:
            for numbers in runs:
                yield from (numbers[piece].astype(_RUN, copy=False) for piece in each_piece(numbers))

    @property
    def checksum(self) -> int:
        """The CRC-32 of the file."""
        checksum = 0
        for piece in self._pieces():
            checksum = zlib.crc32(piece.data, checksum)
        return checksum

    def write(self, file: IO[bytes]) -> None:
        for piece in self._pieces():
            file.write(piece.data)

    @classmethod
    def read(
        cls, path: str, checksum: int, arrangements: tuple[Arrangement, ...], collector: RunCollector, heads: int
    ) -> Findings | None:
        """Fill the empty ``arrangements``, and collect the runs of all query ``heads``; None if the file is damaged."""
        try:
            with open(path, "rb") as file:
                if file_checksum(file) != checksum:
                    return None
                file.seek(0)
                for arrangement in arrangements:
                    for array in arrangement.stored:
                        _fill(flat(array), file)
                counts = _read(file, heads, _RUN).tolist()
                runs = [collector.collect(_stored_runs(file, count)) for count in counts]
        except StorageError:  # of the scratch files
            raise
        except (OSError, ValueError, OverflowError, MemoryError):  # the file of another problem causes the last three
            return None
        findings = cls(arrangements, tuple(of_head for of_head in runs if of_head is not None))
        return findings if findings.checksum == checksum else None


def _read(file: IO[bytes], count: int, dtype: np.dtype) -> np.ndarray:
    """Return the next ``count`` numbers. Raises ValueError if the file ends before."""
    return np.frombuffer(file.read(count * dtype.itemsize), dtype, count)


def _fill(array: Array, file: IO[bytes]) -> None:
    for piece in each_piece(array):
        array[piece] = _read(file, piece.stop - piece.start, array.dtype)


def _stored_runs(file: IO[bytes], count: int) -> Iterator[np.ndarray]:
    """Yield the batches of the next array (3, ``count``). The file is then at its end."""
    start = file.tell()
    for some in each_block(Range(0, count), PIECE_BYTES // _RUN.itemsize):
        batch = []
        for row in range(3):
            file.seek(start + (row * count + some.start) * _RUN.itemsize)
            batch.append(_read(file, len(some), _RUN))
        yield np.stack(batch)


def file_checksum(file: IO[bytes]) -> int:
    """Return the CRC-32 of the rest of ``file``."""
    checksum = 0
    while piece := file.read(PIECE_BYTES):
        checksum = zlib.crc32(piece, checksum)
    return checksum
