"""Encode long records as ``json.dumps`` does, without a Python object for each of their numbers.

A *record* is made of JSON-compatible values. It may also hold NumPy arrays, ``Repeats``, and ``Encoded`` and
``Packed`` values. Whoever stores a record must also store its ``tables_in``.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .binary_tables import BinaryTable, is_stored_in_binary, members
from .caches import lazy_attribute

# The items of a list up to this length may be long themselves. A longer list is encoded in at least this many slices.
_FEW_ITEMS = 64
_MAX_SLICE_ITEMS = 1 << 13
_PACKED_DTYPE = "<i8"


@dataclass(frozen=True, slots=True, eq=False)
class Repeats:
    """A list with many equal items. Item i is the record ``make(first_equal[i])``."""

    make: Callable[[int], Any]
    first_equal: NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Encoded:
    """A value whose JSON ``text`` is known."""

    text: str


@dataclass(frozen=True, eq=False)  # no slots: a lazy attribute lives in the instance's dictionary
class Packed:
    """A matrix of integers that files store as one string, so that reading them makes no object for each number.

    The string is the Base64 of a zlib stream. That holds the differences along each row, as little-endian int64.
    A long stream is a ``BinaryTable`` instead. Another build of zlib may write another stream for the same matrix.

    >>> Packed.from_stored(Packed(np.array([[1, 5], [0, -2]])).stored, rows=2).matrix.tolist()
    [[1, 5], [0, -2]]
    """

    matrix: NDArray[np.int64]

    @lazy_attribute
    def stored(self) -> str | BinaryTable:
        compressor = zlib.compressobj(zlib.Z_BEST_SPEED)
        parts = []
        for row in self.matrix:
            differences = np.diff(row, prepend=0).astype(_PACKED_DTYPE, copy=False)
            parts.append(compressor.compress(differences.data))
        parts.append(compressor.flush())
        stream = b"".join(parts)
        if is_stored_in_binary(len(stream)):
            return BinaryTable.of(np.frombuffer(stream, np.int8), "int8")
        return base64.b64encode(stream).decode()

    @classmethod
    def from_stored(cls, stored: str | BinaryTable, rows: int) -> Packed:
        """Return the ``stored`` matrix, which has that many ``rows``. Raises ValueError if it is damaged."""
        stream = base64.b64decode(stored, validate=True) if isinstance(stored, str) else stored.read().data
        try:
            data = zlib.decompress(stream)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        differences = np.frombuffer(data, _PACKED_DTYPE).reshape(rows, -1)
        return cls(np.cumsum(differences, axis=1, dtype=np.int64))


def plain(record: Any) -> Any:
    """Return a record as JSON-compatible values. The equal items of ``Repeats`` are one object.

    >>> plain({"table": np.arange(2), "rows": Repeats(lambda first: [first], np.array([0, 0, 2]))})
    {'table': [0, 1], 'rows': [[0], [0], [2]]}
    """
    return _values(record, packs=False)


def compact(record: Any) -> Any:
    """Return a record as files store it: like ``plain``, but each ``Packed`` matrix is ``stored``, not listed."""
    return _values(record, packs=True)


def _values(record: Any, *, packs: bool) -> Any:
    match record:
        case BinaryTable():
            return record
        case dict():
            return {name: _values(value, packs=packs) for name, value in record.items()}
        case list():
            return [_values(item, packs=packs) for item in record]
        case np.ndarray():
            return record.tolist()
        case Repeats(make, first_equal):
            values_of = cache(lambda first: _values(make(first), packs=packs))
            return list(map(values_of, first_equal.tolist()))
        case Encoded(text):
            return json.loads(text)
        case Packed(matrix):
            return record.stored if packs else matrix.tolist()
    return record


def tables_in(record: Any) -> tuple[BinaryTable, ...]:
    """Return the distinct tables that the text of a record only names, in the order of their names."""
    tables = {table.name: table for table in _tables_in(record)}
    return tuple(tables[name] for name in sorted(tables))


def _tables_in(record: Any) -> Iterator[BinaryTable]:
    match record:
        case BinaryTable():
            yield record
        case Packed():
            yield from _tables_in(record.stored)
        case Repeats(make, first_equal):
            for first in np.unique(first_equal).tolist():
                yield from _tables_in(make(first))
        case _:
            for _, value in members(record):
                yield from _tables_in(value)


def json_text(record: Any) -> str:
    """Return ``json.dumps(compact(record))``."""
    return "".join(json_parts(record))


def json_parts(record: Any, *, sort_keys: bool = False) -> Iterator[str]:
    """Yield the text of ``json.dumps(compact(record), sort_keys=sort_keys)``, a part at a time."""
    encode = json.JSONEncoder(sort_keys=sort_keys, default=compact).encode

    def parts_of(value: Any) -> Iterator[str]:
        match value:
            case Encoded(text) if not sort_keys:
                yield text
            case dict():
                names = sorted(value) if sort_keys else value
                yield from _listed("{}", (member(name, value[name]) for name in names))
            case Repeats(make, first_equal) if len(first_equal) <= _FEW_ITEMS:
                yield from _listed("[]", (parts_of(make(first)) for first in first_equal.tolist()))
            case Repeats(make, first_equal):
                text_of = cache(lambda first: encode(make(first)))
                yield from _listed("[]", ([", ".join(map(text_of, some.tolist()))] for some in _slices(first_equal)))
            case list() | np.ndarray() if len(value) > _FEW_ITEMS:
                yield from _listed("[]", ([encode(some)[1:-1]] for some in _slices(value)))
            case list() | np.ndarray(ndim=2):
                yield from _listed("[]", map(parts_of, value))
            case _:
                yield encode(value)

    def member(name: str, value: Any) -> Iterator[str]:
        yield f"{encode(str(name))}: "
        yield from parts_of(value)

    return parts_of(record)


def record_hash(record: Any) -> str:
    """Return a hash of a record. It reads the bytes of arrays, which is far quicker than encoding their numbers."""
    text = json.dumps(record, sort_keys=True, default=_stand_in)
    return hashlib.sha256(text.encode()).hexdigest()


def _stand_in(value: Any) -> str:
    """Return a short text that identifies a value which JSON lacks."""
    match value:
        case np.ndarray():
            digest = hashlib.sha256(f"{value.dtype.str}{value.shape}".encode())
            flags: Any = ["external_loop", "buffered", "zerosize_ok"]
            for items in np.nditer(value, flags, order="C", buffersize=_MAX_SLICE_ITEMS):  # a view is not copied whole
                digest.update(np.ascontiguousarray(items).data)
        case Repeats(make, first_equal):
            digest = hashlib.sha256(_stand_in(first_equal).encode())
            for first in np.unique(first_equal):
                digest.update(record_hash(make(int(first))).encode())
        case Packed(matrix):
            return _stand_in(matrix)
        case _:
            return str(value)
    return digest.hexdigest()


def _slices(items: Any) -> Iterator[Any]:
    length = min(len(items) // _FEW_ITEMS, _MAX_SLICE_ITEMS)
    return (items[start : start + length] for start in range(0, len(items), length))


def _listed(brackets: str, items: Iterable[Iterable[str]]) -> Iterator[str]:
    """Yield the parts of all ``items``, with commas between the items, in ``brackets``."""
    yield brackets[0]
    for number, parts in enumerate(items):
        if number:
            yield ", "
        yield from parts
    yield brackets[1]
