"""The memory of the emulated device: every lane reads and writes at an address of its own.

Global memory is that of this process, so that arrays of NumPy are device arrays. Generic addresses of the other spaces
have a bit that no pointer has.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import numpy as np

_FIRST = 16
_EVERYTHING = np.frombuffer((ctypes.c_ubyte * ((1 << 47) - 4096)).from_address(_FIRST), np.uint8)
TAGS = {"shared": 1 << 60, "local": 1 << 61, "param": 1 << 62}


class Memory:
    """All spaces, for ``lanes`` lanes in ``blocks`` thread blocks; ``argument`` is that of the kernel."""

    def __init__(
        self,
        lanes: int,
        blocks: int,
        shared_bytes: int,
        local_bytes: int,
        argument: bytes,
        constants: bytes,
        arrays: Sequence[tuple[int, int]],
        backing_offset: int,
    ) -> None:
        random = np.random.default_rng(0)
        shared_bytes = -(-shared_bytes // 16) * 16
        lane = np.arange(lanes, dtype="i8")
        self._spaces = {
            "shared": (random.integers(0, 256, blocks * shared_bytes, "u1"), lane // (lanes // blocks) * shared_bytes),
            "local": (random.integers(0, 256, lanes * local_bytes, "u1"), lane * local_bytes),
            "param": (np.frombuffer(argument + b"\0" * (-len(argument) % 16), "u1"), 0),
            "const": (np.frombuffer(constants + b"\0" * (-len(constants) % 16), "u1"), 0),
            "global": (_EVERYTHING[backing_offset:], -_FIRST),
        }
        self._views: dict[tuple[str, str], np.ndarray] = {}
        self._shared_bytes = shared_bytes
        self._begins, self._ends = np.array(sorted(arrays)).reshape(-1, 2).T

    def _view(self, space: str, dtype: str) -> np.ndarray:
        if (space, dtype) not in self._views:
            memory = self._spaces[space][0]
            size = np.dtype(dtype).itemsize
            self._views[space, dtype] = memory[: len(memory) // size * size].view(dtype)
        return self._views[space, dtype]

    def _place(self, space: str, address, mask):
        """Space and index of generic addresses: those of all lanes that take part are of one space."""
        if space == "generic":
            one = int(np.broadcast_to(address, mask.shape)[mask][0])
            space = next((name for name, tag in TAGS.items() if one & tag), "global")
            if space != "global":
                address = np.asarray(address) & np.uint64(TAGS[space] - 1)
        index = np.asarray(address).astype("i8") + self._spaces[space][1]
        index = np.broadcast_to(index, mask.shape)[mask]
        if space == "shared":
            offsets = np.broadcast_to(np.asarray(address).astype("i8"), mask.shape)[mask]
            assert (offsets < self._shared_bytes).all(), "behind the end of shared memory"
        elif space == "global":
            self.check(index + _FIRST)
        return space, index

    def check(self, addresses: np.ndarray) -> None:
        """Every address is inside an array."""
        addresses = addresses.astype("i8")
        array = np.searchsorted(self._begins, addresses, "right") - 1
        inside = (array >= 0) & (addresses < self._ends[array])
        assert inside.all(), (
            f"no array is at {addresses[~inside][0]:#x}; the nearest begins at {self._begins[array[~inside][0]]:#x}"
        )

    def load(self, space: str, address, offset: int, dtype: str, count: int, mask: np.ndarray) -> list[np.ndarray]:
        """``count`` numbers of each lane of ``mask``."""
        size = np.dtype(dtype).itemsize
        space, index = self._place(space, address, mask)
        index = index + offset
        assert not (index % (size * count) if space != "global" else (index + _FIRST) % (size * count)).any(), (
            "misaligned"
        )
        view, found = self._view(space, dtype), []
        for number in range(count):
            values = np.zeros(mask.shape, dtype)
            values[mask] = view[index // size + number]
            found.append(values)
        return found

    def store(self, space: str, address, offset: int, dtype: str, values: list, mask: np.ndarray) -> None:
        """``values`` of each lane of ``mask``; where several write to one place, the last one wins."""
        size = np.dtype(dtype).itemsize
        space, index = self._place(space, address, mask)
        index = index + offset
        assert not (
            index % (size * len(values)) if space != "global" else (index + _FIRST) % (size * len(values))
        ).any(), "misaligned"
        view = self._view(space, dtype)
        for number, value in enumerate(values):
            view[index // size + number] = np.broadcast_to(value, mask.shape)[mask].astype(dtype)

    def copy_words(self, to, source, size: int, read, mask: np.ndarray) -> None:
        """As cp.async does: ``size`` bytes from global to shared memory, of which only ``read`` are read."""
        _, to_index = self._place("shared", to, mask)
        read, index = read[mask], source[mask].astype("i8") - _FIRST
        inside = np.arange(size)
        assert not (to_index % size).any(), "misaligned"
        wanted = inside < np.asarray(read)[:, None]
        found = np.zeros((len(to_index), size), "u1")
        rows, columns = np.nonzero(wanted)
        if len(rows):
            assert not ((index[rows] + _FIRST) % size).any(), "misaligned"
            found[rows, columns] = self._spaces["global"][0][index[rows] + columns]
        self._spaces["shared"][0][to_index[:, None] + inside] = found
