"""The results of a search for near keys, and the file in which a job stores them."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import IO, NamedTuple

import numpy as np

from .arrangement import Arrangement
from .reading import Side

CHECKED_BYTES = 64 << 10


class Findings(NamedTuple):
    """The ``arrangements`` of the tokens (none in stored order), and the ``runs`` (3, n) of each query head.

    A run is the first row of a leaf of queries, the first key that the leaf sees, and the key after the last.
    """

    arrangements: tuple[Arrangement, ...]
    runs: tuple[np.ndarray, ...]

    def _arrays(self) -> Iterator[np.ndarray]:
        """The arrays of the file, in its order. Their shapes follow from the problem, and from the counts of runs."""
        for arrangement in self.arrangements:
            yield from arrangement
        yield np.array([runs.shape[1] for runs in self.runs], np.int64)
        yield from self.runs

    @property
    def size_bytes(self) -> int:
        return sum(array.nbytes for array in self._arrays())

    @property
    def checksum(self) -> int:
        """The CRC-32 of the file."""
        checksum = 0
        for array in self._arrays():
            checksum = zlib.crc32(array.data, checksum)
        return checksum

    def write(self, file: IO[bytes]) -> None:
        for array in self._arrays():
            file.write(array.data)

    @classmethod
    def read(cls, path: str, checksum: int, sides: Sequence[Side], slots: int, heads: int) -> Findings | None:
        """Read the arrangements of ``sides`` and the runs of all query ``heads``; None if the file is not intact."""
        try:
            with open(path, "rb") as file:
                if file_checksum(file) != checksum:
                    return None
                file.seek(0)
                arrangements = tuple(Arrangement.empty(side, slots) for side in sides)
                for arrangement in arrangements:
                    for array in arrangement:
                        file.readinto(array.data)
                counts = np.frombuffer(file.read(8 * heads), np.int64)
                runs = tuple(np.frombuffer(file.read(24 * count), np.int64).reshape(3, -1) for count in counts.tolist())
        except (OSError, ValueError, OverflowError, MemoryError):  # the file of another problem causes the last three
            return None
        findings = cls(arrangements, runs)
        return findings if findings.checksum == checksum else None


def file_checksum(file: IO[bytes]) -> int:
    """Return the CRC-32 of the rest of ``file``."""
    checksum = 0
    while piece := file.read(CHECKED_BYTES):
        checksum = zlib.crc32(piece, checksum)
    return checksum
