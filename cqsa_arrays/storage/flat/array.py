"""Descriptions of the arrays in a flat file, and of the header of a new one."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np

from ...system.errors import ArgumentError, StorageError
from ...system.wording import joined_words
from ..base.output_names import is_table_name
from ..base.signatures import WRITE_AGAIN

# The elements of new arrays begin at multiples of this many bytes.
ALIGNMENT = 4096
# NumPy's limit.
MAX_AXES = 64
# The limit of safetensors. It is also applied to other JSON metadata.
MAX_HEADER_BYTES = 100_000_000
_SHOWN_NAMES = 20


@dataclass(frozen=True, slots=True)
class FlatArray:
    """An array whose elements lie in C or ``fortran`` order from byte ``offset`` of a file.

    If the array cannot be an input, ``unusable`` says why, such as "elements of type F4". ``opaque`` is set if the
    elements are taken for bfloat16 only because of their size. ``layout`` is the order of the axes, if known.
    """

    shape: tuple[int, ...]
    dtype: np.dtype
    offset: int
    unusable: str | None = None
    opaque: bool = False
    layout: str | None = None
    fortran: bool = False
    compressed_member: str | None = None
    """The compressed member of a zip archive that holds the array. ``offset`` then counts in the unpacked member."""

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


@dataclass(frozen=True, slots=True)
class FlatFile:
    """The arrays of a file of the format ``kind`` by name, and its attributes. An output may also have ``tables``."""

    kind: str
    arrays: Mapping[str, FlatArray]
    attributes: Mapping[str, object] = field(default_factory=dict)
    tables: Mapping[str, FlatArray] = field(default_factory=dict)

    @classmethod
    def with_tables(cls, kind: str, arrays: Mapping[str, FlatArray], attributes: Mapping[str, object]) -> FlatFile:
        """Return the file of ``arrays``, among which may be the tables of an output."""
        tables = {name: array for name, array in arrays.items() if is_table_name(name)}
        others = {name: array for name, array in arrays.items() if name not in tables}
        return cls(kind, others, attributes, tables)


@dataclass(frozen=True, slots=True)
class NewFile:
    """A file to be written: the byte ``offsets`` of its arrays, and all other content as (position, bytes)."""

    offsets: list[int]
    pieces: list[tuple[int, bytes]]


def damaged(path: str, reason: object) -> StorageError:
    """Return the error for an invalid header."""
    return StorageError(f"{path} is damaged: {reason}. {WRITE_AGAIN}")


def listed_names(names: Collection[str]) -> str:
    """Return the first few ``names`` of a file's arrays, for a message."""
    shown = sorted(names)[:_SHOWN_NAMES]
    if len(names) > _SHOWN_NAMES:
        shown.append(f"{len(names) - _SHOWN_NAMES} more")
    return joined_words(shown) or "none"


def missing_array(path: str, name: str, names: Collection[str], argument: str) -> ArgumentError:
    """The error for a ``name`` that is empty, or not among the ``names`` of a file."""
    found = f"no array {name} in {path}" if name else f"{path} without the name of an array"
    if not names:
        return ArgumentError(argument, found, "an array", sentence=f"{path} holds no arrays")
    if name:
        remedy = f"It has {listed_names(names)}."
        return ArgumentError(argument, found, "an array", remedy, sentence=f"{path} has no array {name}")
    example = next((name for name in names if name.lstrip("/") == argument), min(names))
    remedy = f"It has {listed_names(names)}. Name one, as in {path}:{example}."
    return ArgumentError(argument, found, "an array", remedy, sentence=f"{path} needs the name of an array")


def check_end(array: FlatArray, path: str, size_bytes: int) -> None:
    """Raise StorageError unless ``array`` ends within its file, which has ``size_bytes``."""
    if array.offset + array.nbytes > size_bytes:
        raise StorageError(
            f"{path} is truncated: its data end at byte {array.offset + array.nbytes}, but the file ends at byte"
            f" {size_bytes}. {WRITE_AGAIN}"
        )


# ---- the record of an output: its attributes and the layout of each array, as one JSON text


def record_text(attributes: Mapping[str, object], arrays: Mapping[str, FlatArray]) -> str:
    """Return the record of an output, for ``read_record``. Nested attributes become JSON texts, as in HDF5 files."""
    plain = {
        key: value if isinstance(value, (str, int, float)) else json.dumps(value) for key, value in attributes.items()
    }
    return json.dumps({"attributes": plain, "layouts": {name: array.layout for name, array in arrays.items()}})


def read_record(text: str | bytes) -> tuple[dict[str, object], dict[str, str | None]]:
    """Return the attributes and the layout of each array. Raises ValueError for any other text."""
    match json.loads(text):
        case {"attributes": dict(attributes), "layouts": dict(layouts), **others} if not others:
            return attributes, {name: layout if isinstance(layout, str) else None for name, layout in layouts.items()}
    raise ValueError("not a record of an output")
