"""Tables that JSON only names. A job's folder or an output holds their numbers, as little-endian bytes."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from functools import partial
from io import BufferedReader
from typing import Any

import numpy as np

# The first 128 bits of the SHA-256 of the name of a table's type, followed by its bytes.
NAME = r"[0-9a-f]{32}"
_NAME_DIGITS = 32
_DTYPES = ("float64", "int8", "int16", "int32")
# A table of up to this size is text. Releases before 0.11 allowed a score 65,536 numbers, and wrote no array for them.
MAX_TEXT_BYTES = 512 << 10


def is_stored_in_binary(size_bytes: int) -> bool:
    """Whether a table of this size gets a file or an array of its own, and is a ``BinaryTable`` in JSON."""
    return size_bytes > MAX_TEXT_BYTES


class BinaryTable(dict[str, Any]):
    """The JSON object that names a table. It can also ``read`` the numbers, from memory or from a file.

    It equals any object with the same fields, so a call is compared with a stored one without reading a table.

    >>> table = BinaryTable.of(np.array([1.0, 300.0]), "int16")
    >>> table["length"], table.read().tolist(), table.matches(np.array([1, 301], "int16"))
    (2, [1, 300], False)
    """

    def __init__(self, fields: dict[str, Any], read: Callable[[BinaryTable], np.ndarray]) -> None:
        super().__init__(fields)
        self._read = read

    @classmethod
    def of(cls, numbers: np.ndarray, dtype: str) -> BinaryTable:
        """Return the table of a contiguous vector. It is converted to ``dtype`` at each use, so no copy is kept."""
        name = _name_of(np.asarray(numbers, _little_endian(dtype)))
        return cls({"binary": name, "dtype": dtype, "length": len(numbers)}, partial(_converted, numbers))

    @property
    def name(self) -> str:
        return self["binary"]

    @property
    def dtype(self) -> np.dtype:
        return _little_endian(self["dtype"])

    @property
    def shape(self) -> tuple[int]:
        return (self["length"],)

    @property
    def size_bytes(self) -> int:
        return self["length"] * self.dtype.itemsize

    def read(self) -> np.ndarray:
        """Return the numbers. Raises StorageError if their file has lost them."""
        return self._read(self)

    def matches(self, numbers: np.ndarray) -> bool:
        """Whether ``numbers`` are those of this table, byte for byte."""
        return (numbers.shape, numbers.dtype) == (self.shape, self.dtype) and _name_of(numbers) == self.name

    def is_content_of(self, file: BufferedReader) -> bool:
        """Whether ``file`` holds the bytes of this table. It is read a block at a time. Raises OSError."""
        digest = hashlib.file_digest(file, partial(_new_digest, self.dtype))
        return digest.hexdigest()[:_NAME_DIGITS] == self.name


def _little_endian(dtype: str) -> np.dtype:
    return np.dtype(dtype).newbyteorder("<")


def _converted(numbers: np.ndarray, table: BinaryTable) -> np.ndarray:
    return np.asarray(numbers, table.dtype)


def _new_digest(dtype: np.dtype) -> Any:
    return hashlib.sha256(dtype.name.encode())


def _name_of(numbers: np.ndarray) -> str:
    digest = _new_digest(numbers.dtype)
    digest.update(numbers.data)
    return digest.hexdigest()[:_NAME_DIGITS]


def attach_tables(stored: object, read: Callable[[BinaryTable], np.ndarray]) -> None:
    """Replace each object of the parsed JSON ``stored`` that names a table by a ``BinaryTable``, which can ``read``."""
    for container, key in _places(stored):
        container[key] = BinaryTable(container[key], read)


def names_a_table(stored: object) -> bool:
    """Whether parsed JSON depends on a table that it does not hold."""
    return any(_places(stored))


def _places(stored: object) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of each object that names a table."""
    waiting = [stored]
    while waiting:
        container = waiting.pop()
        for key, value in members(container):
            if _is_reference(value):
                yield container, key
            else:
                waiting.append(value)


def members(value: object) -> Iterator[tuple[Any, Any]]:
    """Return the keys and values of an object or a list. A list of numbers, which may be long, has none."""
    if isinstance(value, dict):
        return iter(value.items())
    if isinstance(value, list) and value and not isinstance(value[0], (int, float)):
        return enumerate(value)
    return iter(())


def _is_reference(value: object) -> bool:
    """Records are not trusted, and the name becomes part of a path."""
    match value:
        case {"binary": str() as name, "dtype": str() as dtype, "length": int() as length, **others}:
            return bool(re.fullmatch(NAME, name)) and dtype in _DTYPES and length > 0 and not others
    return False
